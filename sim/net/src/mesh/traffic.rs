//! What one process sends to the other site: datagrams, a long stream, and calls that each open a stream. The other site
//! echoes the streams.

use crate::world::{self, Application, ns};
use arctic_core::model::Mono;
use arctic_transport::{
    multiplexer::{Progress, StreamEvent},
    packet::frame::{End, StreamId},
    session::{Event, Handle, Peer},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

const TICK: Duration = Duration::from_millis(20);
const TICKS_PER_MESSAGE: u64 = 5;
const TICKS_PER_CALL: u64 = 25;
const DATAGRAM_BYTES: usize = 160;

/// A stream that this end has opened, with the bytes that have not been echoed yet. Each message is its own time.
#[derive(Default)]
struct Opened {
    is_call: bool,
    unechoed: VecDeque<u8>,
    echoed_up_to: Mono,
    written: VecDeque<Mono>,
}

#[derive(Default)]
pub(crate) struct Traffic {
    opened: BTreeMap<(Handle, StreamId), Opened>,
    ticks: u64,
    tick_at: Mono,
    seen: BTreeSet<u64>,
    /// When each datagram of the other site arrived.
    pub arrivals: Vec<Mono>,
    /// When the newest datagram that has arrived was sent, and the newest call that has been answered.
    datagram: Mono,
    call: Mono,
    /// The number of long streams that were reset.
    pub resets: u32,
    /// The number of large datagrams to send at each tick, besides the small one.
    pub load: usize,
}

#[derive(Default)]
pub(crate) struct Sites {
    pub is_idle: bool,
    /// The traffic of each site's processes, by their numbers.
    pub traffic: [BTreeMap<usize, Traffic>; 2],
}

impl Sites {
    fn at(&mut self, end: world::End) -> Option<&mut Traffic> {
        self.traffic.get_mut(end.host).filter(|_| end.other < 2)?.get_mut(&end.process)
    }
}

impl Application for Sites {
    fn serve(&mut self, now: Mono, end: world::End, peer: &mut Peer) {
        let drains = self.traffic.get(end.host).is_some_and(|all| all.keys().any(|newer| *newer > end.process));
        let (is_idle, Some(traffic)) = (self.is_idle, self.at(end)) else { return };
        peer.take_datagrams(|packet, _| traffic.on_datagram(now, packet));
        if !is_idle && traffic.tick_at <= now {
            traffic.tick(now, peer, drains);
        }
    }

    fn on_event(&mut self, now: Mono, end: world::End, peer: &mut Peer, event: &Event) {
        if let (Some(traffic), Event::Stream(handle, StreamEvent::Readable(id))) = (self.at(end), event) {
            traffic.on_readable(now, peer, *handle, *id);
        }
    }

    fn due_ns(&self, host: usize, other: usize) -> Option<u64> {
        self.traffic.get(host).filter(|_| other < 2 && !self.is_idle)?.values().map(|own| ns(own.tick_at)).min()
    }
}

impl Traffic {
    /// A process that drains only goes on with its streams.
    fn tick(&mut self, now: Mono, peer: &mut Peer, drains: bool) {
        let stamp = (now.since_start().as_millis() as u64).to_be_bytes();
        if !drains {
            let _ = peer.send_datagram(now, &[stamp; DATAGRAM_BYTES / 8].concat(), 1, false);
            (0..self.load).for_each(|_| _ = peer.send_datagram(now, &[0; 1000], 2, false));
        }
        (self.ticks, self.tick_at) = (self.ticks + 1, now + TICK);
        if !self.ticks.is_multiple_of(TICKS_PER_MESSAGE) {
            return;
        }
        let is_call = self.opened.values().any(|stream| !stream.is_call);
        if !drains
            && (!is_call || self.ticks.is_multiple_of(TICKS_PER_CALL))
            && let Some(handle) = peer.current()
            && let Some(id) = peer.multiplexer(handle).and_then(|streams| streams.open(now))
        {
            self.opened.insert((handle, id), Opened { is_call, ..Opened::default() });
        }
        for ((handle, id), stream) in self.opened.iter_mut().filter(|(_, s)| !s.is_call || s.written.is_empty()) {
            if peer.multiplexer(*handle).is_some_and(|streams| streams.write(*id, &stamp) == Progress::Moved(8)) {
                stream.unechoed.extend(stamp);
                stream.written.push_back(now);
            }
        }
    }

    fn on_datagram(&mut self, now: Mono, packet: &[u8]) {
        if let Some(stamp) = packet.first_chunk().filter(|_| packet.len() == DATAGRAM_BYTES) {
            assert!(packet.chunks(8).all(|chunk| chunk == stamp), "a datagram has changed on its way");
            assert!(self.seen.insert(u64::from_be_bytes(*stamp)), "a datagram has arrived twice");
            self.datagram = self.datagram.max(Mono::from_ms(u64::from_be_bytes(*stamp)));
            self.arrivals.push(now);
        }
    }

    fn on_readable(&mut self, now: Mono, peer: &mut Peer, handle: Handle, id: StreamId) {
        let Some(multiplexer) = peer.multiplexer(handle) else { return };
        let mut bytes = vec![];
        let last = std::iter::repeat_with(|| multiplexer.read(now, id, 1 << 16, &mut bytes))
            .find(|p| !matches!(p, Progress::Moved(_)));
        let mut is_over = last != Some(Progress::Blocked);
        if let Some(stream) = self.opened.get_mut(&(handle, id)) {
            assert!(stream.unechoed.drain(..bytes.len()).eq(bytes), "a stream has changed on its way");
            let echoed = stream.written.len() - stream.unechoed.len().div_ceil(8);
            stream.echoed_up_to = stream.written.drain(..echoed).next_back().unwrap_or(stream.echoed_up_to);
            if stream.is_call && echoed > 0 {
                (self.call, is_over) = (self.call.max(stream.echoed_up_to), true);
            }
            self.resets += u32::from(is_over && !stream.is_call);
        } else if !bytes.is_empty() {
            multiplexer.write(id, &bytes);
        }
        if is_over {
            multiplexer.streams.end(id, End::Finished);
            multiplexer.streams.detach(id);
            self.opened.remove(&(handle, id));
        }
    }

    /// Names a kind of traffic of which nothing has arrived that was sent after a time.
    pub(crate) fn stalled_since(&self, since: Mono, drains: bool) -> Option<&'static str> {
        let stream = self.opened.values().any(|stream| !stream.is_call && stream.echoed_up_to < since);
        let kinds = [
            (!drains && self.datagram < since, "datagrams"),
            (!drains && self.call < since, "calls"),
            (stream, "streams"),
        ];
        kinds.into_iter().find_map(|(is_stalled, kind)| is_stalled.then_some(kind))
    }
}
