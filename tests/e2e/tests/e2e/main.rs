//! End-to-end tests, with one module per topic. Slow tests belong in a submodule named `long`.

mod harness;
mod multizone;
