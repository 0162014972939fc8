//! Sample packets, for which the agent evaluates the host's firewall rules without sending them, and the rules that drop them.

use super::{Barrier, SamplePacket};

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sample {
    pub packet: SamplePacket,
    pub stage: SampleStage,
    /// Whether the destination port is unknown, so that the packet stands for every port.
    pub any_port: bool,
    /// Whether an input or forward chain is reported even if it drops only some of the sample's addresses or ports.
    pub any_drop: bool,
    /// Whether the firewall's sets are read. Otherwise only the short lists inside its rules are, and any other lookup has an
    /// unknown result.
    pub reads_sets: bool,
    /// Whether a chain is reported if it looks the sample up in a set that is left unread.
    pub unread_set_drops: bool,
}

impl From<SamplePacket> for Sample {
    fn from(packet: SamplePacket) -> Self {
        Self {
            packet,
            stage: SampleStage::First,
            any_port: false,
            any_drop: false,
            reads_sets: true,
            unread_set_drops: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SampleStage {
    /// The first packet in its direction.
    First,
    /// The untracked copy of a client's SYN, which passes the output hook and then enters by loopback.
    Reinjected,
    /// A client's segment after the handshake.
    Established,
}

/// A base chain that drops a sample.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub barrier: Barrier,
    /// Whether the chain is at the output hook, which `BarrierHook` cannot name.
    pub is_output: bool,
    pub at: DropPoint,
}

/// The point of a base chain that the sample does not get past. An earlier point compares as less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropPoint {
    /// A rule whose position `number` counts from 1, as in iptables. If `jumps` is set, the drop is in a chain that it jumps to.
    Rule {
        number: usize,
        handle: u64,
        jumps: bool,
    },
    Policy,
}
