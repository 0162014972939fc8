//! Runs an office in virtual time.

use super::{Office, OfficeOutcome};
use crate::{
    cubic::Cubic,
    host::{Host, mono},
    path::Path,
    random::SplitMix,
    transfer::{CONTENT, handshake_rtt},
};
use arctic_core::model::TrafficClass;
use arctic_transport::kcp::{Multiplexer, Progress, frame::StreamId};
use std::{sync::Arc, time::Duration};

const SECOND_NS: u64 = 1_000_000_000;
/// The call begins this long before the measurement, and goes on for as long after it.
const MARGIN_NS: u64 = 2 * SECOND_NS;
const REQUEST_BYTES: usize = 100;
/// Where a packet of the call has its number, after the IPv4 and UDP headers.
const NUMBER_AT: usize = 28;

/// The office is end 0 of each connection, and its peer is end 1.
struct Connection {
    id: StreamId,
    kind: Kind,
    written: [usize; 2],
    read: [usize; 2],
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Transfer { sender: usize },
    Object { page: usize },
}

impl Connection {
    /// Returns how much an end should have written by now.
    fn size(&self, end: usize) -> usize {
        let requests = self.read[end] / REQUEST_BYTES;
        match self.kind {
            Kind::Transfer { sender } if sender == end => usize::MAX,
            Kind::Transfer { .. } => REQUEST_BYTES,
            Kind::Object { .. } if end == 0 => REQUEST_BYTES * (1 + requests.min(1)),
            Kind::Object { .. } => [0, REQUEST_BYTES, Office::OBJECT_BYTES][requests],
        }
    }

    /// Reads and writes what it can, and returns the number of bytes read.
    fn serve(&mut self, now: u64, end: usize, multiplexer: &mut Multiplexer, buffer: &mut Vec<u8>) -> usize {
        let before = self.read[end];
        loop {
            let expected = &CONTENT[self.read[end] % CONTENT.len()..];
            buffer.clear();
            let Progress::Moved(bytes) = multiplexer.read(mono(now), self.id, expected.len(), buffer) else { break };
            assert!(*buffer == expected[..bytes], "wrong data after {} bytes", self.read[end]);
            self.read[end] += bytes;
        }
        while let left @ 1.. = self.size(end) - self.written[end] {
            let rest = &CONTENT[self.written[end] % CONTENT.len()..];
            let Progress::Moved(bytes) = multiplexer.write(self.id, &rest[..rest.len().min(left)]) else { break };
            self.written[end] += bytes;
        }
        self.read[end] - before
    }
}

struct Peer {
    ends: [Host; 2],
    due: [u64; 2],
    connections: Vec<Connection>,
}

impl Peer {
    fn open(&mut self, now: u64, kind: Kind) {
        let id = self.ends[0].multiplexer.open(mono(now)).expect("the session is open");
        self.connections.push(Connection { id, kind, written: [0; 2], read: [0; 2] });
        self.due[0] = now;
    }
}

struct Run<'a> {
    office: &'a Office,
    paths: [Path; 2],
    peers: Vec<Peer>,
    cubic: Option<Cubic>,
    next_frame: u64,
    /// When each packet of the call left, and its delay in each direction.
    packets: Vec<(u64, [f64; 2])>,
    /// When each page began, and when each of its objects arrived.
    pages: Vec<(u64, Vec<u64>)>,
    delivered: [usize; 2],
    buffer: Vec<u8>,
}

impl Office {
    /// Starts the transfers during a call, in sessions that do not know the link's rate, and measures from then on.
    ///
    /// # Panics
    ///
    /// Panics if a byte of a stream is wrong, or if a packet of the call arrives twice.
    pub fn run(&self, seed: u64, seconds: u64) -> OfficeOutcome {
        let (mut run, end) = (Run::new(self, seed), MARGIN_NS + seconds * SECOND_NS);
        run.until(MARGIN_NS);
        run.start_transfers(MARGIN_NS);
        for now in (MARGIN_NS..end).step_by(SECOND_NS as usize) {
            if self.has_pages {
                let kind = Kind::Object { page: run.pages.len() };
                (0..Office::PAGE_CONNECTIONS).for_each(|_| run.peers[self.peers - 1].open(now, kind));
                run.pages.push((now, vec![]));
            }
            run.until(now + SECOND_NS);
        }
        let usable = self.usable_bytes(Duration::from_secs(seconds), run.paths[1].counters().cross_bytes);
        let shares = [0, 1].map(|way| run.delivered[way] as f64 / usable[way]);
        let cubic_share = run.cubic.as_ref().map_or(0, |cubic| cubic.delivered_bytes) as f64 / usable[1];
        run.until(end + MARGIN_NS);

        run.packets.retain(|(at, _)| (MARGIN_NS..end).contains(at));
        run.packets.truncate(self.call.packets_within(Duration::from_secs(seconds)));
        let call =
            [0, 1].map(|way| self.call.judge(&Vec::from_iter(run.packets.iter().map(|(_, delays)| delays[way]))));
        let took =
            |(start, ends): &(u64, Vec<u64>)| ends.get(Office::PAGE_CONNECTIONS - 1).unwrap_or(&u64::MAX) - start;
        let mut pages: Vec<u64> = run.pages.iter().map(took).collect();
        pages.sort();
        OfficeOutcome {
            call,
            shares,
            cubic_share,
            page: Duration::from_nanos(*pages.get(pages.len() / 2).unwrap_or(&0)),
        }
    }
}

impl<'a> Run<'a> {
    fn new(office: &'a Office, seed: u64) -> Self {
        let (link, uplink, random) = (&office.link, Arc::default(), &mut SplitMix(seed));
        let peer = |_| {
            let ends = Host::pair(0, handshake_rtt(link, random.next()), &uplink, random);
            Peer { ends, due: [0; 2], connections: vec![] }
        };
        let (paths, peers) =
            ([Path::new(link.up, !seed), Path::new(link.down, seed)], (0..office.peers).map(peer).collect());
        let (cubic, next_frame, packets, pages, delivered, buffer) = Default::default();
        Run { office, paths, peers, cubic, next_frame, packets, pages, delivered, buffer }
    }

    fn start_transfers(&mut self, now: u64) {
        let Office { link, up_trace, transfers, peers, has_cubic, .. } = self.office;
        for (sender, trace) in [up_trace, &link.trace].into_iter().enumerate() {
            self.paths[sender].set_trace(now, trace.clone());
            std::mem::take(self.paths[sender].counters_mut());
            (0..transfers[sender]).for_each(|n| self.peers[n % peers].open(now, Kind::Transfer { sender }));
        }
        if *has_cubic {
            self.cubic.insert(Cubic::new(link.rtt())).run(now, &mut self.paths[1]);
        }
    }

    fn until(&mut self, end: u64) {
        loop {
            let hosts = self.peers.iter().flat_map(|peer| peer.due);
            let now = hosts.chain(self.cubic.as_ref().and_then(Cubic::due_ns)).fold(self.next_frame, u64::min);
            if now >= end {
                return;
            }
            if now == self.next_frame {
                self.send_frame(now);
            }
            self.cubic.iter_mut().for_each(|cubic| cubic.run(now, &mut self.paths[1]));
            for (peer, end) in (0..self.peers.len()).flat_map(|peer| [(peer, 0), (peer, 1)]) {
                if self.peers[peer].due[end] <= now {
                    self.serve(now, peer, end);
                }
            }
        }
    }

    fn send_frame(&mut self, now: u64) {
        let (call, peer) = (self.office.call, &mut self.peers[self.office.peers - 1]);
        for _ in 0..call.burst {
            let mut packet = vec![0; call.bytes];
            packet[0] = 0x45;
            packet[NUMBER_AT..][..4].copy_from_slice(&(self.packets.len() as u32).to_be_bytes());
            self.packets.push((now, [f64::INFINITY; 2]));
            peer.ends
                .iter_mut()
                .for_each(|end| _ = end.multiplexer.send_datagram(mono(now), &packet, 0, false, TrafficClass::Normal));
        }
        (peer.due, self.next_frame) = ([now; 2], now + call.interval.as_nanos() as u64);
    }

    fn serve(&mut self, now: u64, peer: usize, end: usize) {
        let Peer { ends, due, connections } = &mut self.peers[peer];
        let [own, other] = ends.get_disjoint_mut([end, 1 - end]).expect("a session has two ends");
        own.receive(now);
        own.multiplexer.take_datagrams(|packet, _| {
            let number = u32::from_be_bytes(*packet[NUMBER_AT..].first_chunk().expect("a packet has a number"));
            let (sent_at, delays) = &mut self.packets[number as usize];
            assert!(delays[1 - end].is_infinite(), "packet {number} arrived twice");
            delays[1 - end] = (now - *sent_at) as f64 / 1e6;
        });
        connections.retain_mut(|connection| {
            self.delivered[1 - end] += connection.serve(now, end, &mut own.multiplexer, &mut self.buffer);
            let (Kind::Object { page }, Office::OBJECT_BYTES) = (connection.kind, connection.read[0]) else {
                return true;
            };
            self.pages[page].1.push(now);
            [&mut *own, &mut *other].into_iter().for_each(|host| host.multiplexer.detach(connection.id));
            false
        });
        while own.send(now, &mut self.paths[end], other) {}
        (due[end], due[1 - end]) = (own.due_ns(now), due[1 - end].min(other.due_ns(now)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Call, Link};
    use arctic_transport::kcp::PathId;

    #[test]
    fn a_sender_whose_idle_path_was_noisy_gains_nothing() {
        let (link, call) = (Link::constant("shared", 6.0, 60), Call { burst: 0, ..Call::VOICE });
        let office = Office { call, transfers: [0, 2], peers: 2, ..Office::on(link) };
        let (mut run, start) = (Run::new(&office, 1), 10 * SECOND_NS);
        run.until(MARGIN_NS);
        run.paths[1] = Path::new(office.link.clone().with(|both| both.jitter = Duration::from_millis(25)).down, 1);
        for now in (MARGIN_NS..start).step_by(SECOND_NS as usize / 10) {
            run.until(now);
            run.peers[0].ends[1].multiplexer.ping_path(PathId::BASE);
            run.peers[0].due[1] = now;
        }
        run.until(start);
        run.paths[1] = Path::new(office.link.down, 1);
        run.start_transfers(start);
        let [before, after] = [15, 30].map(|seconds| {
            run.until(start + seconds * SECOND_NS);
            [0, 1].map(|peer| run.peers[peer].connections[0].read[0] as f64)
        });
        let ratio = (after[0] - before[0]) / (after[1] - before[1]);
        assert!((0.7..1.4).contains(&ratio), "{ratio}");
    }

    // The test data of `auto` would take the other peers' shares, and so make UDP look throttled.
    #[test]
    fn both_ends_know_of_a_crowd_in_either_direction() {
        for (transfers, is_crowded) in [([4, 0], true), ([0, 4], true), ([1, 1], false)] {
            let (link, call) = (Link::constant("shared", 6.0, 60), Call { burst: 0, ..Call::VOICE });
            let office = Office { call, transfers, peers: 4, ..Office::on(link) };
            let mut run = Run::new(&office, 1);
            run.until(MARGIN_NS);
            run.start_transfers(MARGIN_NS);
            run.until(10 * SECOND_NS);
            for end in run.peers.iter().flat_map(|peer| &peer.ends) {
                assert_eq!(end.multiplexer.keeps_queue_short(), is_crowded, "{transfers:?}");
            }
        }
    }
}
