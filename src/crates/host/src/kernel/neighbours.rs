//! What others on the host, and its kernel, leave to our rules.

use super::{Family, MarkMask};
use arctic_core::model::words;
use ipnet::IpNet;
use std::{collections::BTreeSet, fmt};

const TABLE_LOCAL: u32 = 255;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Neighbours {
    /// Policy rules of others, but for those of VRFs.
    pub rules: Vec<ForeignRule>,
    /// Families of which br_netfilter shows to rules what enters by a bridge. A packet for this host is shown while it is
    /// still a frame, and not again; a socket that it is given then is lost.
    pub bridged: BTreeSet<Family>,
    /// What the kernel cannot do, though its module was asked for.
    pub lacks: BTreeSet<Expression>,
    /// IPv6 was switched off, perhaps while the agent runs, as VPN clients do.
    pub is_v6_off: bool,
}

impl Neighbours {
    /// Marks of services that rules of others look for. None of ours should have them.
    pub fn marks(&self, mask: MarkMask) -> BTreeSet<u32> {
        self.rules.iter().map(|rule| mask.number(rule.mark.0)).filter(|mark| *mark > 0).collect()
    }
}

/// A policy rule of others, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignRule {
    pub family: Family,
    pub priority: u32,
    /// Value and mask of the packet mark that it looks for; 0 and 0 for any.
    pub mark: (u32, u32),
    /// It takes the packets that do not match.
    pub inverted: bool,
    /// Absent where it does not look into a table.
    pub table: Option<u32>,
    /// Who made it, by `RTPROT_*`.
    pub protocol: u8,
    /// What `ip rule` shows behind the priority.
    pub text: String,
}

impl ForeignRule {
    /// Whether a packet with a mark of ours may match, whatever the bits of others say. Every mark of ours has some bit.
    pub fn may_take(&self, mask: MarkMask) -> bool {
        let (value, compared) = self.mark;
        let wants_none = !self.inverted && compared & mask.bits() == mask.bits() && value & mask.bits() == 0;
        self.table != Some(TABLE_LOCAL) && !wants_none
    }

    /// Whose it is, as far as its numbers tell.
    pub fn owner(&self) -> &'static str {
        match (self.table, self.mark, self.protocol) {
            (Some(52), ..) => "Tailscale",
            (Some(0x6d6f_6c65), ..) | (_, (0x6d6f_6c65, _), _) => "Mullvad VPN",
            (Some(table), (value, _), _) if self.inverted && table == value => "wg-quick",
            (_, (_, 0x3f00), _) => "mwan3",
            (.., 11) => "FRR",
            (.., 18) => "keepalived",
            _ => "another program",
        }
    }
}

impl fmt::Display for ForeignRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.priority, self.text)
    }
}

/// A packet to check the host's firewall with. It is never sent. Only the prefixes of its addresses are known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SamplePacket {
    /// `Input` for a packet that is delivered to the agent, `Forward` for one that is routed.
    pub hook: BarrierHook,
    pub protocol: u8,
    pub source: IpNet,
    pub dest: IpNet,
    pub source_port: u16,
    pub dest_port: u16,
    /// It answers an earlier packet. Otherwise it opens a connection.
    pub is_reply: bool,
    pub mark: u32,
    /// Index and name of each interface on which it may arrive. Empty if that is not known.
    pub enters_by: Vec<(u32, String)>,
    /// The same for the interfaces on which it may leave.
    pub leaves_by: Vec<(u32, String)>,
}

/// The packets to check the host's firewall with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Taken {
    pub packets: Vec<SamplePacket>,
}

/// A base chain of the host's firewall that is certain to drop a sample packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Barrier {
    pub family: &'static str,
    pub table: String,
    pub chain: String,
    pub hook: BarrierHook,
    /// The index of the packet in `Taken::packets`.
    pub packet: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BarrierHook {
    Prerouting,
    Input,
    Forward,
}

words! {
    /// Expressions of nf_tables that small kernels lack, each a module of its own: as the kernel names them.
    pub enum Expression {
        Socket, "socket";
        Tproxy, "tproxy";
        Masquerade, "masq";
        SourceNat, "nat";
    }
}
