//! The logic of inline servers, without I/O (docs/internals/inline.md).
//!
//! | Module | Job |
//! |---|---|
//! | `neighbour` | Decides which addresses of a peer are taken from the wire. |
//! | `gain` | Decides whether Arctic can help on the path to a peer. |
//! | `gate` | Lets a flow pass only if the wire passes its `probe`. |
//! | `early_acks` | Acknowledges a bulk sender's segments early, and feeds them to their receiver. |
//! | `segment` | Reads and writes TCP segments. |
//! | `nat` | Imitates the 1:1 NAT that a carried packet no longer passes. |

pub mod early_acks;
pub mod gain;
pub mod gate;
pub mod nat;
pub mod neighbour;
pub mod probe;
pub mod segment;
