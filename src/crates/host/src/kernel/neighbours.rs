//! The policy routing rules of other programs, and the kernel limitations, that affect Arctic's nftables and policy
//! rules.

use super::{Family, KernelError, MarkMask};
use arctic_core::model::words;
use ipnet::IpNet;
use std::{collections::BTreeSet, fmt};

const TABLE_LOCAL: u32 = 255;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Neighbours {
    /// The policy rules of other programs, except those of VRFs.
    pub rules: Vec<ForeignRule>,
    /// The address families for which br_netfilter passes bridged frames to the IP firewall hooks. Arctic cannot
    /// capture TCP from such frames, because its rules see them only while they are still on the bridge, where the
    /// kernel discards a TProxy redirect.
    pub bridged: BTreeSet<Family>,
    /// The nftables expressions that the kernel does not support, even after an attempt to load their modules.
    pub lacks: BTreeSet<Expression>,
    /// Whether IPv6 is disabled. VPN clients may disable it while the agent runs.
    pub is_v6_off: bool,
}

impl Neighbours {
    /// Returns the numbers, within Arctic's bits of the fwmark, that other programs' policy rules match. Arctic should
    /// not use these numbers to identify services, because those rules would then match the services' packets.
    pub fn marks(&self, mask: MarkMask) -> BTreeSet<u32> {
        self.rules.iter().map(|rule| mask.number(rule.mark.0)).filter(|mark| *mark > 0).collect()
    }
}

/// The relevant parts of another program's policy rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignRule {
    pub family: Family,
    pub priority: u32,
    /// The value and mask of the fwmark that another program's policy rule matches. Both are 0 if it matches any mark.
    pub mark: (u32, u32),
    /// Whether the rule is inverted, so that it applies to the packets that do not match.
    pub inverted: bool,
    /// The routing table that the rule looks up, or `None` if it has another action.
    pub table: Option<u32>,
    /// The `RTPROT_*` number of the program that created the rule.
    pub protocol: u8,
    /// The text of a policy rule as `ip rule` shows it after the priority.
    pub text: String,
}

impl ForeignRule {
    /// Returns whether this policy rule of another program could divert a packet that Arctic has marked. Only two kinds
    /// of rule cannot: a rule that looks up the `local` table, and a rule that requires all of Arctic's fwmark bits to
    /// be zero.
    pub(crate) fn may_take(&self, mask: MarkMask) -> bool {
        let (value, compared) = self.mark;
        let wants_none = !self.inverted && compared & mask.bits() == mask.bits() && value & mask.bits() == 0;
        self.table != Some(TABLE_LOCAL) && !wants_none
    }

    /// Guesses from a policy rule's table, mark and protocol which program created it.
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

/// A sample packet for evaluating the host's firewall. It is never sent, and only the prefixes of its addresses are
/// known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SamplePacket {
    /// The netfilter hook of a sample packet in the firewall check: `Input` if the packet is delivered to the agent,
    /// `Forward` if it is routed.
    pub hook: BarrierHook,
    pub protocol: u8,
    pub source: IpNet,
    pub dest: IpNet,
    pub source_port: u16,
    pub dest_port: u16,
    /// Whether the packet is a reply to an earlier packet. Otherwise it opens a connection.
    pub is_reply: bool,
    pub mark: u32,
    /// The index and name of each interface on which a sample packet of the firewall check may arrive. The list is
    /// empty if the interface is unknown.
    pub enters_by: Vec<(u32, String)>,
    /// The index and name of each interface on which a sample packet of the firewall check may leave. The list is empty
    /// if the interface is unknown.
    pub leaves_by: Vec<(u32, String)>,
}

/// A set of sample packets that stand for Arctic's traffic, for checking whether the host's firewall would drop it.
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
    /// The position in `Taken::packets` of the sample packet that the host's firewall would drop.
    pub packet: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BarrierHook {
    Prerouting,
    Input,
    Forward,
}

/// Why the kernel cannot run Arctic's rules at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRules {
    /// The name of an nftables expression that the kernel does not know, if that is the reason.
    pub expression: Option<String>,
    pub error: KernelError,
}

words! {
    /// The nftables expressions that Arctic uses and that a minimal kernel may lack, with the names that the kernel
    /// uses for them. Each is a separate kernel module.
    pub enum Expression {
        Socket, "socket";
        Tproxy, "tproxy";
        Masquerade, "masq";
        SourceNat, "nat";
    }
}
