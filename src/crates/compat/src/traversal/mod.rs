//! NAT traversal: a UDP path between two peers of which neither accepts connections (cluster.md §12).
//!
//! Each of the two registers a UDP socket with the member that relays their channel. The relay tells it its public
//! address, and forwards its datagrams. Over that path the peers exchange their addresses and then probe each other,
//! which opens most NATs.
//!
//! | Module | Job |
//! |---|---|
//! | `paths` | The state machine of one peer, which finds, validates and chooses the path. |
//! | `relay` | What a relay does. |
//! | `wire` | The datagrams and their encryption. |
//! | `tokens` | The challenges that validate an address. |

mod paths;
mod relay;
#[cfg(test)]
mod tests;
mod tokens;
pub mod wire;

pub use paths::{Action, Member, Paths, Route, TICK};
pub use relay::Relay;
