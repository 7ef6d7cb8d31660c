//! The limit on what one policy's patches can do to one resource.
//!
//! A small patch can have a huge result: each JSON `copy` can double a value's size and depth. Values
//! are therefore charged before they are added.

use serde_json::Value;

/// Approximate memory that the patches of one policy can add to one resource.
const MAX_BYTES: usize = 4 << 20;
/// Charged for each JSON value, in addition to its text.
const VALUE_BYTES: usize = 64;
/// Charged for decoding and encoding the resource, which allows 1,024 patches.
const PATCH_BYTES: usize = 4 << 10;
/// Encoding, comparing and dropping a value are recursive. Protobuf itself stops at 100 levels.
const MAX_DEPTH: usize = 64;

/// A patch that would exceed a limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LimitExceeded {
    #[error("the policy's patches exceed their limit of {MAX_BYTES} bytes for one resource")]
    Size,
    #[error("the result would be nested more than {MAX_DEPTH} levels deep")]
    Depth,
}

/// What a policy has left. A patch that fails is not refunded, so this also bounds the work.
#[derive(Debug)]
pub(super) struct Budget {
    remaining_bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { remaining_bytes: MAX_BYTES }
    }
}

impl Budget {
    /// Charges the fixed cost of a patch.
    pub(super) fn charge_patch(&mut self) -> Result<(), LimitExceeded> {
        self.charge_bytes(PATCH_BYTES)
    }

    /// Charges for placing `value` at `depth` levels below the target of a patch.
    pub(super) fn charge(&mut self, value: &Value, depth: usize) -> Result<(), LimitExceeded> {
        if depth > MAX_DEPTH {
            return Err(LimitExceeded::Depth);
        }
        self.charge_bytes(VALUE_BYTES)?;

        match value {
            Value::String(text) => self.charge_bytes(text.len())?,
            Value::Array(items) => {
                for item in items {
                    self.charge(item, depth + 1)?;
                }
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    self.charge_bytes(name.len())?;
                    self.charge(field, depth + 1)?;
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
        Ok(())
    }

    pub(super) fn charge_bytes(&mut self, bytes: usize) -> Result<(), LimitExceeded> {
        let remaining = self.remaining_bytes.checked_sub(bytes);
        self.remaining_bytes = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(LimitExceeded::Size)
    }
}
