//! The logic of inline servers, without I/O (docs/internals/inline.md).
//!
//! | Module | Job |
//! |---|---|
//! | `neighbour` | Decides which addresses of a peer are taken from the wire. |
//! | `segment` | Reads what a TCP handshake has negotiated. |
//! | `nat` | Imitates the 1:1 NAT that a carried packet no longer passes. |

pub mod nat;
pub mod neighbour;
pub mod segment;
