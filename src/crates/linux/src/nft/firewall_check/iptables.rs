//! Evaluates the matches that iptables-nft puts into nftables rules. Their layouts come from `linux/netfilter/xt_*.h`.

use super::{
    evaluate::{STATE_UNTRACKED, dest_type, tcp_flags},
    values::Holds,
};
use arctic_host::kernel::Sample;

const CONNTRACK_STATE: u16 = 1;
/// A flag of the iptables `conntrack` match that records that the rule was written as `-m state`. It adds no condition,
/// so the firewall check ignores it.
const CONNTRACK_STATE_ALIAS: u16 = 1 << 13;
/// The bit for untracked packets in the `conntrack` match. It differs from the one that nftables and the `state` match use.
const CONNTRACK_UNTRACKED: u32 = 1 << 8;
const MULTIPORT_PORTS_MAX: usize = 15;

/// The packet properties that iptables matches test. `None` means that a value is unknown.
pub(super) struct Seen<'a> {
    pub sample: &'a Sample,
    pub mark: Option<u32>,
    pub state: Option<u32>,
}

/// Returns whether an iptables match applies to the packet. `info` is the match's binary parameter structure.
pub(super) fn matches(name: &str, revision: u32, info: &[u8], seen: &Seen<'_>) -> Holds {
    decide(name, revision, info, seen).map_or(Holds::Perhaps, Holds::from)
}

/// Returns whether a match selects packets by their addresses or ports.
pub(super) fn selects_endpoints(name: &str) -> bool {
    ["tcp", "udp", "multiport", "iprange", "set"].contains(&name)
}

fn decide(name: &str, revision: u32, info: &[u8], seen: &Seen<'_>) -> Option<bool> {
    let byte = |at: usize| info.get(at).copied();
    let half = |at: usize| Some(u16::from_ne_bytes(info.get(at..at + 2)?.try_into().ok()?));
    let word = |at: usize| Some(u32::from_ne_bytes(info.get(at..at + 4)?.try_into().ok()?));
    let (source_port, dest_port) = (seen.sample.packet.source_port, seen.sample.packet.dest_port);
    let ports = |inverted: u8| {
        let source = (half(0)?..=half(2)?).contains(&source_port) != (inverted & 1 != 0);
        if source && seen.sample.any_port && (half(4)?, half(6)?) != (0, u16::MAX) {
            return None;
        }
        Some(source && (half(4)?..=half(6)?).contains(&dest_port) != (inverted & 2 != 0))
    };
    match (name, revision) {
        ("comment", _) => Some(true),
        ("mark" | "connmark", 1) => Some((seen.mark? & word(4)? == word(0)?) != (byte(8)? != 0)),
        ("state", _) => Some(seen.state? & word(0)? != 0),
        ("conntrack", 2 | 3) => {
            let (conditions, inverted) = (half(146)? & !CONNTRACK_STATE_ALIAS, half(148)?);
            let state = if seen.state? == STATE_UNTRACKED { CONNTRACK_UNTRACKED } else { seen.state? };
            let in_state = (state & u32::from(half(150)?) != 0) != (inverted & CONNTRACK_STATE != 0);
            if conditions & CONNTRACK_STATE != 0 && !in_state {
                return Some(false);
            }
            (conditions == CONNTRACK_STATE).then_some(true)
        }
        ("udp", _) => ports(byte(8)?),
        ("tcp", _) if byte(8)? == 0 => {
            let has_flags = (tcp_flags(seen.sample) & byte(9)? == byte(10)?) != (byte(11)? & 4 != 0);
            Some(has_flags && ports(byte(11)?)?)
        }
        ("multiport", 1) if !seen.sample.any_port || byte(0)? == 0 => {
            let tested = [[source_port; 2], [dest_port; 2], [source_port, dest_port]];
            let tested = tested.get(usize::from(byte(0)?))?;
            let (mut at, mut is_listed) = (0, false);
            while at < usize::from(byte(1)?).min(MULTIPORT_PORTS_MAX) {
                let last = at + usize::from(byte(32 + at)? != 0);
                let range = half(2 + 2 * at)?..=half(2 + 2 * last)?;
                is_listed |= tested.iter().any(|port| range.contains(port));
                at = last + 1;
            }
            Some(is_listed != (byte(47)? != 0))
        }
        // Only tests of the destination's type are supported.
        ("addrtype", 1) if half(0)? == 0 => {
            Some((half(2)? & (1 << dest_type(&seen.sample.packet)) != 0) != (word(4)? & 2 != 0))
        }
        _ => None,
    }
}
