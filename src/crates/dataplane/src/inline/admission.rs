//! Drives the [`Gate`], by which the wire decides which flows may pass.

use super::{Running, packets::with_packets_of};
use crate::output::Output;
use arctic_core::{
    model::{Mono, PeerId, lock},
    wire::{
        inline::{Flow, Tag, Verdict},
        ip::{TCP, TcpEnds, UDP},
    },
};
use arctic_transport::{
    inline::{
        gate::{Captured, Effect, Gate, Outlook, Standing, Way},
        probe::{Kind, Subject, disguise, hop_limit_of},
    },
    iptun::{
        TunnelRefusal,
        offload::{FRAME_HEADER_BYTES, Offload},
        packet::Header,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// The most probes that are handled before other work has its turn.
const PROBES_BATCH: usize = 1024;

/// The gate, and what `control` has last decided for it.
#[derive(Default)]
pub(super) struct Admission {
    pub gate: Gate,
    pub remotes: BTreeMap<IpAddr, Remote>,
    /// The remote addresses that have had traffic since `control` last looked.
    pub active: BTreeSet<IpAddr>,
    /// The last flow with each peer that the wire has not been shown to pass.
    pub unproven: BTreeMap<PeerId, (Mono, Flow)>,
    /// When the task of the timers looks next.
    due_at: Option<Mono>,
}

/// An address of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Remote {
    pub peer: PeerId,
    pub standing: Standing,
    /// Whether `control` is testing the address, and so needs no call.
    pub is_awake: bool,
    /// Whether packets from it may arrive through the session.
    pub is_admitted: bool,
    /// Whether its agent is of 0.7.0, and knows no probes.
    pub is_exempt: bool,
    pub is_behind_nat: bool,
    pub round_trip: Duration,
}

impl Admission {
    /// Returns what is known about an address that has traffic, and whether `control` must learn of that at once.
    fn touch(&mut self, address: IpAddr) -> Option<(Remote, bool)> {
        let remote = *self.remotes.get(&address)?;
        Some((remote, self.active.insert(address) && !remote.is_awake))
    }
}

impl Running {
    /// Returns whether a captured frame may enter the session. Any other has been put on the wire, or waits in the gate.
    pub(super) fn admit_leaving(self: &Arc<Self>, out: &mut Output<'_>, frame: &mut [u8]) -> bool {
        let Some(((offload, packet), Ok(header))) = Offload::of(frame).map(|parts| (parts, Header::parse(parts.1)))
        else {
            self.release(frame);
            return false;
        };
        if self.take_capture_probe(packet, &header) {
            return false;
        }

        let subject = Subject::of(packet, &header, true);
        let way = self.choose_way(out, subject, Captured { frame, packet, header: &header });
        match way {
            Way::Wire => self.release(frame),
            Way::Session if matches!(subject, Subject::Own(_, Kind::Answering(_))) => {
                lock(&self.admission).gate.clamp_mss(subject, &mut frame[FRAME_HEADER_BYTES..], &header, offload);
            }
            Way::Session | Way::Undecided => {}
        }
        way == Way::Session
    }

    fn choose_way(self: &Arc<Self>, out: &mut Output<'_>, subject: Subject, captured: Captured<'_>) -> Way {
        let Header { source, dest, .. } = *captured.header;
        let remote = self.touch(dest);
        if self.has_burst(subject) {
            let now = out.now;
            self.with_gate(out, |gate| gate.follow_held(now, subject, captured));
            return Way::Session;
        }

        let packets = lock(&self.packets);
        let Some((remote, (_, offered))) = remote.zip(packets.route_leaving(source, dest)) else { return Way::Wire };
        let is_direct =
            matches!(subject, Subject::Own(flow, _) if packets.is_direct(remote.peer, with_local(flow, offered)));
        drop(packets);

        let standing = match remote.standing {
            Standing::Carried if is_direct => Standing::Unneeded,
            standing => standing,
        };
        if remote.is_exempt {
            if standing != Standing::Carried || subject == Subject::Unfit {
                return Way::Wire;
            }
            lock(&self.admission).gate.follow_exempt(out.now, subject);
            return Way::Session;
        }
        if remote.is_behind_nat && standing == Standing::Carried {
            self.follow_reply(out, subject);
        }
        let adopts = offered == source && !remote.is_behind_nat;
        let (now, outlook) = (out.now, Outlook { standing, adopts, round_trip: remote.round_trip });
        self.with_gate(out, |gate| gate.handle_leaving(now, subject, captured, outlook))
    }

    /// Tells the gate if a leaving datagram answers one that has come by the wire.
    fn follow_reply(self: &Arc<Self>, out: &mut Output<'_>, subject: Subject) {
        let (Subject::Own(flow @ Flow { protocol: UDP, .. }, _), now) = (subject, out.now) else { return };
        let is_unexplained = lock(&self.admission).gate.would_begin(now, flow);
        if is_unexplained && self.wire.has_arrived(flow) {
            self.with_gate(out, |gate| gate.answer_on_wire(now, flow));
        }
    }

    /// Returns whether a packet of the session may go on now. `datagram` is that packet with its tag.
    pub(super) fn admit_arriving(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        datagram: &mut [u8],
        header: &Header,
    ) -> Result<bool, TunnelRefusal> {
        disguise(datagram, header);
        let local = lock(&self.packets).local_address(header.dest)?;
        let subject = match Subject::of(datagram, header, false) {
            Subject::Own(flow, kind) => Subject::Own(with_local(flow, local), kind),
            Subject::Unfit => return Err(TunnelRefusal::Malformed),
            other => other,
        };

        let Some(remote) = self.touch(header.source).filter(|remote| remote.peer == peer && remote.is_admitted) else {
            // A burst needs its last packets, whatever has become of its addresses. None of them opens a connection.
            return if self.is_of_recent_burst(out.now, subject) {
                Ok(true)
            } else {
                Err(TunnelRefusal::ForbiddenSource)
            };
        };
        let (now, hop_limit) = (out.now, hop_limit_of(datagram, header));
        let is_unneeded = |flow| self.is_unneeded(remote.standing, flow);
        let admit = |gate: &mut Gate| {
            let is_admitted = gate.handle_arriving(now, subject, hop_limit, datagram, is_unneeded);
            if is_admitted && matches!(subject, Subject::Own(_, Kind::Opening(_))) {
                gate.clamp_mss(subject, datagram, header, Offload::default());
            }
            is_admitted
        };
        Ok(remote.is_exempt || self.with_gate(out, admit))
    }

    pub(super) fn handle_verdict(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        verdict: Verdict,
        offered: Flow,
    ) {
        let remote = lock(&self.admission).remotes.get(&offered.remote.ip()).copied();
        let local = lock(&self.packets).local_address(offered.local.ip());
        let Some((remote, local)) = remote.filter(|remote| remote.peer == peer).zip(local.ok()) else { return };

        // A process that is still setting up the wire, or is behind with reading, would take the probe for lost.
        if verdict == Verdict::Wanted && (self.status.borrow().faults.is_none() || !self.read_probes(out)) {
            return;
        }
        // Without UDP, the flow's first datagrams are probably lost, so the gate must keep its copies for the wire.
        if matches!(verdict, Verdict::Passed { .. }) && self.measure(peer).is_none() {
            return;
        }

        let now = out.now;
        self.with_gate(out, |gate| gate.handle_verdict(now, with_local(offered, local), verdict, remote.round_trip));
    }

    /// Receives the peers' probes, and runs the gate's timers.
    pub(super) async fn serve_gate(self: &Arc<Self>) -> Infallible {
        let mut has_read_all = true;
        loop {
            let due_at = {
                let admission = &mut *lock(&self.admission);
                admission.due_at = admission.gate.poll_timeout();
                admission.due_at
            };
            let wait = due_at.map(|at| at.saturating_since(self.sessions().now()));
            tokio::select! {
                biased;
                () = tokio::task::yield_now(), if !has_read_all => {}
                () = self.wire.probe_arrived() => {}
                () = self.gate_timer.notified() => continue,
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }

            self.with_output(|out| {
                has_read_all = self.read_probes(out);
                let now = out.now;
                self.with_gate(out, |gate| gate.handle_timeout(now));
            });
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Handles the probes that have arrived, and returns whether those were all.
    fn read_probes(self: &Arc<Self>, out: &mut Output<'_>) -> bool {
        let _turn = lock(&self.probe_reader);
        // NAT would let a second withdrawal through untranslated, so all waiting probes are read before the first one is sent.
        let probes = Vec::from_iter(std::iter::from_fn(|| self.wire.take_probe()).take(PROBES_BATCH));
        let mut withdrawn = BTreeSet::new();
        for probe in &probes {
            self.handle_probe(out, probe, &mut withdrawn);
        }
        probes.len() < PROBES_BATCH
    }

    fn handle_probe(self: &Arc<Self>, out: &mut Output<'_>, probe: &[u8], withdrawn: &mut BTreeSet<Flow>) {
        let Ok(header) = Header::parse(probe) else { return };
        let Some((_, offered)) = lock(&self.packets).route_leaving(header.dest, header.source) else { return };
        let Some(remote) = self.touch(header.source).filter(|remote| remote.is_admitted) else { return };

        let (now, subject) = (out.now, Subject::of(probe, &header, false));
        self.with_gate(out, |gate| {
            // NAT resets a segment that it finds invalid, so a withdrawal after a crash would come too late.
            if let Subject::Own(flow, Kind::Opening(_)) = subject
                && (remote.is_behind_nat || offered != header.dest)
                && withdrawn.insert(flow)
            {
                gate.withdraw_probe(now, flow);
            }
            gate.handle_probe(now, subject, hop_limit_of(probe, &header));
            gate.note_mss(subject, probe, &header);
        });
    }

    fn touch(&self, address: IpAddr) -> Option<Remote> {
        let (remote, is_news) = lock(&self.admission).touch(address)?;
        if is_news {
            self.news.notify_one();
        }
        Some(remote)
    }

    pub(super) fn is_direct(&self, flow: Flow) -> bool {
        let packets = lock(&self.packets);
        let route = packets.route_leaving(flow.local.ip(), flow.remote.ip());
        route.is_some_and(|(peer, offered)| packets.is_direct(peer, with_local(flow, offered)))
    }

    /// Returns whether the kernel would leave a flow on the wire without a pin, although the peer could carry it.
    pub(super) fn is_unneeded(&self, standing: Standing, flow: Flow) -> bool {
        standing == Standing::Unneeded || self.is_direct(flow)
    }

    fn has_burst(&self, subject: Subject) -> bool {
        tcp_ends(subject).is_some_and(|ends| lock(&self.connections.busy).contains_key(&ends))
    }

    fn is_of_recent_burst(&self, now: Mono, subject: Subject) -> bool {
        let known = tcp_ends(subject).and_then(|ends| self.connections.get(ends));
        known.is_some_and(|known| lock(&known.state).needs_packets(now))
    }

    /// Runs `work` on the gate, and then does what that calls for.
    pub(super) fn with_gate<T>(self: &Arc<Self>, out: &mut Output<'_>, work: impl FnOnce(&mut Gate) -> T) -> T {
        let mut admission = lock(&self.admission);
        let result = work(&mut admission.gate);
        let effects = std::mem::take(&mut admission.gate.effects);
        if let Some(at) = admission.gate.poll_timeout().filter(|at| admission.due_at.is_none_or(|due| *at < due)) {
            admission.due_at = Some(at);
            self.gate_timer.notify_one();
        }
        drop(admission);

        effects.into_iter().for_each(|effect| self.apply_effect(out, effect));
        result
    }

    fn apply_effect(self: &Arc<Self>, out: &mut Output<'_>, effect: Effect) {
        let route_of = |flow: Flow| lock(&self.packets).route_leaving(flow.local.ip(), flow.remote.ip());
        match effect {
            Effect::Probe(probe) => self.put_on_wire(&probe),
            Effect::Release(mut frame) => self.release(&mut frame),
            Effect::Carry(mut frame) => {
                let mut deferred = vec![];
                if let Some(leaving) = self.follow_leaving(out, &frame, None, &mut deferred) {
                    self.send_frame(out, &mut frame, leaving);
                }
                self.send_deferred(out, &mut deferred);
            }
            Effect::Routers(address, routers) => self.wire.set_routers(address, routers),
            Effect::Pin(Flow { local, remote, .. }, pin) => self.write_pin(TcpEnds { local, remote }, pin),
            Effect::Tell(flow, verdict) => {
                let Some((peer, offered)) = route_of(flow) else { return };
                self.send_message(peer, &verdict.encode(with_local(flow, offered)));
            }
            Effect::Unproven(flow) => {
                let Some((peer, _)) = route_of(flow) else { return };
                lock(&self.admission).unproven.insert(peer, (out.now, flow));
            }
            Effect::Deliver(flow, mut datagram) => {
                let Some(((peer, _), header)) = route_of(flow).zip(Header::parse(&datagram).ok()) else { return };
                let Some(tag) = Tag::of(&datagram, header.len) else { return };
                if let Subject::Own(_, kind) = Subject::of(&datagram, &header, false) {
                    let subject = Subject::Own(flow, kind);
                    lock(&self.admission).gate.clamp_mss(subject, &mut datagram, &header, Offload::default());
                }
                self.take_admitted(out, peer, (&mut datagram, header, tag), false);
            }
        }
    }

    /// Lets the packets of a captured frame go on by the wire.
    fn release(&self, frame: &mut [u8]) {
        with_packets_of(frame, |buffer, length| {
            let packet = &mut buffer[..length];
            if let Ok(header) = Header::parse(packet) {
                disguise(packet, &header);
            }
            self.put_on_wire(packet);
        });
    }

    fn put_on_wire(&self, packet: &[u8]) {
        if let Err(e) = self.wire.release(packet) {
            tracing::debug!("cannot put a packet of {} bytes on the wire: {e}", packet.len());
        }
    }
}

fn with_local(flow: Flow, address: IpAddr) -> Flow {
    Flow { local: SocketAddr::new(address, flow.local.port()), ..flow }
}

/// Returns the connection of a segment that cannot open one.
fn tcp_ends(subject: Subject) -> Option<TcpEnds> {
    use Kind::{Answering, Segment};
    let Subject::Own(Flow { protocol: TCP, local, remote }, Answering(_) | Segment(_)) = subject else { return None };
    Some(TcpEnds { local, remote })
}
