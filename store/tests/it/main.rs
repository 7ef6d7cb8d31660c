//! Integration tests for the store, with real sockets and files.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod cluster;
mod disk_space;
mod format;
mod partition;
mod secrets;
mod sigkill;
mod snapshots;
mod support;
