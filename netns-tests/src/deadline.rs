//! Wait functions for tests. A slow machine makes a test take longer, but does not make it fail.
//!
//! A test waits for a state, a counter or an event, always with the deadline [`DEADLINE`]. It never asserts that
//! something was fast: unit tests do that in virtual time, and `scripts/bench --check` does it on a quiet machine.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The deadline for everything that a test expects to happen. A long deadline costs nothing when the test passes.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// The timeout of one TCP connection attempt inside a [`wait`], which retries if the attempt hangs.
pub const ATTEMPT: Duration = Duration::from_secs(5);
/// How long a test waits before it concludes that a request gets no response. Inside a [`wait`], which retries, it is
/// also the timeout for the response to one datagram.
pub const SHORT: Duration = Duration::from_millis(500);

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Repeats an attempt until it succeeds, and returns its last error if the deadline passes first.
///
/// The pause between attempts is a tenth of the time waited so far. Many attempts start a process, and would otherwise
/// keep a processor busy for as long as one of the agent's timers runs.
pub fn poll<T>(within: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < within => thread::sleep((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)),
            outcome => return outcome.with_context(|| format!("gave up after {within:?}")),
        }
    }
}

/// Waits until an attempt succeeds, and returns how long that took.
#[track_caller]
pub fn wait(what: &str, within: Duration, attempt: impl FnMut() -> Result<()>) -> Duration {
    let started = Instant::now();
    if let Err(error) = poll(within, attempt) {
        panic!("waiting for \"{what}\": {error:#}");
    }
    started.elapsed()
}

/// Waits until a condition holds, and returns how long that took.
#[track_caller]
pub fn eventually(what: &str, within: Duration, mut holds: impl FnMut() -> bool) -> Duration {
    wait(what, within, || {
        ensure!(holds(), "the condition does not hold");
        Ok(())
    })
}

/// Sets a flag when it is dropped. A test uses the flag to stop its scoped threads, so that a panic does not hang the
/// test.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Lets this thread, and the threads and processes that it starts from now on, run ahead of the machine's other work.
///
/// An agent judges its paths by the clock, and cannot tell a peer that waits for a processor from a bad path. A test of
/// such a judgement calls this first. It must have its own process, as under cargo-nextest, and must compute little.
pub fn take_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, -15) {
        eprintln!("cannot raise the priority of this test, so it may fail on a busy machine: {error}");
    }
}
