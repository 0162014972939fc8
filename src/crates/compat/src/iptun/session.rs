//! Everything that the IP tunnel keeps for one peer: WireGuard's state, the path and its MTU, and error correction.

use super::{
    control::{Control, Hello, PROBE_BYTES},
    fragments::Fragments,
    mac2,
    mtu::PathMtu,
    outbox::{Envelope, Outbox},
    paths::{Evidence, Path, Paths},
    repair::{Repair, is_repair_message},
    usage::Counts,
    wireguard::{DATA_OVERHEAD_BYTES, Due, Initiation, Instance, MessageId, Opened, Peer},
};
use crate::liveness::{Liveness, Verdict};
use arctic_core::model::{Mono, PeerId};
use arctic_transport::{iptun::packet::Ecn, noise::StaticKey};
use std::time::Duration;

/// The number of packets that may wait for the handshake with one peer. Further packets are dropped.
const WAITING_MAX: usize = 256;
/// Packets are padded to a multiple of this many bytes (WireGuard whitepaper §5.4.6).
const PADDED_TO: usize = 16;
/// The time beyond a probe timeout within which a peer that understands probes sends one after a handshake.
const HELLO_MARGIN: Duration = Duration::from_millis(1500);
/// The number of acknowledgements that are kept until the caller takes them.
const ACKNOWLEDGED_MAX: usize = 4096;

/// The settings of this end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Local {
    /// Identifies this process. Only tests of earlier releases have `None`, which turns control messages off.
    pub instance: Option<Instance>,
    pub parity: bool,
    pub mtu: u16,
}

/// What all sessions have produced for the caller, besides datagrams.
#[derive(Default)]
pub(super) struct Results {
    pub repaired: Vec<(PeerId, Vec<u8>)>,
    pub reassembled: Vec<(PeerId, Vec<u8>)>,
    pub acknowledged: Vec<(PeerId, u64)>,
    pub parity_bytes: u64,
    /// The earliest time at which a parity timer of any peer expires.
    pub parity_due: Option<Mono>,
}

/// Which messages a peer understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Unknown,
    /// The peer is an earlier release or another implementation of WireGuard.
    Plain,
    /// The peer understands control messages, and this is its process.
    Extended(Instance),
}

/// A handshake initiation that is due.
pub(super) enum Initiate {
    /// The initiation is retransmitted until a handshake completes.
    Regular,
    /// The initiation is sent once, to try this path.
    Candidate(Path),
}

pub(super) struct Session {
    id: PeerId,
    local: Local,
    pub peer: Peer,
    pub paths: Paths,
    pub mtu: PathMtu,
    liveness: Liveness,
    dialect: Dialect,
    /// When a peer that has responded to a handshake, but has sent no control message since, counts as `Plain`.
    hello_due: Option<Mono>,
    /// Whether the last initiation was meant for a `Plain` peer.
    has_initiated_plainly: bool,
    /// Whether nothing has arrived since the last regular initiation.
    awaits_response: bool,
    /// Whether a packet or a requested probe was sent since the last tick.
    has_traffic: bool,
    /// The token of the last probe. A token is its send time in microseconds, raised if necessary to be unique.
    last_token: u64,
    waiting: Vec<Vec<u8>>,
    fragments: Fragments,
    /// The state of forward error correction with the peer, or `None` if the peer has never announced support for it.
    pub repair: Option<Box<Repair>>,
    pub usage: Counts,
}

impl Session {
    pub fn new(id: PeerId, key: StaticKey, local: Local, first_fragment: u32) -> Self {
        Self {
            id,
            local,
            peer: Peer::new(key),
            paths: Paths::default(),
            mtu: PathMtu::new(local.mtu),
            liveness: Liveness::default(),
            dialect: if local.instance.is_some() { Dialect::Unknown } else { Dialect::Plain },
            hello_due: None,
            has_initiated_plainly: false,
            awaits_response: false,
            has_traffic: false,
            last_token: 0,
            waiting: vec![],
            fragments: Fragments::new(first_fragment),
            repair: None,
            usage: Counts::default(),
        }
    }

    pub fn set_local(&mut self, local: Local) {
        self.local = local;
        if local.instance.is_none() {
            self.dialect = Dialect::Plain;
        }
    }

    pub fn answers_probes(&self) -> bool {
        matches!(self.dialect, Dialect::Extended(_))
    }

    /// Returns the size of the largest payload that fits one unfragmented datagram.
    fn payload_max(&self) -> usize {
        usize::from(if self.answers_probes() { self.mtu.whole_max() } else { self.mtu.advertised() })
    }

    /// Encrypts and queues a payload, padded with zeros to `padded` bytes. Does nothing if there are no keys.
    fn seal_in(
        &mut self,
        to: Envelope,
        now: Mono,
        payload: &[u8],
        padded: usize,
        out: &mut Outbox,
    ) -> Option<MessageId> {
        out.push(to, self.payload_max() + DATA_OVERHEAD_BYTES, |bytes| self.peer.seal(now, payload, padded, bytes))
            .inspect(|_| {
                self.usage.bytes.count_sent(to.path.way.remote, payload.len().max(padded) + DATA_OVERHEAD_BYTES)
            })
    }

    /// Sends a message without padding on the current path.
    pub fn seal(&mut self, now: Mono, payload: &[u8], out: &mut Outbox) -> Option<MessageId> {
        self.seal_in(self.paths.current()?.into(), now, payload, 0, out)
    }

    /// Sends a packet, or queues it if there are no keys. Returns whether it was sent.
    pub fn send(&mut self, now: Mono, packet: &[u8], results: &mut Results, out: &mut Outbox) -> bool {
        if !packet.is_empty() {
            self.on_traffic(now);
            self.mtu.on_packet(packet.len());
        }
        let sent = if !self.answers_probes() {
            // Such a peer would not pass a congestion mark on, so it gets no ECN (RFC 6040 §4.1).
            self.send_payload(now, packet, Ecn::NotCapable, results, out)
        } else if packet.len() <= self.payload_max() {
            self.send_payload(now, packet, Ecn::of(packet), results, out)
        } else {
            let halves = self.fragments.split(packet);
            halves.iter().try_for_each(|half| self.send_payload(now, half, Ecn::NotCapable, results, out))
        };
        if sent.is_none() && self.waiting.len() < WAITING_MAX {
            self.waiting.push(packet.to_vec());
        }
        sent.is_some()
    }

    pub fn on_traffic(&mut self, now: Mono) {
        self.has_traffic = true;
        self.liveness.on_sent(now);
    }

    fn send_payload(
        &mut self,
        now: Mono,
        payload: &[u8],
        ecn: Ecn,
        results: &mut Results,
        out: &mut Outbox,
    ) -> Option<()> {
        let envelope = Envelope { ecn, ..self.paths.current()?.into() };
        let padded = payload.len().next_multiple_of(PADDED_TO).min(self.payload_max());
        let id = self.seal_in(envelope, now, payload, padded, out)?;
        if let Some(repair) = self.repair.as_mut().filter(|_| !payload.is_empty()) {
            let parity = repair.sent(now, id, payload);
            results.parity_due = results.parity_due.into_iter().chain(repair.deadline()).min();
            results.parity_bytes += parity.map_or(0, |parity| self.send_parity(now, &parity, out));
        }
        Some(())
    }

    /// Sends a parity message and returns the number of bytes sent. Parity is dropped after a rekey, because its
    /// counters refer to the old keys.
    pub fn send_parity(&mut self, now: Mono, parity: &[u8], out: &mut Outbox) -> u64 {
        let next = self.peer.next_message(now).zip(self.repair.as_mut());
        let leaves = next.is_some_and(|(id, repair)| repair.goes_with(id)) && self.seal(now, parity, out).is_some();
        if leaves { parity.len() as u64 } else { 0 }
    }

    fn send_waiting(&mut self, now: Mono, results: &mut Results, out: &mut Outbox) {
        for packet in std::mem::take(&mut self.waiting) {
            self.send(now, &packet, results, out);
        }
    }

    fn hello(&self) -> Option<Hello> {
        Some(Hello { instance: self.local.instance?, parity: self.local.parity })
    }

    fn next_token(&self, now: Mono) -> u64 {
        (now.since_start().as_micros() as u64).max(self.last_token + 1)
    }

    /// Sends a small probe, and returns its token. Returns `None` if there are no keys.
    pub fn send_probe(&mut self, now: Mono, out: &mut Outbox) -> Option<u64> {
        self.last_token = self.next_token(now);
        let probe = Control::Probe { hello: self.hello()?, token: self.last_token, padded_before: 0 };
        self.seal(now, &probe.encode(), out).map(|_| self.last_token)
    }

    /// Sends a probe whose loss counts towards declaring the path dead.
    fn check_path(&mut self, now: Mono, out: &mut Outbox) {
        self.liveness.on_probe_sent(now);
        self.send_probe(now, out);
    }

    /// Sends the next round of MTU probes, if one is due.
    pub fn probe_mtu(&mut self, now: Mono, out: &mut Outbox) -> Option<()> {
        let (path, hello) = (self.paths.working().filter(|_| self.answers_probes())?, self.hello()?);
        let token = self.next_token(now);
        let sizes = self.mtu.poll_round(now, token, self.liveness.timeout())?;
        self.last_token = token;
        let padded = Control::Probe { hello, token, padded_before: 0 }.encode();
        for &size in &sizes {
            self.seal_in(Envelope { may_fragment: false, ..path.into() }, now, &padded, size.into(), out);
        }
        // An idle path that has died must be found dead, or the round would be repeated for ever.
        self.liveness.on_probe_sent(now);
        self.seal(now, &Control::Probe { hello, token, padded_before: sizes.len() as u16 }.encode(), out).map(drop)
    }

    /// Runs the timers, and returns the initiation that is due.
    pub fn tick(&mut self, now: Mono, out: &mut Outbox) -> Option<Initiate> {
        if std::mem::take(&mut self.has_traffic) {
            self.paths.on_traffic(now);
        }
        self.fragments.expire(now);
        let mut initiates = self.await_hello(now, out);
        match self.answers_probes().then(|| self.liveness.poll(now)).flatten() {
            Some(Verdict::SendProbe) => self.check_path(now, out),
            Some(Verdict::Dead) => {
                initiates |= self.paths.working().is_some();
                self.paths.on_dead(now);
            }
            None => {}
        }
        self.probe_mtu(now, out);
        match self.peer.tick(now) {
            Some(Due::Initiation) => initiates = true,
            Some(Due::Keepalive) => _ = self.seal(now, &[], out),
            None => {}
        }
        if !self.peer.is_initiating() {
            self.waiting = vec![];
        }
        let candidate = self.paths.tick(now);
        match candidate {
            // While the path is dead, any initiation will do.
            Some(path) if !initiates || (self.paths.working().is_none() && self.peer.is_initiating()) => {
                Some(Initiate::Candidate(path))
            }
            _ => initiates.then_some(Initiate::Regular),
        }
    }

    /// Waits for the control message by which a responder shows that it understands them. Returns whether the handshake
    /// must be repeated for an earlier release.
    fn await_hello(&mut self, now: Mono, out: &mut Outbox) -> bool {
        if self.hello_due.take_if(|due| now >= *due).is_some() && self.paths.working().is_some() {
            self.set_plain();
            self.set_repair(false);
            return true;
        }
        if self.hello_due.is_some() && !self.answers_probes() {
            // The responder cannot send until it has received a message, and the first one may have been lost.
            self.seal(now, &[], out);
        }
        false
    }

    fn set_plain(&mut self) {
        self.dialect = Dialect::Plain;
        self.mtu.forget();
    }

    fn set_repair(&mut self, is_supported: bool) {
        match &mut self.repair {
            Some(repair) => repair.peer_supports = is_supported && self.local.parity,
            none if is_supported && self.local.parity => none.insert(Box::default()).peer_supports = true,
            None => {}
        }
    }

    /// Returns the path for a regular initiation. If the previous one got no response, the path counts as dead.
    pub fn path_for_initiation(&mut self, now: Mono) -> Option<Path> {
        if std::mem::replace(&mut self.awaits_response, true) {
            self.paths.on_dead(now);
        }
        self.paths.for_initiation(now)
    }

    pub fn send_initiation(&mut self, path: Path, mut initiation: Vec<u8>, out: &mut Outbox) {
        self.has_initiated_plainly = self.dialect == Dialect::Plain;
        if self.has_initiated_plainly && self.local.parity {
            mac2::announce_repair(&mut initiation);
        }
        self.usage.bytes.count_sent(path.way.remote, initiation.len());
        out.push_alone(path, &initiation);
    }

    /// Returns whether an initiation comes from a second process with the peer's key, such as a cloned machine, while
    /// the first one may still run. The first one is then probed. If the peer has restarted, the path is found dead and
    /// a later initiation is answered.
    pub fn is_from_rival(&mut self, path: Path, initiation: &Initiation) -> bool {
        let is_other = matches!(self.dialect, Dialect::Extended(known) if initiation.instance() != Some(known));
        let is_rival = is_other && self.paths.working().is_some() && !self.paths.is_of_peer(path.way.remote);
        if is_rival {
            self.liveness.suspect();
        }
        is_rival
    }

    /// Sends the response to `initiation`. `is_extended` says whether its sender understands control messages.
    pub fn send_response(
        &mut self,
        path: Path,
        initiation: &[u8],
        is_extended: bool,
        mut response: Vec<u8>,
        out: &mut Outbox,
    ) {
        if is_extended && self.local.instance.is_some() {
            if path.is_bridge() {
                mac2::promise_to_leave_bridge(&mut response);
            }
        } else {
            mac2::announces_repair(initiation).into_iter().for_each(|is_supported| self.set_repair(is_supported));
            // A peer that did not announce error correction gets a standard WireGuard response.
            if self.repair.as_ref().is_some_and(|repair| repair.peer_supports) {
                mac2::announce_repair(&mut response);
            }
        }
        self.usage.bytes.count_received(path.way.remote, initiation.len());
        self.usage.bytes.count_sent(path.way.remote, response.len());
        out.push_alone(path, &response);
    }

    /// Handles a response that has completed a handshake.
    pub fn on_response(&mut self, now: Mono, path: Path, response: &[u8], results: &mut Results, out: &mut Outbox) {
        self.usage.bytes.count_received(path.way.remote, response.len());
        self.on_authentic(now, path, Evidence::Response);
        if !self.has_initiated_plainly {
            self.hello_due.get_or_insert(now + self.liveness.timeout() + HELLO_MARGIN);
        }
        // The peer may use the new keys once it has received any message under them.
        if self.answers_probes() {
            self.check_path(now, out);
        } else {
            mac2::announces_repair(response).into_iter().for_each(|is_supported| self.set_repair(is_supported));
            self.seal(now, &[], out);
        }
        self.send_waiting(now, results, out);
    }

    fn on_authentic(&mut self, now: Mono, path: Path, evidence: Evidence) {
        if self.paths.on_message(now, path, evidence) {
            self.mtu.restart(self.last_token + 1);
        }
        if self.paths.current() == Some(path) {
            self.awaits_response = false;
            self.liveness.on_heard(now);
            if evidence != Evidence::Inbound {
                self.liveness.on_round_trip();
            }
        }
    }

    /// Decrypts a data message. Returns `None` if it is not authentic, and otherwise the IP packet that it holds, if
    /// any.
    pub fn on_data<'a>(
        &mut self,
        now: Mono,
        path: Path,
        id: MessageId,
        datagram: &'a mut [u8],
        results: &mut Results,
        out: &mut Outbox,
    ) -> Option<Option<&'a mut [u8]>> {
        let Opened { payload, confirms, initiator } = self.peer.open(now, id, datagram)?;
        let control = Control::decode(payload).filter(|_| self.local.instance.is_some());
        self.usage.on_message(path, id, control, payload.len());
        match (control, initiator.filter(|_| self.local.instance.is_some())) {
            (Some(Control::Probe { hello, .. } | Control::Ack { hello, .. }), _) => {
                (self.dialect, self.hello_due) = (Dialect::Extended(hello.instance), None);
                self.set_repair(hello.parity);
            }
            (_, Some(instance)) if confirms => (self.dialect, self.hello_due) = (Dialect::Extended(instance), None),
            (_, None) if confirms => self.set_plain(),
            _ => {}
        }
        let evidence = match control {
            _ if confirms => Evidence::Choice,
            Some(Control::Ack { .. }) => Evidence::Answer,
            _ if self.answers_probes() => Evidence::Inbound,
            // Without probes, any message has to count as an answer.
            _ => Evidence::Answer,
        };
        self.on_authentic(now, path, evidence);
        if confirms && self.answers_probes() && !matches!(control, Some(Control::Probe { .. })) {
            self.check_path(now, out);
        }
        self.send_waiting(now, results, out);
        let is_new = self.correct_errors(now, id, payload, control, results, out);
        match control {
            Some(control) if is_new => self.on_control(now, path, control, payload.len(), results, out),
            Some(_) => {}
            // Parity can overtake the probe that announces it.
            None => return Some((is_new && !is_repair_message(payload)).then_some(payload)),
        }
        Some(None)
    }

    /// Passes a message through the error correction. Returns whether something is left to do with it.
    fn correct_errors(
        &mut self,
        now: Mono,
        id: MessageId,
        payload: &[u8],
        control: Option<Control<'_>>,
        results: &mut Results,
        out: &mut Outbox,
    ) -> bool {
        let Some(repair) = &mut self.repair else { return !payload.is_empty() };
        let mut solved = vec![];
        let is_new = repair.arrived(now, id, payload, &mut solved);
        if let Some(Control::Probe { padded_before, .. }) = control {
            repair.excuse(id, padded_before);
        }
        let is_traffic = matches!(control, None | Some(Control::Fragment { .. }));
        if is_new
            && is_traffic
            && let Some(report) = repair.report(now)
        {
            self.seal(now, &report, out);
        }
        for message in solved {
            let packet = match Control::decode(&message) {
                Some(Control::Fragment { id, is_second, bytes }) => self.fragments.join(now, id, is_second, bytes),
                _ => Some(message),
            };
            results.repaired.extend(packet.map(|packet| (self.id, packet)));
        }
        is_new
    }

    /// Handles a control message that has `len` bytes with its padding.
    fn on_control(
        &mut self,
        now: Mono,
        path: Path,
        control: Control<'_>,
        len: usize,
        results: &mut Results,
        out: &mut Outbox,
    ) {
        match control {
            Control::Fragment { id, is_second, bytes } => {
                results
                    .reassembled
                    .extend(self.fragments.join(now, id, is_second, bytes).map(|packet| (self.id, packet)));
                return;
            }
            Control::Probe { token, .. } => {
                let probe_bytes = u16::try_from(len).unwrap_or(u16::MAX);
                if let Some(hello) = self.hello() {
                    self.seal_in(path.into(), now, &Control::Ack { hello, token, probe_bytes }.encode(), 0, out);
                }
            }
            Control::Ack { token, .. } if token > self.last_token => {}
            Control::Ack { token, probe_bytes, .. } if usize::from(probe_bytes) > PROBE_BYTES => {
                self.mtu.on_padded_ack(now, token, probe_bytes);
            }
            Control::Ack { token, .. } => {
                self.liveness.on_rtt_sample(now.since_start().saturating_sub(Duration::from_micros(token)));
                self.mtu.on_small_ack(now, token);
                if results.acknowledged.len() < ACKNOWLEDGED_MAX {
                    results.acknowledged.push((self.id, token));
                }
            }
        }
        self.probe_mtu(now, out);
    }
}
