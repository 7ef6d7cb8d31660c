//! Audit metadata that is stored with a write and does not affect its outcome.

use std::sync::Arc;

use crate::printable::is_unprintable;

/// Maximum length of a change reason, which is stored with every version.
pub const MAX_REASON_BYTES: usize = 256;

/// The source of a write. Empty for log entries that predate this metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origin {
    /// The user or process, as identified by the server that received the request.
    pub actor: Option<Arc<str>>,
    /// The caller's address, or `None` for a control plane's own writes.
    pub address: Option<Arc<str>>,
    /// The ID of the node that received the request, or 0 if unknown.
    pub node: u64,
    /// The reason that the caller supplied.
    pub reason: Option<Arc<str>>,
}

/// An error from validating a change reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReason {
    #[error("has {0} bytes; at most {MAX_REASON_BYTES} are allowed")]
    TooLong(usize),
    #[error("must be one line of printable text")]
    NotPrintable,
}

impl Origin {
    /// Trims and validates a reason. Returns `None` if it is empty.
    ///
    /// # Errors
    /// Fails if the reason exceeds [`MAX_REASON_BYTES`] or contains unprintable characters.
    pub fn parse_reason(text: &str) -> Result<Option<Arc<str>>, InvalidReason> {
        let text = text.trim();
        if text.len() > MAX_REASON_BYTES {
            return Err(InvalidReason::TooLong(text.len()));
        }
        if text.chars().any(is_unprintable) {
            return Err(InvalidReason::NotPrintable);
        }
        Ok(Some(text).filter(|text| !text.is_empty()).map(Into::into))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_must_be_short_printable_line() {
        let reason = |text: &str| Origin::parse_reason(text);
        assert_eq!(reason(" ticket 7: größer "), Ok(Some("ticket 7: größer".into())));
        assert_eq!(reason("  "), Ok(None));
        assert_eq!(reason(&"x".repeat(256)).map(|r| r.is_some()), Ok(true));
        assert_eq!(reason(&"x".repeat(257)), Err(InvalidReason::TooLong(257)));
        for text in ["a\nb", "a\u{1b}[31mb", "a\u{202e}b", "a\0"] {
            assert_eq!(reason(text), Err(InvalidReason::NotPrintable), "{text:?}");
        }
    }
}
