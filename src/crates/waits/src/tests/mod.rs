//! `programs` checks whole verdicts by `replay`. The other two modules check the recorder and the triage alone.

mod programs;
mod recorder;
mod replay;
mod triage;
