//! The IP tunnel's handling of packets, for all traffic that the proxy does not take (dataplane.md §3). The session carries them.
//!
//! | module | job |
//! |---|---|
//! | `gate`, `flows`, `aliases`, `fragments`, `packet` | Which packets may pass, and how their addresses are translated. |
//! | `offload` | Segmentation and coalescing at the TUN device. |
//! | `parity` | The sliding-window code that recovers lost packets. |

pub mod aliases;
pub mod flows;
mod fragments;
pub mod gate;
pub mod offload;
pub mod packet;
pub mod parity;
#[cfg(test)]
mod tests;

pub use gate::{Denied, Gate, Passed, Stop, TunnelRefusal};

/// The largest IP packet that crosses the tunnel in one datagram, in bytes (dataplane.md §10).
pub const INNER_MTU: u16 = 1420;
/// The MTU of the TUN device. It is Ethernet's, because refusing a carried VPN's first full packet would end its slow start.
pub const DEVICE_MTU: u16 = 1500;
