//! How the two ends of a session tell each other their uplinks, and how the paths between those are numbered.

use arctic_core::model::{UPLINKS_MAX, Uplink, UplinkRole};
use arctic_transport::{
    Role,
    multiplexer::PathId,
    packet::frame::{FrameError, put, take},
};
use std::net::IpAddr;

const ROLE_MASK: u8 = 3;
const METERED: u8 = 4;
const PREFERRED: u8 = 8;
const HAS_IPV4: u8 = 16;
const HAS_IPV6: u8 = 32;

pub(super) const PATH_MAX: u8 = (UPLINKS_MAX * UPLINKS_MAX) as u8;

/// Returns the path between an uplink of this end, which has the given role, and an uplink of the peer.
pub(super) fn path_between(role: Role, own_slot: u8, peer_slot: u8) -> PathId {
    let (source, target) = if role == Role::Source { (own_slot, peer_slot) } else { (peer_slot, own_slot) };
    PathId(1 + source * UPLINKS_MAX as u8 + target)
}

/// Returns the slots of this end's uplink and of the peer's. The base path has none.
pub(super) fn slots(id: PathId, role: Role) -> Option<(u8, u8)> {
    let pair = id.0.checked_sub(1)?;
    let (source, target) = (pair / UPLINKS_MAX as u8, pair % UPLINKS_MAX as u8);
    Some(if role == Role::Source { (source, target) } else { (target, source) })
}

/// The uplinks of one end. An end that has named none counts as having one primary uplink in slot 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Announcement {
    /// Grows with each change, so that a reordered frame does not undo a later one.
    pub version: u64,
    /// The end's kcp port.
    pub port: u16,
    pub uplinks: Vec<Uplink>,
}

impl Announcement {
    pub fn uplink(&self, slot: u8) -> Option<&Uplink> {
        self.uplinks.iter().find(|uplink| uplink.slot == slot)
    }

    /// Returns the slot and the role of each uplink that can be used, and whether it is metered.
    pub fn usable(&self) -> impl Iterator<Item = (u8, UplinkRole, bool)> {
        let named = self.uplinks.iter().filter(|uplink| !uplink.addresses.is_empty());
        let unnamed = self.uplinks.is_empty().then_some((0, UplinkRole::Primary, false));
        named.map(|uplink| (uplink.slot, uplink.role, uplink.is_metered)).chain(unnamed)
    }

    pub fn prefers_metered(&self) -> bool {
        self.uplinks.iter().any(|uplink| uplink.is_preferred && uplink.is_metered)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.version);
        out.extend(self.port.to_be_bytes());
        out.push(self.uplinks.len() as u8);
        for Uplink { slot, role, is_metered, is_preferred, addresses } in &self.uplinks {
            let (v4, v6) = (addresses.iter().find(|ip| ip.is_ipv4()), addresses.iter().find(|ip| ip.is_ipv6()));
            let flags = [
                (*is_metered, METERED),
                (*is_preferred, PREFERRED),
                (v4.is_some(), HAS_IPV4),
                (v6.is_some(), HAS_IPV6),
            ];
            out.extend([
                *slot,
                flags.iter().filter(|(is_set, _)| *is_set).fold(*role as u8, |all, (_, bit)| all | bit),
            ]);
            for address in v4.into_iter().chain(v6) {
                match address {
                    IpAddr::V4(ip) => out.extend(ip.octets()),
                    IpAddr::V6(ip) => out.extend(ip.octets()),
                }
            }
        }
    }

    pub fn decode(input: &mut &[u8]) -> Result<Self, FrameError> {
        let (version, port, [count]) = (take(input)?, u16::from_be_bytes(take_array(input)?), take_array(input)?);
        let mut announcement = Self { version, port, uplinks: vec![] };
        for _ in 0..count {
            let [slot, flags] = take_array(input)?;
            if usize::from(slot) >= UPLINKS_MAX || announcement.uplink(slot).is_some() {
                return Err(FrameError::Malformed("invalid uplink slot"));
            }
            let mut addresses = vec![];
            if flags & HAS_IPV4 != 0 {
                addresses.push(take_array::<4>(input)?.into());
            }
            if flags & HAS_IPV6 != 0 {
                addresses.push(take_array::<16>(input)?.into());
            }
            let role = UplinkRole::ALL.get(usize::from(flags & ROLE_MASK)).copied().unwrap_or(UplinkRole::Backup);
            let (is_metered, is_preferred) = (flags & METERED != 0, flags & PREFERRED != 0);
            announcement.uplinks.push(Uplink { slot, role, is_metered, is_preferred, addresses });
        }
        Ok(announcement)
    }
}

fn take_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N], FrameError> {
    input.split_off(..N).and_then(|bytes| bytes.try_into().ok()).ok_or(FrameError::Short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_round_trips_unless_a_slot_is_invalid() {
        let addresses = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let uplink = Uplink { slot: 3, role: UplinkRole::Overflow, is_metered: true, is_preferred: false, addresses };
        let decoded = |slot| {
            let second = Uplink { slot, addresses: vec![], ..uplink.clone() };
            let (sent, mut bytes) =
                (Announcement { version: 300, port: 9, uplinks: vec![uplink.clone(), second] }, vec![]);
            sent.encode(&mut bytes);
            Announcement::decode(&mut &bytes[..]).map(|received| assert_eq!(received, sent)).is_ok()
        };
        assert_eq!([0, 3, 4].map(decoded), [true, false, false]);
    }

    #[test]
    fn both_ends_give_a_pair_of_uplinks_the_same_path() {
        for id in (1..=PATH_MAX).map(PathId) {
            let (source, target) = slots(id, Role::Source).unwrap();
            assert_eq!([path_between(Role::Source, source, target), path_between(Role::Exit, target, source)], [id; 2]);
        }
    }
}
