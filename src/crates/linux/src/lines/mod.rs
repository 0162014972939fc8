//! Reads what the list of interfaces does not tell about the host's lines.

mod netifd;
mod programs;
mod tunnels;

pub use netifd::interfaces as logical_interfaces;
pub use programs::Programs;
pub use tunnels::outer_packets;
