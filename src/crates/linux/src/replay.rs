//! Lets the first packet of a forwarded flow arrive again after its trial (`kernel/ruleset/trials.rs` of `arctic-host`).

use super::{
    failed,
    ingress::Ingress,
    nflog::{Listener, Logged},
};
use arctic_core::wire::ip::{TCP, UDP, checksum};
use arctic_host::kernel::{KernelError, TRIALS_GROUP};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
};

/// A longer packet is not replayed. The limit keeps nflog's message within what a netlink socket reads at once.
const PACKET_BYTES_MAX: u32 = 60_000;
const V6_HEADER_BYTES: usize = 40;

/// A packet as it has arrived from its client.
pub struct Tried {
    link: u32,
    packet: Vec<u8>,
}

/// The listener of the nflog group for such packets. Dropping it leaves the group to another process.
pub struct Trials(Listener);

impl Trials {
    pub fn open() -> io::Result<Self> {
        Listener::open(TRIALS_GROUP, PACKET_BYTES_MAX).map(Self)
    }

    /// Waits for the next packets. This is cancel-safe.
    pub async fn receive(&self) -> io::Result<Vec<Tried>> {
        self.0.receive(parse).await
    }
}

fn parse(logged: Logged<'_>) -> Option<Tried> {
    Some(Tried { link: logged.entered_by?, packet: with_checksum(logged.packet.to_vec())? })
}

/// The ways into the interfaces on which packets have been replayed. Each has a TAP device until this is dropped.
#[derive(Default)]
pub struct Replayer(BTreeMap<u32, Ingress>);

impl Replayer {
    /// Blocks for some milliseconds at the first packet of an interface.
    pub fn replay(&mut self, tried: &Tried) -> Result<(), KernelError> {
        let ingress = match self.0.entry(tried.link) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(Ingress::open_on(tried.link)?),
        };
        ingress.send(&tried.packet).map_err(|e| failed("letting a packet arrive again", &e))
    }
}

/// Recomputes the TCP or UDP checksum, because a virtual interface leaves it unfinished. Returns `None` if the packet is
/// truncated.
fn with_checksum(mut packet: Vec<u8>) -> Option<Vec<u8>> {
    let length_at = |at: usize| Some(usize::from(u16::from_be_bytes(packet.get(at..at + 2)?.try_into().ok()?)));
    let (addresses, protocol, start, end) = match packet.first()? >> 4 {
        4 => (12..20, *packet.get(9)?, usize::from(packet[0] & 0xf) * 4, length_at(2)?),
        _ => (8..V6_HEADER_BYTES, *packet.get(6)?, V6_HEADER_BYTES, V6_HEADER_BYTES + length_at(4)?),
    };
    let length = u16::try_from(packet.get(start..end)?.len()).ok()?;
    let field = match protocol {
        TCP => start + 16..start + 18,
        UDP => start + 6..start + 8,
        _ => return Some(packet),
    };

    packet.get_mut(field.clone())?.fill(0);
    let sum = checksum(&[packet.get(addresses)?, &[0, protocol], &length.to_be_bytes(), &packet[start..end]].concat());
    // For UDP, zero would mean that there is no checksum.
    let sum = if sum == 0 && protocol == UDP { u16::MAX } else { sum };
    packet[field].copy_from_slice(&sum.to_be_bytes());
    Some(packet)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::synack::packet;

    #[test]
    fn a_whole_packet_gets_its_checksum_back_and_a_truncated_one_is_refused() {
        for [client, server] in [["10.0.0.2", "192.0.2.1"], ["fd00::2", "2001:db8::1"]] {
            for (protocol, field) in [(TCP, 16), (UDP, 6)] {
                let whole = packet(client.parse().unwrap(), server.parse().unwrap(), protocol, vec![7; 21]).unwrap();
                let mut unfinished = whole.clone();
                unfinished[whole.len() - 21 + field] ^= 0x55;

                assert_eq!(with_checksum(unfinished).as_ref(), Some(&whole));
                assert!((0..whole.len()).all(|length| with_checksum(whole[..length].to_vec()).is_none()));
            }
        }
    }
}
