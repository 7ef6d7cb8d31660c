//! A resource as an entry of a discovery response, and back: names, labels, ownership.
//!
//! Kuma's rules (`KDS`, what is sent and how it is mapped); on top of them the owner's version
//! stands in the entry's `version`, the owner and the times in its `metadata`.

mod entry;
mod offers;
mod rules;

pub(crate) use entry::{decode, encode, encode_for_owner};
pub(crate) use offers::shown;
pub use rules::{BadName, Direction, MAX_NAME_BYTES, entry_name, split_entry_name};

#[cfg(test)]
mod tests;
