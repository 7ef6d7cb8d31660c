//! Validation of regular expressions for Envoy, which uses RE2. Only the syntax that RE2 and the
//! `regex` crate have in common is accepted. Envoy runs RE2 on bytes, not on code points.
//!
//! Validation only parses patterns. Translating one can take seconds, because it folds the case of Unicode classes.

mod dialect;
mod matching;

use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{
    AssertionKind, Ast, ClassSet, ClassSetItem, ClassUnicode, ClassUnicodeKind, Flag, Flags,
    FlagsItemKind, GroupKind, Literal, LiteralKind, RepetitionKind, RepetitionRange,
};
use regex_syntax::ast::{HexLiteralKind, Span};
use serde_json::Value;

const MAX_BYTES: usize = 1024;
const MAX_DEPTH: u32 = 32;
/// RE2's limit for a counted repetition, and for the product of nested ones.
const MAX_REPEAT: u32 = 1000;
/// An upper estimate of RE2's program size. The bootstrap raises Envoy's limit above it.
const MAX_PROGRAM_SIZE: u64 = 20_000;
/// Three times the largest measured value, because compiling also takes time on Envoy's main thread.
const INSTRUCTION_BYTES: u64 = 32;
/// The general categories that RE2 knows.
const CATEGORIES: &str = "C Cc Cf Co L Ll Lm Lo Lt Lu M Mc Me Mn N Nd Nl No P Pc Pd Pe Pf Pi Po Ps \
    S Sc Sk Sm So Z Zl Zp Zs";

/// The part of a pattern that RE2 does not support.
type Unsupported = Span;

/// Returns whether Envoy accepts a pattern of 1 to 1,024 bytes, in time linear in its length.
pub fn is_valid_regex(pattern: &str) -> bool {
    check(pattern).is_ok()
}

pub(crate) fn check(pattern: &str) -> Result<(), String> {
    if pattern.is_empty() || pattern.len() > MAX_BYTES {
        return Err(format!("must be a regular expression of 1 to {MAX_BYTES} bytes"));
    }
    let invalid = |reason: String| format!("is not a valid regular expression: {reason}");
    let mut parser = ParserBuilder::new().nest_limit(MAX_DEPTH).build();
    let ast = parser.parse(pattern).map_err(|error| invalid(error.kind().to_string()))?;
    let size = size(&ast, 1).map_err(|span| {
        invalid(format!("RE2 does not support {:?}", &pattern[span.start.offset..span.end.offset]))
    })?;
    if size > MAX_PROGRAM_SIZE {
        return Err("is too complex for Envoy: use fewer or smaller repetitions".to_owned());
    }
    Ok(())
}

/// Returns the patterns of the `RegularExpression` matches within a configuration.
pub(crate) fn patterns(conf: &Value) -> Vec<&str> {
    match conf {
        Value::Object(_) if conf["type"] == "RegularExpression" => {
            Vec::from_iter(conf["value"].as_str())
        }
        Value::Object(fields) => fields.values().flat_map(patterns).collect(),
        Value::Array(items) => items.iter().flat_map(patterns).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

/// Estimates Envoy's memory for a compiled pattern.
pub(crate) fn compiled_bytes(pattern: &str) -> u64 {
    instructions(pattern) * INSTRUCTION_BYTES
}

/// The cost of one owner's patterns so far, if that owner can also choose their inputs.
#[derive(Default)]
pub(crate) struct UntrustedPatterns {
    bytes: u64,
}

impl UntrustedPatterns {
    /// Adds a pattern, and returns its [`compiled_bytes`] plus what matching is charged as.
    pub(crate) fn charge(&mut self, pattern: &str) -> u64 {
        /// Twice a namespace's default quota. Further patterns are assumed to be the worst case.
        const MAX_MEASURED_BYTES: u64 = 16 << 20;

        let instructions = instructions(pattern);
        // An invalid pattern counts as the largest, and must not be compiled.
        let matching = if self.bytes < MAX_MEASURED_BYTES && instructions < MAX_PROGRAM_SIZE {
            matching::matching_bytes(pattern, instructions)
        } else {
            matching::worst_case_bytes(instructions)
        };

        let bytes = instructions * INSTRUCTION_BYTES + matching;
        self.bytes += bytes;
        bytes
    }
}

fn instructions(pattern: &str) -> u64 {
    higuma_meter::checkpoint();
    let ast = ParserBuilder::new().nest_limit(MAX_DEPTH).build().parse(pattern);
    ast.ok().and_then(|ast| size(&ast, 1).ok()).unwrap_or(MAX_PROGRAM_SIZE)
}

/// Estimates the program size. `repeats` is the product of the enclosing counted repetitions.
fn size(ast: &Ast, repeats: u32) -> Result<u64, Unsupported> {
    let sum = |parts: &[Ast]| parts.iter().map(|part| Ok(size(part, repeats)? + 1)).sum();
    match ast {
        Ast::Empty(_) => Ok(1),
        Ast::Flags(set) => flags(&set.flags).map(|()| 0),
        Ast::Literal(literal) => literal_size(literal),
        Ast::Dot(_) | Ast::ClassPerl(_) => Ok(16),
        Ast::Assertion(assertion) => {
            use AssertionKind::{
                EndLine, EndText, NotWordBoundary, StartLine, StartText, WordBoundary,
            };
            let is_common = matches!(
                assertion.kind,
                StartLine | EndLine | StartText | EndText | WordBoundary | NotWordBoundary
            );
            is_common.then_some(1).ok_or(assertion.span)
        }
        Ast::ClassUnicode(class) => unicode_size(class),
        Ast::ClassBracketed(class) => match &class.kind {
            ClassSet::Item(item) => Ok(class_size(item)? + if class.negated { 12 } else { 0 }),
            ClassSet::BinaryOp(operation) => Err(operation.span),
        },
        Ast::Repetition(repetition) => {
            let count = match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(count)
                    | RepetitionRange::AtLeast(count)
                    | RepetitionRange::Bounded(_, count),
                ) => count.max(1),
                _ => 1,
            };
            let repeats = repeats.saturating_mul(count);
            if repeats > MAX_REPEAT || matches!(*repetition.ast, Ast::Repetition(_)) {
                return Err(repetition.span);
            }
            // RE2 reads a count with spaces or leading zeros as text.
            let Span { start, end } = repetition.op.span;
            let operator = (end.offset - start.offset) as u64;
            Ok((size(&repetition.ast, repeats)? + 1) * u64::from(count) + operator)
        }
        Ast::Group(group) => {
            match &group.kind {
                GroupKind::NonCapturing(set) => flags(set)?,
                GroupKind::CaptureName { name, .. }
                    if !name.name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_') =>
                {
                    return Err(name.span);
                }
                _ => {}
            }
            Ok(size(&group.ast, repeats)? + 2)
        }
        Ast::Alternation(alternation) => sum(&alternation.asts),
        Ast::Concat(concat) => sum(&concat.asts),
    }
}

fn flags(flags: &Flags) -> Result<(), Unsupported> {
    let unsupported = flags.items.iter().find(|item| {
        matches!(
            item.kind,
            FlagsItemKind::Flag(Flag::Unicode | Flag::CRLF | Flag::IgnoreWhitespace)
        )
    });
    unsupported.map_or(Ok(()), |item| Err(item.span))
}

fn literal_size(literal: &Literal) -> Result<u64, Unsupported> {
    match &literal.kind {
        LiteralKind::HexFixed(kind) | LiteralKind::HexBrace(kind) if *kind != HexLiteralKind::X => {
            Err(literal.span)
        }
        LiteralKind::HexBrace(_) if literal.c > '\u{ff}' => Err(literal.span),
        // Case folding can add alternatives.
        _ => Ok(2 * literal.c.len_utf8() as u64),
    }
}

fn unicode_size(class: &ClassUnicode) -> Result<u64, Unsupported> {
    let name = match &class.kind {
        ClassUnicodeKind::OneLetter(letter) => letter.to_string(),
        ClassUnicodeKind::Named(name) => name.clone(),
        ClassUnicodeKind::NamedValue { .. } => return Err(class.span),
    };
    CATEGORIES.split_whitespace().any(|known| known == name).then_some(2_000).ok_or(class.span)
}

fn class_size(item: &ClassSetItem) -> Result<u64, Unsupported> {
    match item {
        ClassSetItem::Empty(_) => Ok(0),
        ClassSetItem::Literal(literal) => member_size(literal),
        ClassSetItem::Range(range) => {
            let ends = member_size(&range.start)? + member_size(&range.end)?;
            Ok(if range.end.c.is_ascii() { 2 } else { 4 * ends })
        }
        ClassSetItem::Ascii(_) | ClassSetItem::Perl(_) => Ok(16),
        ClassSetItem::Unicode(class) => unicode_size(class),
        ClassSetItem::Bracketed(nested) => Err(nested.span),
        ClassSetItem::Union(union) => {
            // Only RE2 reads `[--a]` and `[]-a]` as ranges.
            for items in union.items.windows(3) {
                if let [ClassSetItem::Literal(_), ClassSetItem::Literal(dash), _] = items
                    && dash.c == '-'
                    && dash.kind == LiteralKind::Verbatim
                {
                    return Err(union.span);
                }
            }
            union.items.iter().map(class_size).sum()
        }
    }
}

/// A member of a class must be one byte. RE2 would take each byte of a longer one as a member.
fn member_size(literal: &Literal) -> Result<u64, Unsupported> {
    let is_byte = literal.c.is_ascii() || literal.kind != LiteralKind::Verbatim;
    if is_byte { literal_size(literal) } else { Err(literal.span) }
}

/// Returns the number of capture groups in a valid pattern.
pub(crate) fn groups(pattern: &str) -> usize {
    fn count(ast: &Ast) -> usize {
        match ast {
            Ast::Group(group) => usize::from(group.is_capturing()) + count(&group.ast),
            Ast::Repetition(repetition) => count(&repetition.ast),
            Ast::Alternation(alternation) => alternation.asts.iter().map(count).sum(),
            Ast::Concat(concat) => concat.asts.iter().map(count).sum(),
            _ => 0,
        }
    }

    ParserBuilder::new().nest_limit(MAX_DEPTH).build().parse(pattern).map_or(0, |ast| count(&ast))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Translating these would take over an hour.
    #[test]
    fn does_not_fold_case() {
        let pattern = format!("(?i)(a|(b))+(?:c){}", r"[\S]".repeat(250));
        for _ in 0..1000 {
            assert_eq!(check(&pattern), Ok(()));
            assert_eq!(groups(&pattern), 2);
        }
    }

    #[test]
    fn rejects_what_re2_rejects() {
        for valid in
            ["/a/[0-9]+", r"^/t/(\w+)/(?P<rest>.*)$", r"(?i)\pL{2}|\x{e9}", "[a-f0-9-]{36}"]
        {
            assert_eq!(check(valid), Ok(()), "{valid}");
        }
        for invalid in [
            "",
            "(open",
            "(?=a)b",
            r"(a)\1",
            "a{1001}",
            "(a{100}){11}",
            "(a{000000000000000000000}){1000}",
            "a**",
            "(?x)a",
            r"\u00e9",
            "[a&&b]",
            "[[a]]",
            "[--+]",
            "[]-+]",
            "[a-é-z]",
            r"\x{100}",
            r"\p{Emoji}",
            r"\b{start}",
            r"\pL{100}",
        ] {
            assert!(check(invalid).is_err(), "{invalid}");
        }
    }
}
