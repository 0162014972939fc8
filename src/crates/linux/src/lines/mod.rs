//! Reads what the list of interfaces does not tell about the host's lines.

mod netifd;
mod programs;
mod tunnels;

pub(crate) use netifd::interfaces as logical_interfaces;
pub(crate) use programs::Programs;
pub(crate) use tunnels::outer_packets;
