//! Finds out what a TCP flow waits for (dataplane.md §13). This crate does no I/O, and time is an argument.
//!
//! Each agent's `recorder` divides the flow's time among the states of `times`, and adds them up in a `ledger`. It learns from
//! `queue` whether data waits for the path, and from `pace` whether a program follows a clock of its own. `triage` combines
//! the times of both agents into a verdict.

#![forbid(unsafe_code)]

mod ledger;
mod pace;
mod queue;
mod recorder;
#[cfg(test)]
mod tests;
mod times;
mod triage;

pub use ledger::Period;
pub use queue::QueueGauge;
pub use recorder::{Check, End, Progress, Record, Shortage, Silence, Stall, WaitRecorder};
pub use times::{Wait, WaitTimes};
pub use triage::{Cause, Evidence, Observation, Verdict, own_waits, triage};
