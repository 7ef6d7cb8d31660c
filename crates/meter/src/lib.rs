//! Limits on the work and the memory of a computation whose input a tenant chooses (ADR 0114).
//!
//! Code that matches or expands resources calls [`charge`] or [`checkpoint`]. If the thread has exceeded a
//! limit, that call unwinds to the caller that set it, without invoking the panic hook. Salsa cancels its
//! queries in the same way. A limited computation must therefore leave shared state valid at each of those
//! calls, and must not make one while it initializes a `LazyLock`.
//!
//! ```
//! use higuma_meter::{Steps, charge};
//!
//! let mut steps = Steps(100);
//! assert_eq!(steps.run(|| charge(60)), Some(()));
//! assert_eq!(steps.run(|| charge(60)), None);
//! ```

use std::alloc::System;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use alloc_metrics::{MetricAlloc, thread_metrics};
use rustix::time::{ClockId, clock_gettime};

#[cfg(not(panic = "unwind"))]
compile_error!("limits are enforced by unwinding: build with panic = \"unwind\"");

#[global_allocator]
static ALLOCATOR: MetricAlloc<System> = MetricAlloc::new(System);

/// Building a small value takes about as long as this many steps.
pub const STEPS_PER_VALUE: usize = 16;

/// Reading the CPU time is a system call, so it is done only about every 100 µs.
const STEPS_PER_POLL: u64 = 4096;

thread_local! {
    static COUNTERS: Counters = const {
        Counters {
            steps: Cell::new(0),
            max_steps: Cell::new(u64::MAX),
            next_poll: Cell::new(u64::MAX),
            max_allocated: Cell::new(isize::MAX),
        }
    };
    static CURRENT: RefCell<Option<Computation>> = const { RefCell::new(None) };
}

/// What every [`charge`] compares. All values count from the start of the thread.
struct Counters {
    steps: Cell<u64>,
    max_steps: Cell<u64>,
    next_poll: Cell<u64>,
    max_allocated: Cell<isize>,
}

/// The resources that a thread has used.
#[derive(Clone, Copy)]
struct Usage {
    /// The bytes that it has allocated, less those that it has freed.
    allocated: isize,
    cpu_time: Duration,
}

impl Usage {
    fn now() -> Self {
        Self { allocated: thread_metrics().allocated_bytes, cpu_time: thread_cpu_time() }
    }
}

/// Returns the CPU time that the kernel has counted for this thread.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// A call of [`Limits::run`] that is in progress.
struct Computation {
    limits: Limits,
    start: Usage,
    is_canceled: Box<dyn Fn() -> bool>,
}

impl Computation {
    fn max_allocated(&self) -> isize {
        let memory = usize::try_from(self.limits.memory).unwrap_or(usize::MAX);
        self.start.allocated.saturating_add_unsigned(memory)
    }

    fn interruption(&self) -> Option<Interrupted> {
        let usage = Usage::now();
        if usage.allocated > self.max_allocated() {
            return Some(Interrupted::Memory(self.limits.memory));
        }
        if usage.cpu_time.saturating_sub(self.start.cpu_time) > self.limits.cpu_time {
            return Some(Interrupted::CpuTime(self.limits.cpu_time));
        }
        (self.is_canceled)().then_some(Interrupted::Canceled)
    }
}

/// Why a computation did not finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Interrupted {
    #[error("needs more than {0} bytes of memory")]
    Memory(u64),
    #[error("needs more than {0:?} of CPU time")]
    CpuTime(Duration),
    #[error("was canceled")]
    Canceled,
}

/// Limits on measured resources. They hold for any input, but the result can differ between machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The bytes that the computation may hold at one time, including its result.
    pub memory: u64,
    pub cpu_time: Duration,
}

impl Limits {
    pub const UNLIMITED: Self = Self { memory: u64::MAX, cpu_time: Duration::MAX };

    /// Runs `compute` on this thread. These limits replace any enclosing ones until it returns.
    ///
    /// # Errors
    /// Fails at the first [`charge`] that finds a limit exceeded.
    pub fn run<T>(self, compute: impl FnOnce() -> T) -> Result<T, Interrupted> {
        self.run_cancelable(|| false, compute)
    }

    /// Like [`run`](Self::run), for a computation whose result may become unnecessary.
    ///
    /// # Errors
    /// Also fails soon after `is_canceled` starts to return true.
    pub fn run_cancelable<T>(
        self,
        is_canceled: impl Fn() -> bool + 'static,
        compute: impl FnOnce() -> T,
    ) -> Result<T, Interrupted> {
        let is_canceled = Box::new(is_canceled);
        let enclosing =
            set_current(Some(Computation { limits: self, start: Usage::now(), is_canceled }));
        let result = catch_unwind(AssertUnwindSafe(compute));
        set_current(enclosing);
        result.map_err(downcast_or_resume)
    }

    /// Runs an [`exempt`] part of the current computation, and interrupts all of it if that exceeds these limits.
    pub fn run_separately<T>(self, compute: impl FnOnce() -> T) -> T {
        exempt(|| self.run(compute)).unwrap_or_else(|reason| resume_unwind(Box::new(reason)))
    }
}

/// Runs `compute` without counting it toward the current [`Limits`]. Something else must bound its cost.
pub fn exempt<T>(compute: impl FnOnce() -> T) -> T {
    // The exempt part cannot be interrupted, so it must not start needlessly.
    poll();
    let Some(mut suspended) = set_current(None) else { return compute() };

    let before = Usage::now();
    let result = compute();
    let after = Usage::now();

    suspended.start.allocated += after.allocated - before.allocated;
    suspended.start.cpu_time += after.cpu_time.saturating_sub(before.cpu_time);
    set_current(Some(suspended));
    result
}

/// Replaces the thread's computation, and returns the previous one.
fn set_current(computation: Option<Computation>) -> Option<Computation> {
    COUNTERS.with(|counters| match &computation {
        Some(computation) => {
            counters.max_allocated.set(computation.max_allocated());
            counters.next_poll.set(counters.steps.get() + STEPS_PER_POLL);
        }
        None => {
            counters.max_allocated.set(isize::MAX);
            counters.next_poll.set(u64::MAX);
        }
    });
    CURRENT.replace(computation)
}

/// The remaining steps of one or more computations. Unlike [`Limits`], this is the same on every machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Steps(pub u64);

/// The payload that unwinds to [`Steps::run`].
struct OutOfSteps;

impl Steps {
    /// Runs `compute` and subtracts its steps. Returns `None` if they run out first.
    pub fn run<T>(&mut self, compute: impl FnOnce() -> T) -> Option<T> {
        if self.0 == 0 {
            return None;
        }

        COUNTERS.with(|counters| {
            let max_steps = counters.steps.get().saturating_add(self.0);
            let enclosing = counters.max_steps.replace(max_steps);
            let result = catch_unwind(AssertUnwindSafe(compute));
            counters.max_steps.set(enclosing);

            self.0 = max_steps.saturating_sub(counters.steps.get());
            result.map_err(downcast_or_resume::<OutOfSteps>).ok()
        })
    }
}

/// Returns the payload if it is a `T`. Panics and other limits continue to unwind.
fn downcast_or_resume<T: 'static>(payload: Box<dyn Any + Send>) -> T {
    match payload.downcast() {
        Ok(payload) => *payload,
        Err(other) => resume_unwind(other),
    }
}

/// Counts work, and unwinds if a limit is exceeded. A step is about one comparison of a tag, or 30 ns.
#[inline]
pub fn charge(steps: usize) {
    COUNTERS.with(|counters| {
        let total = counters.steps.get() + steps as u64;
        counters.steps.set(total);

        if total > counters.max_steps.get()
            || total > counters.next_poll.get()
            || thread_metrics().allocated_bytes > counters.max_allocated.get()
        {
            enforce(counters);
        }
    });
}

/// [Charges](charge) for building one value. Call it wherever a loop can build arbitrarily many.
#[inline]
pub fn checkpoint() {
    charge(STEPS_PER_VALUE);
}

/// Checks all limits now, at the cost of a system call. Call it where one iteration can take milliseconds.
pub fn poll() {
    COUNTERS.with(enforce);
}

#[cold]
fn enforce(counters: &Counters) {
    if counters.steps.get() > counters.max_steps.get() {
        resume_unwind(Box::new(OutOfSteps));
    }

    counters.next_poll.set(counters.steps.get() + STEPS_PER_POLL);
    if let Some(reason) = CURRENT.with_borrow(|current| current.as_ref()?.interruption()) {
        resume_unwind(Box::new(reason));
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    const TEN_KB: Limits = Limits { memory: 10_000, ..Limits::UNLIMITED };

    fn allocate(kilobytes: usize) -> Vec<Vec<u8>> {
        let mut blocks = Vec::new();
        for _ in 0..kilobytes {
            blocks.push(black_box(vec![1; 1000]));
            checkpoint();
        }
        blocks
    }

    fn spin() {
        loop {
            checkpoint();
        }
    }

    #[test]
    fn limits_only_memory_that_is_held() {
        assert_eq!(TEN_KB.run(|| allocate(11)), Err(Interrupted::Memory(10_000)));

        let repeated = TEN_KB.run(|| {
            for _ in 0..100 {
                allocate(9);
            }
        });
        assert_eq!(repeated, Ok(()));
        assert_eq!(allocate(100).len(), 100);
    }

    #[test]
    fn stops_endless_computation() {
        let cpu_time = Duration::from_millis(1);
        assert_eq!(Limits { cpu_time, ..TEN_KB }.run(spin), Err(Interrupted::CpuTime(cpu_time)));
        assert_eq!(TEN_KB.run_cancelable(|| true, spin), Err(Interrupted::Canceled));
        assert_eq!(Steps(1000).run(spin), None);
    }

    #[test]
    fn limits_resume_after_exempt_part() {
        let run = |kilobytes| TEN_KB.run(|| [exempt(|| allocate(100)), allocate(kilobytes)]);
        assert!(run(9).is_ok());
        assert!(run(11).is_err());
        assert!(Limits::UNLIMITED.run(|| TEN_KB.run_separately(|| allocate(11))).is_err());
    }

    #[test]
    fn each_limit_unwinds_to_its_own_caller() {
        assert_eq!(TEN_KB.run(|| Steps(1000).run(spin)), Ok(None));
        assert!(TEN_KB.run(|| Steps(1000).run(|| allocate(11))).is_err());
    }

    #[test]
    #[should_panic = "a defect"]
    fn does_not_hide_panic() {
        let _ = TEN_KB.run(|| Steps(1).run(|| panic!("a defect")));
    }
}
