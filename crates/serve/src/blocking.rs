//! Computations whose duration a tenant decides.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `compute` on this thread, after handing the runtime's other tasks to another one.
pub fn run_blocking<T>(compute: impl FnOnce() -> T) -> T {
    // The simulation has a single thread.
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return compute();
    }
    tokio::task::block_in_place(compute)
}
