//! Translates the syntax that RE2 and the `regex` crate both accept, but read differently.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{Ast, RepetitionKind, RepetitionRange};

/// Returns a pattern that, with Unicode off, matches the same bytes in the `regex` crate as the valid `pattern` does in
/// RE2. Returns `None` if it may fold the case of bytes beyond ASCII, has a Unicode class, or counts empty matches.
pub(super) fn from_re2(pattern: &str) -> Option<String> {
    let mut translated = String::new();
    let mut has_high_bytes = false;
    let mut rest = pattern;
    while let Some(character) = take_char(&mut rest) {
        let mut bytes = Vec::new();
        match character {
            '\\' => match take_char(&mut rest)? {
                'p' | 'P' => return None,
                // RE2 excludes the vertical tab.
                's' => translated.push_str(r"[\t\n\f\r ]"),
                'S' => translated.push_str(r"[^\t\n\f\r ]"),
                'x' => bytes.push(take_hex(&mut rest)?),
                other => translated.extend(['\\', other]),
            },
            '{' if !starts_with_counts(rest) => bytes.push(b'{'),
            ascii if ascii.is_ascii() => translated.push(ascii),
            // A repetition applies only to the last byte.
            other => bytes.extend(other.to_string().bytes()),
        }

        for byte in bytes {
            has_high_bytes |= !byte.is_ascii();
            translated.push_str(&format!(r"\x{byte:02x}"));
        }
    }

    consumes_input(&Parser::new().parse(&translated).ok()?)?;

    let mut flags = pattern.split("(?").skip(1);
    let may_fold_case =
        flags.any(|flags| flags.trim_start_matches(['m', 's', 'U']).starts_with('i'));
    (!(has_high_bytes && may_fold_case)).then_some(translated)
}

/// Returns whether an expression can match any byte. Returns `None` if it has a counted repetition of one that cannot:
/// RE2 expands that, but the `regex` crate keeps one copy.
fn consumes_input(ast: &Ast) -> Option<bool> {
    let any =
        |parts: &[Ast]| parts.iter().try_fold(false, |any, part| Some(any | consumes_input(part)?));
    match ast {
        Ast::Empty(_) | Ast::Flags(_) | Ast::Assertion(_) => Some(false),
        Ast::Group(group) => consumes_input(&group.ast),
        Ast::Alternation(alternation) => any(&alternation.asts),
        Ast::Concat(concat) => any(&concat.asts),
        Ast::Repetition(repetition) => {
            let consumes = consumes_input(&repetition.ast)?;
            match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(0) | RepetitionRange::Bounded(_, 0),
                ) => Some(false),
                RepetitionKind::Range(_) if !consumes => None,
                _ => Some(consumes),
            }
        }
        _ => Some(true),
    }
}

fn take_char(rest: &mut &str) -> Option<char> {
    let first = rest.chars().next()?;
    *rest = &rest[first.len_utf8()..];
    Some(first)
}

/// Takes `7f` or `{7f}`.
fn take_hex(rest: &mut &str) -> Option<u8> {
    let (digits, after) = match rest.strip_prefix('{') {
        Some(braced) => braced.split_once('}')?,
        None => rest.split_at_checked(2)?,
    };
    *rest = after;
    u8::from_str_radix(digits, 16).ok()
}

/// Returns whether RE2 reads the text after a `{` as a repetition. It allows neither spaces nor leading zeros.
fn starts_with_counts(text: &str) -> bool {
    let is_count = |text: &str| text.parse::<u32>().is_ok_and(|count| count.to_string() == text);
    let Some((counts, _)) = text.split_once('}') else { return false };
    let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
    is_count(min) && (max.is_empty() || is_count(max))
}
