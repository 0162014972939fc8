//! Carries IP packets as frames that are never retransmitted, and that are delivered at most once (RFC 9221).

mod inbox;

use super::{Multiplexer, PathId, space::Space};
use crate::{
    iptun::INNER_MTU,
    kcp::{
        BASE_MTU_BYTES,
        frame::{DATAGRAM_OVERHEAD_BYTES, FRAGMENT_OVERHEAD_BYTES, Fragment, Frame},
    },
};
use arctic_core::model::Mono;
use inbox::Inbox;
use std::collections::VecDeque;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    #[error("the service avoids metered uplinks, and no other uplink reaches the peer")]
    Metered,
    #[error("too many packets are waiting to be sent to the peer")]
    QueueFull,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatagramMtu {
    /// The size of the largest IP packet that is not split.
    pub inner: u16,
    /// The largest UDP payload that is known to arrive.
    pub udp_payload: u16,
    /// Whether the search has ended, so that senders may be told the size.
    pub is_settled: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatagramCounts {
    /// The bytes of parity that were sent to protect datagrams.
    pub parity_bytes: u64,
    /// The datagrams that were dropped from a queue. Those that were refused with an error do not count.
    pub dropped: u64,
}

#[derive(Default)]
pub(super) struct Datagrams {
    /// Encoded frames, each with whether it avoids metered paths.
    queue: VecDeque<(Vec<u8>, bool)>,
    next_split: u32,
    inbox: Inbox,
    counts: DatagramCounts,
}

impl Multiplexer {
    /// Queues an IP packet. Packets with the same `flow` stay in order.
    pub fn send_datagram(
        &mut self,
        now: Mono,
        packet: &[u8],
        _flow: u64,
        avoids_metered: bool,
    ) -> Result<(), DatagramError> {
        if self.datagram_path(avoids_metered).is_none() && self.datagram_path(false).is_some() {
            return Err(DatagramError::Metered);
        }
        let Datagrams { queue, next_split, .. } = &mut self.datagrams;
        if queue.len() >= 1024 {
            return Err(DatagramError::QueueFull);
        }
        self.last_data = Some(now);
        *next_split = next_split.wrapping_add(1);
        let parts = packet.chunks(1186 - FRAGMENT_OVERHEAD_BYTES);
        let count = parts.len() as u8;
        for (index, data) in (0..).zip(parts) {
            let (mut out, fragment) = (vec![], Fragment { id: *next_split, index, count, data });
            if count == 1 { Frame::Datagram(data) } else { Frame::Fragment(fragment) }.encode(&mut out);
            queue.push_back((out, avoids_metered));
        }
        Ok(())
    }

    /// Passes each received IP packet to `each`, with whether parity has repaired it.
    pub fn take_datagrams(&mut self, each: impl FnMut(&mut [u8], bool)) {
        self.datagrams.inbox.take(each);
    }

    pub fn datagram_mtu(&self) -> DatagramMtu {
        let udp_payload = self.datagram_path(false).map_or(BASE_MTU_BYTES as u16, |s| s.mtu.confirmed() as u16 - 28);
        let inner = INNER_MTU.min(udp_payload - 24 - DATAGRAM_OVERHEAD_BYTES as u16);
        DatagramMtu { inner, udp_payload, is_settled: inner == INNER_MTU }
    }

    /// Tests the MTU again, because the host has refused a datagram as too large.
    pub fn recheck_mtu(&mut self, _now: Mono) {
        self.spaces.all.iter_mut().for_each(|space| space.mtu.on_timeout(u32::MAX));
    }

    pub fn take_datagram_counts(&mut self) -> DatagramCounts {
        std::mem::take(&mut self.datagrams.counts)
    }

    fn datagram_path(&self, avoids_metered: bool) -> Option<&Space> {
        let usable = self.spaces.all.iter().filter(|s| s.takes_data() && !(avoids_metered && s.duty.is_metered));
        usable.min_by_key(|space| (!space.duty.takes_datagrams, space.duty.rank, space.congestion.rtt.min()))
    }

    pub(super) fn has_datagrams(&self, space: &Space) -> bool {
        self.datagrams
            .queue
            .front()
            .and_then(|(_, avoids)| self.datagram_path(*avoids))
            .is_some_and(|s| s.id == space.id)
    }

    pub(super) fn put_datagrams(&mut self, path: PathId, out: &mut Vec<u8>) -> bool {
        let (before, room) = (out.len(), self.spaces[path].mtu.source_max());
        while self.has_datagrams(&self.spaces[path])
            && let Some((frame, _)) = self.datagrams.queue.pop_front_if(|(frame, _)| out.len() + frame.len() <= room)
        {
            out.extend(frame);
        }
        out.len() > before
    }

    pub(super) fn receive_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        number: u64,
        frames: &[Frame<'_>],
        is_rebuilt: bool,
    ) {
        let mut frames =
            frames.iter().filter(|frame| matches!(frame, Frame::Datagram(_) | Frame::Fragment(_))).peekable();
        if frames.peek().is_none() || !self.spaces[path].delivered.is_fresh(number) {
            return;
        }
        self.spaces[path].delivered.mark(number);
        self.last_data = Some(now);
        let Datagrams { inbox, counts, .. } = &mut self.datagrams;
        for frame in frames {
            match *frame {
                Frame::Datagram(datagram) if !inbox.is_full() => inbox.push(datagram, is_rebuilt),
                Frame::Fragment(fragment) if !inbox.is_full() => inbox.push_fragment(now, fragment, is_rebuilt),
                _ => counts.dropped += 1,
            }
        }
    }
}
