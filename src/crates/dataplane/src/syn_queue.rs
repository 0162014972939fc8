//! The SYNs that the host has forwarded to the TUN device, on their way to the proxy's listener.
//!
//! Queueing a SYN costs far less than answering it, so a flood does not hold up the datagrams behind it in the device.
//! Clients take turns. A flood from forged addresses would get most of those turns, so the clients that have completed a
//! handshake before get every second one. Their later segments skip the queue, because the socket already exists, and
//! the segments that go straight to it would overtake them.

use arctic_core::model::lock;
use arctic_linux::reinject::Reinjector;
use arctic_transport::recent::Recent;
use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    sync::{Arc, Mutex, Weak},
};
use tokio::sync::Notify;

/// The limit on one client's queue, which is about 2,000 SYNs. A client retransmits a SYN that is dropped.
const CLIENT_BYTES_MAX: usize = 256 << 10;
const GROUP_BYTES_MAX: usize = 4 * CLIENT_BYTES_MAX;
/// The memory that each queued segment, and each client's queue, is assumed to use in addition to the packets.
const SEGMENT_OVERHEAD_BYTES: usize = 64;
const CLIENT_OVERHEAD_BYTES: usize = 256;
const PROVEN_MAX: usize = 8192;

/// A SYN, or a later segment that the forward chains have judged.
pub(crate) struct Segment {
    pub dest: IpAddr,
    pub packet: Box<[u8]>,
}

pub(crate) struct SynQueue {
    state: Mutex<State>,
    arrived: Notify,
}

struct State {
    proven: Recent<IpAddr>,
    /// The queues of clients that have never completed a handshake, followed by the queues of those that have.
    groups: [RoundRobin; 2],
    turn: usize,
    reinjector: Weak<Reinjector>,
}

#[derive(Default)]
struct RoundRobin {
    /// Each client's bytes and segments.
    queues: BTreeMap<IpAddr, (usize, VecDeque<Segment>)>,
    turns: VecDeque<IpAddr>,
    bytes: usize,
}

impl Default for SynQueue {
    fn default() -> Self {
        let state =
            State { proven: Recent::new(PROVEN_MAX), groups: Default::default(), turn: 0, reinjector: Weak::new() };
        Self { state: Mutex::new(state), arrived: Notify::new() }
    }
}

impl SynQueue {
    /// Queues a client's packet, and returns false if there is no room for it.
    pub(crate) fn push(&self, client: IpAddr, dest: IpAddr, packet: &[u8]) -> bool {
        let mut state = lock(&self.state);
        let group = usize::from(state.proven.contains(&client));
        let is_queued = state.groups[group].push(client, dest, packet);
        drop(state);
        self.arrived.notify_one();
        is_queued
    }

    /// Lets [`Self::reinject_at_once`] use these sockets for as long as they are open.
    pub(crate) fn attach(&self, reinjector: &Arc<Reinjector>) {
        lock(&self.state).reinjector = Arc::downgrade(reinjector);
    }

    /// Passes a proven client's later segment to the proxy. Returns false if the segment must be queued instead.
    pub(crate) fn reinject_at_once(&self, client: IpAddr, dest: IpAddr, packet: &[u8]) -> bool {
        let state = lock(&self.state);
        let reinjector = state.reinjector.upgrade().filter(|_| state.proven.contains(&client));
        drop(state);
        reinjector.is_some_and(|reinjector| reinjector.send(packet, dest).is_ok())
    }

    pub(crate) fn pop(&self) -> Option<Segment> {
        let State { groups, turn, .. } = &mut *lock(&self.state);
        *turn ^= 1;
        groups[*turn].pop().or_else(|| groups[*turn ^ 1].pop())
    }

    /// Waits until `pop` may return a segment again.
    pub(crate) async fn arrival(&self) {
        self.arrived.notified().await;
    }

    /// Records that a client has completed a handshake, which shows that its address is not forged.
    pub(crate) fn prove(&self, client: IpAddr) {
        lock(&self.state).proven.insert(client);
    }

    pub(crate) fn is_proven(&self, client: IpAddr) -> bool {
        lock(&self.state).proven.contains(&client)
    }
}

impl RoundRobin {
    fn push(&mut self, client: IpAddr, dest: IpAddr, packet: &[u8]) -> bool {
        let size = packet.len() + SEGMENT_OVERHEAD_BYTES;
        let held = self.queues.get(&client).map_or(0, |(bytes, _)| *bytes);
        // A client never holds more than is still free, so several floods together leave room for a newcomer.
        let free = GROUP_BYTES_MAX.saturating_sub(self.bytes + self.turns.len() * CLIENT_OVERHEAD_BYTES);
        if held + size > CLIENT_BYTES_MAX.min(free) {
            return false;
        }
        if held == 0 {
            self.turns.push_back(client);
        }
        let (bytes, segments) = self.queues.entry(client).or_default();
        segments.push_back(Segment { dest, packet: packet.into() });
        *bytes += size;
        self.bytes += size;
        true
    }

    fn pop(&mut self) -> Option<Segment> {
        let client = self.turns.pop_front()?;
        let (bytes, segments) = self.queues.get_mut(&client)?;
        let segment = segments.pop_front()?;
        let size = segment.packet.len() + SEGMENT_OVERHEAD_BYTES;
        *bytes -= size;
        self.bytes -= size;
        if segments.is_empty() {
            self.queues.remove(&client);
        } else {
            self.turns.push_back(client);
        }
        Some(segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{iter, net::Ipv4Addr};

    fn host(n: u32) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + n).into()
    }

    /// Fills the queue from `addresses` clients, and returns how many of their SYNs then precede one of client 0.
    fn wait_beside_flood(queue: &SynQueue, addresses: u32) -> usize {
        let queued = (0..50_000).filter(|n| queue.push(host(1 + n % addresses), host(1), &[0; 60])).count();
        assert!(queued * (60 + SEGMENT_OVERHEAD_BYTES) <= GROUP_BYTES_MAX);
        assert!(queue.push(host(0), host(0), &[0; 60]));
        let order: Vec<IpAddr> = iter::from_fn(|| queue.pop()).map(|segment| segment.dest).collect();
        assert_eq!(order.len(), queued + 1);
        order.iter().position(|dest| *dest == host(0)).unwrap()
    }

    #[test]
    fn a_new_client_waits_for_one_syn_of_each_flooding_client() {
        let queue = SynQueue::default();
        assert_eq!([1, 5, 100].map(|floods| wait_beside_flood(&queue, floods)), [1, 5, 100]);
    }

    #[test]
    fn a_proven_client_overtakes_a_flood_from_forged_addresses() {
        let queue = SynQueue::default();
        queue.prove(host(0));
        assert!(wait_beside_flood(&queue, 50_000) <= 1);
    }
}
