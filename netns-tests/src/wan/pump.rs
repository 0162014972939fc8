//! The WAN emulator's I/O. One thread moves packets between two TUN devices, as the two [`Path`]s decide.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use arctic_links::trace::Trace;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::path::{Conditions, Counters, Path, Verdict};

/// The most packets that the WAN emulator reads from or writes to a TUN device before it serves the other direction.
const BATCH: usize = 64;
/// The most packets that the WAN emulator can delay at once in one direction. That is enough for a delay of 600 ms at
/// 1.3 Gbit/s with full-size packets. A packet buffer takes physical memory only after its first use.
const MAX_IN_FLIGHT: usize = 65_536;
/// The size of the buffer for one packet, and for one batch of a device with offloads.
const SLOT_BYTES: usize = 1536;
const BATCH_SLOT_BYTES: usize = 65 << 10;
/// The most batches that the emulator can delay at once in one direction.
const BATCHES_MAX: usize = 8192;
const NS_PER_S: u64 = 1_000_000_000;

/// The state that the `Wan` handle shares with the emulator thread.
#[derive(Default)]
pub(super) struct Shared {
    pub conditions: [Conditions; 2],
    pub conditions_changed: bool,
    /// A change of the traces of both directions that the emulator thread has yet to apply.
    pub new_traces: Option<[Option<Arc<Trace>>; 2]>,
    /// The emulator thread closes these channels when it has applied the changes.
    pub waiting: Vec<mpsc::Sender<()>>,
    pub is_held: bool,
    pub stop: bool,
    pub counters: [Counters; 2],
}

pub(super) struct Pump {
    devices: [File; 2],
    lanes: [Lane; 2],
    shared: Arc<Mutex<Shared>>,
    wake: Arc<OwnedFd>,
    start: Instant,
    is_held: bool,
}

impl Pump {
    pub(crate) fn new(
        devices: [File; 2],
        has_offloads: bool,
        seed: u64,
        shared: Arc<Mutex<Shared>>,
        wake: Arc<OwnedFd>,
    ) -> Pump {
        let (count, size) = if has_offloads { (BATCHES_MAX, BATCH_SLOT_BYTES) } else { (MAX_IN_FLIGHT, SLOT_BYTES) };
        let lanes =
            [seed, !seed].map(|seed| Lane::new(Path::new(Conditions::default(), seed), Slots::new(count, size)));
        Pump { devices, lanes, shared, wake, start: Instant::now(), is_held: false }
    }

    /// Moves packets between the WAN emulator's two TUN devices until the `Wan` handle is dropped.
    pub(crate) fn run(mut self) -> io::Result<()> {
        loop {
            let readable = self.sleep()?;
            let now_ns = self.now_ns();
            // Read the conditions after sleeping, so that a change made before a packet was sent applies to that
            // packet.
            if !self.read_shared(now_ns) {
                return Ok(());
            }
            let ([a, b], [ab, ba]) = (&self.devices, &mut self.lanes);
            for (lane, from, to, readable) in [(ab, a, b, readable[0]), (ba, b, a, readable[1])] {
                if !self.is_held {
                    lane.deliver(to, now_ns);
                }
                if readable {
                    lane.collect(from, now_ns)?;
                }
            }
            self.shared.lock().expect("the mutex is not poisoned").counters =
                [self.lanes[0].path.counters(), self.lanes[1].path.counters()];
        }
    }

    fn now_ns(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Sleeps until a packet is due, a device is readable, or the `Wan` handle wakes the thread. Returns which devices
    /// are readable.
    fn sleep(&self) -> io::Result<[bool; 2]> {
        let due_ns = self.lanes.iter().filter_map(Lane::due_ns).min().filter(|_| !self.is_held);
        let timeout = due_ns.map(|due_ns| timespec(due_ns.saturating_sub(self.now_ns())));
        let [a, b] = &self.devices;
        let mut ready =
            [PollFd::new(a, PollFlags::IN), PollFd::new(b, PollFlags::IN), PollFd::new(&*self.wake, PollFlags::IN)];
        match poll(&mut ready, timeout.as_ref()) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok([false; 2]),
            Err(error) => return Err(error.into()),
        }
        if !ready[2].revents().is_empty() {
            rustix::io::read(&*self.wake, &mut [0; 8])?;
        }
        Ok([!ready[0].revents().is_empty(), !ready[1].revents().is_empty()])
    }

    /// Applies the link conditions that the `Wan` handle has changed, if any. Returns false if the emulator thread
    /// should stop.
    fn read_shared(&mut self, now_ns: u64) -> bool {
        let mut shared = self.shared.lock().expect("the mutex is not poisoned");
        if std::mem::take(&mut shared.conditions_changed) {
            for (lane, conditions) in self.lanes.iter_mut().zip(shared.conditions) {
                lane.path.set(now_ns, conditions);
            }
        }
        for (lane, trace) in self.lanes.iter_mut().zip(shared.new_traces.take().into_iter().flatten()) {
            lane.path.set_trace(now_ns, trace);
        }
        self.is_held = shared.is_held;
        shared.waiting.clear();
        !shared.stop
    }
}

/// One direction of the emulated WAN link, with its model of delay, loss and rate, and its packets in flight.
struct Lane {
    path: Path,
    in_flight: BinaryHeap<Reverse<InFlight>>,
    slots: Slots,
    sequence: u64,
}

/// A packet in flight. Packets are ordered by delivery time, and then by arrival.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InFlight {
    at_ns: u64,
    sequence: u64,
    slot: usize,
    len: usize,
}

impl Lane {
    fn new(path: Path, slots: Slots) -> Lane {
        let in_flight = BinaryHeap::with_capacity(MAX_IN_FLIGHT);
        Lane { path, in_flight, slots, sequence: 0 }
    }

    fn due_ns(&self) -> Option<u64> {
        self.in_flight.peek().map(|Reverse(packet)| packet.at_ns)
    }

    fn deliver(&mut self, mut to: &File, now_ns: u64) {
        for _ in 0..BATCH {
            if self.due_ns().is_none_or(|due_ns| due_ns > now_ns) {
                return;
            }
            let Some(Reverse(packet)) = self.in_flight.pop() else { return };
            let written = to.write(&self.slots.bytes(packet.slot)[..packet.len]);
            self.slots.give_back(packet.slot);
            let counters = self.path.counters_mut();
            match written {
                Ok(_) => {
                    counters.delivered += 1;
                    counters.delivered_bytes += packet.len as u64;
                }
                Err(_) => counters.dropped_emulator += 1, // the device is down or out of memory
            }
        }
    }

    fn collect(&mut self, mut from: &File, now_ns: u64) -> io::Result<()> {
        for _ in 0..BATCH {
            let slot = self.slots.take();
            let len = match from.read(self.slots.bytes(slot)) {
                Ok(len) => len,
                Err(error) => {
                    self.slots.give_back(slot);
                    return match error.kind() {
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => Ok(()),
                        _ => Err(error),
                    };
                }
            };
            match self.path.offer(now_ns, len) {
                Verdict::Drop(_) => self.slots.give_back(slot),
                Verdict::Deliver { .. } if self.slots.is_exhausted() => {
                    self.path.counters_mut().dropped_emulator += 1;
                    self.slots.give_back(slot);
                }
                Verdict::Deliver { at_ns } => {
                    self.send(at_ns, slot, len);
                    if let Some(at_ns) = self.path.again(at_ns)
                        && let Some(copy) = self.slots.copy(slot, len)
                    {
                        self.path.counters_mut().copied += 1;
                        self.send(at_ns, copy, len);
                    }
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, at_ns: u64, slot: usize, len: usize) {
        self.sequence += 1;
        self.in_flight.push(Reverse(InFlight { at_ns, sequence: self.sequence, slot, len }));
    }
}

/// A pool of packet buffers, called slots. Slots with low indexes are used first, so that few memory pages are touched.
/// One slot always stays free for the packet being read.
struct Slots {
    memory: Vec<u8>,
    free: Vec<usize>,
    size: usize,
}

impl Slots {
    fn new(count: usize, size: usize) -> Slots {
        Slots { memory: vec![0; (count + 1) * size], free: (0..=count).rev().collect(), size }
    }

    fn take(&mut self) -> usize {
        self.free.pop().expect("one slot is always left free")
    }

    /// Copies a packet into a free buffer (slot) of the WAN emulator's pool. Returns `None` if that would use the last
    /// free slot.
    fn copy(&mut self, slot: usize, len: usize) -> Option<usize> {
        let copy = (self.free.len() > 1).then(|| self.take())?;
        self.memory.copy_within(slot * self.size..slot * self.size + len, copy * self.size);
        Some(copy)
    }

    fn is_exhausted(&self) -> bool {
        self.free.is_empty()
    }

    fn give_back(&mut self, slot: usize) {
        self.free.push(slot);
    }

    fn bytes(&mut self, slot: usize) -> &mut [u8] {
        &mut self.memory[slot * self.size..][..self.size]
    }
}

fn timespec(ns: u64) -> Timespec {
    Timespec { tv_sec: (ns / NS_PER_S) as i64, tv_nsec: (ns % NS_PER_S) as i64 }
}
