//! Mapping between resources and discovery response entries: names, labels and ownership.
//!
//! The mapping follows Kuma's KDS rules. In addition, the entry's `version` carries the owner's
//! version, and its `metadata` carries the owner and timestamps.

mod entry;
mod ingress;
mod rules;

pub(crate) use entry::{decode, encode, encode_for_owner};
pub(crate) use ingress::{filter_ingress, retain_allowed_services};
pub(crate) use rules::name_and_mesh;
pub use rules::{Direction, MAX_NAME_BYTES, NameError, entry_name, split_entry_name};

#[cfg(test)]
mod tests;
