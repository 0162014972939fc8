//! The kernel's side of an inline server, which outlives the agent: a lease, a queue of captured packets, and an uplink.

use super::lan::frame;
use arctic_core::{
    model::{Finding, Mono, lock},
    wire::{
        inline::{CAPTURE_PROBE, Flow, PROBE_ID, Pin, lease_password},
        ip::TcpEnds,
    },
};
use arctic_host::{
    env::BoxFuture,
    inline::{LEASE, Wire, WirePlan},
    kernel::inline::USED_FOR,
};
use arctic_transport::{
    inline::{early_acks::model::Sent, segment::Segment},
    iptun::{
        offload::Offload,
        packet::{Header, Role},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::{pending, poll_fn},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

#[derive(Default)]
pub(crate) struct WireState {
    /// The frames that the agent has made arrive on the uplink.
    pub arrived: Vec<Vec<u8>>,
    pub now: Mono,
    plan: WirePlan,
    lease_ends_at: Mono,
    /// The packets other than probes that the agent has put on the wire.
    pub released: Vec<Vec<u8>>,
    probes: Vec<Vec<u8>>,
    probe_reader: Option<Waker>,
    /// When programs last sent to each address.
    used: BTreeMap<IpAddr, Mono>,
    /// The connections whose pin lasts until a time, and those that have [`Pin::Held`].
    busy: BTreeMap<TcpEnds, Mono>,
    held: BTreeSet<TcpEnds>,
    captured: VecDeque<Vec<u8>>,
    reader: Option<Waker>,
    /// The number of the process that has opened the wire last.
    owner: u64,
}

/// What the kernel does with a TCP segment that leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentFate {
    Captured,
    Dropped,
    OnWire,
}

/// Returns the TCP segment in a frame that arrives, with its connection.
pub fn arriving_segment(frame: &[u8]) -> Option<(TcpEnds, Sent)> {
    let (offload, packet) = Offload::of(frame)?;
    let header = Header::parse(packet).ok()?;
    let Ok(Some(Role::Data { from, to })) = header.role(packet) else { return None };
    let ends = TcpEnds { local: (header.dest, to).into(), remote: (header.source, from).into() };
    Some((ends, Sent::of(&Segment::parse(packet, &header, offload)?)))
}

impl WireState {
    pub(crate) fn send_segment(&mut self, ends: TcpEnds, sent: &Sent) -> SegmentFate {
        let frame = [sent.head.write(ends.local, ends.remote, sent.data.len()), sent.data.clone()].concat();
        if self.is_busy(ends) {
            self.capture(frame);
            return SegmentFate::Captured;
        }
        match self.held.contains(&ends) {
            true => SegmentFate::Dropped,
            false if self.send(ends.local.ip(), ends.remote.ip(), frame) => SegmentFate::Captured,
            false => SegmentFate::OnWire,
        }
    }

    /// Returns whether a segment that arrives by the wire reaches its end.
    pub(crate) fn admits(&self, ends: TcpEnds) -> bool {
        self.is_busy(ends) || !self.held.contains(&ends)
    }

    fn is_busy(&self, ends: TcpEnds) -> bool {
        self.busy.get(&ends).is_some_and(|end| self.now < *end)
    }

    /// Sets a pin if the frame is meant for that, and returns whether it is.
    fn set_pin(&mut self, frame: &[u8]) -> bool {
        let Some((ends, Sent { head, .. })) = arriving_segment(frame) else { return false };
        let password = [head.seq.0.to_be_bytes(), head.ack.0.to_be_bytes()].concat();
        if password == lease_password(self.plan.secret) {
            self.lease_ends_at = self.now + LEASE;
            return true;
        }
        let Some(pin) = Pin::ALL.into_iter().find(|pin| pin.password(self.plan.secret)[..] == password) else {
            return false;
        };

        // Without the other pins, the agent puts the same packets on the wire itself.
        if matches!(pin, Pin::Wire | Pin::Kept | Pin::Released | Pin::Begun) {
            return true;
        }
        self.busy.insert(ends, if pin == Pin::Free { self.now } else { self.now + LEASE });
        self.held.remove(&ends);
        self.held.extend((pin == Pin::Held).then_some(ends));
        true
    }

    /// Returns whether a program's frame is captured. If not, it takes plain routing.
    pub(crate) fn send(&mut self, from: IpAddr, to: IpAddr, frame: Vec<u8>) -> bool {
        self.used.insert(to, self.now);
        let is_captured = self.plan.taken.contains(&(from, to)) && self.is_leased();
        if is_captured {
            self.capture(frame);
        }
        is_captured
    }

    /// Returns whether one of the agent's own datagrams is captured.
    pub(crate) fn send_own(&mut self, from: SocketAddr, to: SocketAddr, datagram: &[u8]) -> bool {
        let is_captured = datagram == CAPTURE_PROBE && self.plan.remote.contains(&to.ip());
        if is_captured {
            self.capture(frame(from, to, datagram));
        }
        is_captured
    }

    fn is_leased(&self) -> bool {
        self.now < self.lease_ends_at
    }

    pub(crate) fn receive_probe(&mut self, probe: Vec<u8>) {
        self.probes.push(probe);
        self.probe_reader.take().into_iter().for_each(Waker::wake);
    }

    /// Returns the probes that the agent has put on the wire since the last call, with their destinations.
    pub(crate) fn take_sent_probes(&mut self) -> Vec<(IpAddr, Vec<u8>)> {
        let probes = self.released.extract_if(.., |packet| packet[4..6] == PROBE_ID.to_be_bytes());
        probes.filter_map(|probe| Some((Header::parse(&probe).ok()?.dest, probe))).collect()
    }

    fn capture(&mut self, frame: Vec<u8>) {
        self.captured.push_back(frame);
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

/// One process's handle to the wire.
pub(super) struct FakeWire {
    state: Arc<Mutex<WireState>>,
    process: u64,
}

impl FakeWire {
    pub(crate) fn open(state: Arc<Mutex<WireState>>) -> Self {
        let mut opened = lock(&state);
        opened.owner += 1;
        let process = opened.owner;
        drop(opened);
        Self { state, process }
    }
}

impl Wire for FakeWire {
    fn apply(&self, plan: &WirePlan) -> Vec<Finding> {
        let mut state = lock(&self.state);
        if state.plan != *plan {
            state.plan.clone_from(plan);
            state.lease_ends_at = state.now + LEASE;
        }
        vec![]
    }

    fn damaged(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }

    fn inherited(&self) -> BTreeSet<IpAddr> {
        let state = lock(&self.state);
        state.plan.taken.iter().map(|(_, remote)| *remote).filter(|_| state.is_leased()).collect()
    }

    fn inherited_flows(&self) -> Option<BTreeSet<Flow>> {
        None
    }

    fn used(&self) -> BTreeSet<IpAddr> {
        let state = lock(&self.state);
        state.used.iter().filter(|(_, at)| state.now < **at + USED_FOR).map(|(address, _)| *address).collect()
    }

    fn release(&self, packet: &[u8]) -> io::Result<()> {
        lock(&self.state).released.push(packet.to_vec());
        Ok(())
    }

    fn take_probe(&self) -> Option<Vec<u8>> {
        let probes = &mut lock(&self.state).probes;
        (!probes.is_empty()).then(|| probes.remove(0))
    }

    fn probe_arrived(&self) -> BoxFuture<'_, ()> {
        Box::pin(poll_fn(|cx| {
            let mut state = lock(&self.state);
            state.probe_reader = Some(cx.waker().clone());
            if state.probes.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        }))
    }

    fn set_routers(&self, _: IpAddr, _: u8) {}

    fn held(&self) -> BTreeSet<TcpEnds> {
        lock(&self.state).held.clone()
    }

    fn is_held(&self, ends: TcpEnds) -> bool {
        lock(&self.state).held.contains(&ends)
    }

    /// No simulated machine shares a server's address.
    fn has_arrived(&self, _: Flow) -> bool {
        false
    }

    fn leads_to(&self, _: IpAddr) -> bool {
        true
    }

    fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<usize> {
        let mut state = lock(&self.state);
        let Some(captured) = state.captured.pop_front() else {
            state.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        frame[..captured.len()].copy_from_slice(&captured);
        Poll::Ready(captured.len())
    }

    fn write(&self, frame: &[u8], rest: &[u8]) -> io::Result<()> {
        let frame = [frame, rest].concat();
        let mut state = lock(&self.state);
        if !state.set_pin(&frame) {
            state.arrived.push(frame);
        }
        Ok(())
    }

    fn joins_datagrams(&self) -> bool {
        false
    }

    fn park(&self) {}

    fn has_successor(&self) -> bool {
        lock(&self.state).owner != self.process
    }

    fn remove(&self) {
        let mut state = lock(&self.state);
        state.plan = WirePlan::default();
        state.lease_ends_at = state.now;
        state.busy.clear();
        state.held.clear();
        state.captured.clear();
    }
}
