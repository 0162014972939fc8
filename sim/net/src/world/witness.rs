//! Checks the invariants T1 to T4 (simulation.md §4). It sees only which datagrams are sent and which are accepted.

use super::End;
use crate::line::HEADERS_BYTES;
use arctic_core::model::Path;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
};

/// Values of a datagram's fourth byte. Lower ones name a path, and the response to an initiation has the highest.
pub(super) const MESSAGE: u8 = 0xc0;
const INITIATION: u8 = 0xc1;
/// The address that the attacker gives as its source. Nobody responds there.
pub(super) const UNPROVEN: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);
/// The limit on amplification while an address is being validated (RFC 9000 §8).
const VALIDATION_FACTOR: usize = 3;

/// The host for which a datagram was meant, and the processes that have accepted it.
type Fate = (usize, Vec<usize>);

#[derive(Default)]
pub(crate) struct Witness {
    /// The latest packet number for each sender, path and index of keys. It is shifted, so that it wraps as on the wire.
    numbers: BTreeMap<(End, u64), u32>,
    ephemerals: BTreeSet<Vec<u8>>,
    /// Every datagram so far. The worlds that measure throughput have no attacker, and do without this record.
    pub sent: Option<BTreeMap<Vec<u8>, Fate>>,
    /// The bytes that may still be sent to each unproven address.
    credit: BTreeMap<SocketAddr, usize>,
    /// The number of messages and of handshake responses that have gone to unproven addresses.
    pub responses: [usize; 2],
}

fn unproven(path: Path) -> Option<SocketAddr> {
    path.remote().filter(|remote| remote.ip() == UNPROVEN)
}

impl Witness {
    pub(super) fn on_sent(&mut self, end: End, path: Path, datagram: &[u8]) {
        let header = u64::from_be_bytes(*datagram.first_chunk().expect("a datagram has a header"));
        let (number, is_handshake) = ((header >> 40 << 8) as u32, datagram[3] > MESSAGE);
        if is_handshake {
            assert!(self.ephemerals.insert(datagram[8..40].to_vec()), "T2: {end:?} has reused an ephemeral key");
        } else if let Some(latest) = self.numbers.insert((end, header << 24), number) {
            assert!(number.wrapping_sub(latest).cast_signed() > 0, "T2: {end:?} has reused a nonce");
        }
        if let Some(sent) = &mut self.sent {
            sent.insert(datagram.to_vec(), (end.other, vec![]));
        }
        if let Some(remote) = unproven(path) {
            let (credit, bytes) = (self.credit.entry(remote).or_default(), datagram.len() + HEADERS_BYTES);
            assert!(datagram[3] >= MESSAGE, "T4: {end:?} sends traffic to an unproven address");
            assert!(bytes <= *credit, "T4: {end:?} sends {bytes} bytes to an address that has earned {credit}");
            *credit -= bytes;
            self.responses[usize::from(is_handshake)] += 1;
        }
    }

    /// The next session counts from zero, and may draw the same index for its keys.
    pub(super) fn on_session_lost(&mut self, end: End) {
        self.numbers.retain(|(sender, _), _| *sender != end);
    }

    pub(super) fn on_accepted(&mut self, end: End, path: Path, datagram: &[u8]) {
        let Some(sent) = &mut self.sent else { return };
        let Some((_, accepted)) = sent.get_mut(datagram).filter(|(to, _)| *to == end.host) else {
            panic!("T3: {end:?} has accepted a datagram that no peer has sent to it");
        };
        // A new process cannot know that an initiation is a replay.
        let is_initiation = datagram[3] == INITIATION;
        let is_new = if is_initiation { !accepted.contains(&end.process) } else { accepted.is_empty() };
        assert!(is_new, "T1: {end:?} has accepted a datagram twice");
        accepted.push(end.process);
        if let Some(remote) = unproven(path) {
            let factor = if is_initiation { 1 } else { VALIDATION_FACTOR };
            *self.credit.entry(remote).or_default() += factor * (datagram.len() + HEADERS_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::LocalPort;

    #[test]
    fn each_check_can_fail() {
        let [sender, receiver] = [0, 1].map(|host| End { host, process: host, other: 1 - host });
        let [known, unproven] = [Ipv4Addr::new(198, 18, 0, 1), UNPROVEN].map(|ip| Path::Udp {
            uplink: None,
            local: None,
            port: LocalPort::Main,
            remote: (ip, 1).into(),
        });
        let (send, accept): (fn(&mut Witness, _, _, &[u8]), _) = (Witness::on_sent, Witness::on_accepted);
        // A datagram of the first kind and of 100 bytes has arrived from an unproven address. Then an end misbehaves.
        for (expected, first, act, end, path, kind, bytes) in [
            ("T2", MESSAGE, send, sender, known, MESSAGE, 99),
            ("T2", INITIATION, send, sender, known, INITIATION, 99),
            ("T1", MESSAGE, accept, receiver, known, MESSAGE, 100),
            ("T1", INITIATION, accept, receiver, known, INITIATION, 100),
            ("T3", MESSAGE, accept, receiver, known, MESSAGE, 99),
            ("T3", MESSAGE, accept, sender, known, MESSAGE, 100),
            ("T4", INITIATION, send, receiver, unproven, INITIATION + 1, 101),
            ("T4", MESSAGE, send, receiver, unproven, MESSAGE, 301),
            ("T4", MESSAGE, send, receiver, unproven, 0x80, 60),
        ] {
            let mut witness = Witness { sent: Some(BTreeMap::new()), ..Witness::default() };
            witness.on_sent(sender, known, &[first; 100 - HEADERS_BYTES]);
            witness.on_accepted(receiver, unproven, &[first; 100 - HEADERS_BYTES]);
            let result =
                std::panic::catch_unwind(move || act(&mut witness, end, path, &vec![kind; bytes - HEADERS_BYTES]));
            assert!(result.unwrap_err().downcast::<String>().unwrap().starts_with(expected));
        }
    }
}
