//! Models of real network links. The WAN emulator of `netns-tests` runs them on the real kernel, and this crate runs
//! `kcp` over them in virtual time.
//!
//! | Module | Job |
//! |---|---|
//! | `path` | Decides the fate of each packet in one direction of a link. |
//! | `trace` | A link's rate, delay and loss over time. |
//! | `link` | Both directions of a link, and the links that have names. |
//! | `generator` | Random links from a seed. |
//! | `transfer`, `host`, `cubic` | A transfer by `kcp` in virtual time, its two ends, and a competing flow. |
//! | `crowd`, `bbr` | Several senders at one bottleneck, and the model of Linux's BBR that they are compared with. |
//! | `office` | A call beside transfers and pages on one link. |
//! | `bond` | A download and datagram flows in a session over several uplinks, in virtual time. |

mod bbr;
mod bond;
mod crowd;
mod cubic;
mod generator;
mod host;
mod link;
mod office;
pub mod path;
mod random;
#[cfg(test)]
mod tests;
pub mod trace;
mod transfer;

pub use arctic_core::model::{Call, CallQuality};
pub use bond::{Bond, BondOutcome, DatagramFlow, FlowOutcome};
pub use crowd::{Crowd, CrowdOutcome, Sender};
pub use link::Link;
pub use office::{Office, OfficeOutcome};
pub use transfer::{Outcome, Transfer};
