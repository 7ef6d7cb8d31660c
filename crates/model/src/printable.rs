//! Text by others, made safe for a terminal or a log.

use std::borrow::Cow;

/// Bytes of one shown text. What an Envoy says of a refusal fits, and a log line stays readable.
pub const MAX_PRINTABLE_BYTES: usize = 2048;

const CUT: &str = "…";

/// The text as it may be shown: what would steer a terminal, break a line, or turn or hide what stands
/// beside it is escaped (`\u{1b}`), and what is longer than [`MAX_PRINTABLE_BYTES`] is cut.
pub fn printable(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_PRINTABLE_BYTES && !text.contains(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let (mut shown, mut end) = (String::new(), 0);
    for c in text.chars() {
        if is_unprintable(c) {
            shown.extend(c.escape_debug());
        } else {
            shown.push(c);
        }
        if shown.len() <= MAX_PRINTABLE_BYTES - CUT.len() {
            end = shown.len();
        }
        if shown.len() > MAX_PRINTABLE_BYTES {
            shown.truncate(end);
            shown.push_str(CUT);
            break;
        }
    }
    Cow::Owned(shown)
}

/// Several lines as they may be shown, such as a document: as [`printable`], but they stay lines, and none is
/// cut.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    let is_escaped = |c: char| is_unprintable(c) && !matches!(c, '\n' | '\t');
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::new();
    for c in text.chars() {
        if is_escaped(c) {
            shown.extend(c.escape_debug());
        } else {
            shown.push(c);
        }
    }
    Cow::Owned(shown)
}

/// Control characters, and those that turn or hide what stands beside them.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_steers_a_terminal_is_escaped_and_the_rest_stays() {
        for (text, shown) in [
            ("größer, \"so\" \\ 日本 🦀", "größer, \"so\" \\ 日本 🦀"),
            ("\u{1b}]0;pwned\u{7}", "\\u{1b}]0;pwned\\u{7}"),
            ("a\r\nb\tc", "a\\r\\nb\\tc"),
            ("\u{9b}31m", "\\u{9b}31m"),
            ("admin\u{202e}txt", "admin\\u{202e}txt"),
            ("a\u{2028}b\u{feff}", "a\\u{2028}b\\u{feff}"),
        ] {
            assert_eq!(printable(text), shown);
        }
    }

    #[test]
    fn lines_stay_lines() {
        assert_eq!(printable_lines("a:\n\tb\u{1b}[2J\r\n"), "a:\n\tb\\u{1b}[2J\\r\n");
    }

    #[test]
    fn a_long_text_is_cut() {
        let most = "é".repeat(MAX_PRINTABLE_BYTES / 2);
        assert_eq!(printable(&most), most);
        let shown = printable(&format!("{most}x")).into_owned();
        assert!(shown.len() <= MAX_PRINTABLE_BYTES && shown.ends_with("é…"), "{shown}");
    }

    proptest! {
        #[test]
        fn whatever_comes_is_printable_within_the_bound(chars in vec(any::<char>(), 0..900)) {
            let text = String::from_iter(chars);
            let shown = printable(&text);
            prop_assert!(shown.len() <= MAX_PRINTABLE_BYTES);
            prop_assert!(!shown.contains(is_unprintable));
            prop_assert_eq!(printable(&shown), &*shown, "shown again, it is the same");
        }
    }
}
