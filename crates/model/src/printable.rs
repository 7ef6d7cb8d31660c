//! Escaping of untrusted text for terminals and logs.

use std::borrow::Cow;

/// Maximum length of escaped text. It fits an Envoy NACK message and keeps log lines readable.
pub const MAX_PRINTABLE_BYTES: usize = 2048;

const ELLIPSIS: &str = "…";

/// Escapes control, bidirectional and invisible characters (as `\u{1b}`) and truncates the result
/// to [`MAX_PRINTABLE_BYTES`].
pub fn printable(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_PRINTABLE_BYTES && !text.contains(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let (mut escaped, mut end) = (String::new(), 0);
    for c in text.chars() {
        if is_unprintable(c) {
            escaped.extend(c.escape_debug());
        } else {
            escaped.push(c);
        }
        if escaped.len() <= MAX_PRINTABLE_BYTES - ELLIPSIS.len() {
            end = escaped.len();
        }
        if escaped.len() > MAX_PRINTABLE_BYTES {
            escaped.truncate(end);
            escaped.push_str(ELLIPSIS);
            break;
        }
    }
    Cow::Owned(escaped)
}

/// Escapes multi-line text like [`printable`], but keeps newlines and tabs and does not truncate.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| is_unprintable(c) && !matches!(c, '\n' | '\t');
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::new();
    for c in text.chars() {
        if needs_escape(c) {
            escaped.extend(c.escape_debug());
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

pub use higuma_policy::violation::is_unprintable;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes_only_unprintable_characters() {
        for (text, escaped) in [
            ("größer, \"so\" \\ 日本 🦀", "größer, \"so\" \\ 日本 🦀"),
            ("\u{1b}]0;pwned\u{7}", "\\u{1b}]0;pwned\\u{7}"),
            ("a\r\nb\tc", "a\\r\\nb\\tc"),
            ("\u{9b}31m", "\\u{9b}31m"),
            ("admin\u{202e}txt", "admin\\u{202e}txt"),
            ("a\u{2028}b\u{feff}", "a\\u{2028}b\\u{feff}"),
        ] {
            assert_eq!(printable(text), escaped);
        }
    }

    #[test]
    fn preserves_newlines_and_tabs() {
        assert_eq!(printable_lines("a:\n\tb\u{1b}[2J\r\n"), "a:\n\tb\\u{1b}[2J\\r\n");
    }

    #[test]
    fn truncates_long_text() {
        let longest = "é".repeat(MAX_PRINTABLE_BYTES / 2);
        assert_eq!(printable(&longest), longest);
        let escaped = printable(&format!("{longest}x")).into_owned();
        assert!(escaped.len() <= MAX_PRINTABLE_BYTES && escaped.ends_with("é…"), "{escaped}");
    }

    proptest! {
        #[test]
        fn output_is_printable_and_bounded(chars in vec(any::<char>(), 0..900)) {
            let text = String::from_iter(chars);
            let escaped = printable(&text);
            prop_assert!(escaped.len() <= MAX_PRINTABLE_BYTES);
            prop_assert!(!escaped.contains(is_unprintable));
            prop_assert_eq!(printable(&escaped), &*escaped, "escaping is idempotent");
        }
    }
}
