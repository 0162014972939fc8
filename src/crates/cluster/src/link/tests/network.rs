//! Two links in virtual time, with a model of the NATs, firewalls and relays between them.

use crate::link::{Action, ChannelId, ChannelPath, Link, Need, PROBE_INTERVAL, SessionState};
use arctic_core::{
    model::{Endpoint, Mono, PeerId},
    wire::channel::Probe,
};
use std::{collections::BTreeMap, time::Duration};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How often TCP retransmits a SYN or a segment in this model.
const RETRANSMIT: Duration = Duration::from_secs(1);
pub(crate) const SOURCE: usize = 0;
pub(crate) const TARGET: usize = 1;

/// What a host's NAT or firewall does with a connection from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inbound {
    Accept,
    Refuse,
    Drop,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    Request,
    Response,
    Probe(Probe),
    Echo(u64),
    Close,
}

#[derive(Debug, Clone)]
enum Event {
    Heartbeat(usize),
    Traffic,
    /// A SYN of an attempt that began at the given time.
    Syn(usize, Mono),
    Connected(usize),
    Failed(usize),
    Arrival(usize, usize, Message),
}

/// A connection between the two hosts, or an attempt to open one.
#[derive(Debug)]
struct Wire {
    dialler: usize,
    path: ChannelPath,
    /// The channel at each host, while that host knows it.
    ends: [Option<ChannelId>; 2],
    /// Whether a NAT or a relay on the way has forgotten the connection.
    is_forgotten: bool,
}

pub(crate) struct Network {
    pub now: Mono,
    pub links: [Link; 2],
    pub round_trip: Duration,
    pub inbound: [Inbound; 2],
    pub relays: Vec<bool>,
    /// Whether the hosts are cut off from everything.
    pub is_cut: bool,
    pub has_traffic: bool,
    pub blocks_tcp: bool,
    blocks_session: bool,
    /// Every action of both links.
    pub log: Vec<(Mono, usize, Action)>,
    wires: Vec<Wire>,
    events: BTreeMap<(Mono, u64), Event>,
    serial: u64,
    waits_for_heartbeat: [bool; 2],
}

pub(crate) fn endpoint(host: usize) -> Endpoint {
    Endpoint::new(&format!("192.0.2.{}", host + 1), 8080).unwrap()
}

pub(crate) fn relay(number: usize) -> PeerId {
    PeerId::from_bytes([number as u8; 16])
}

impl Network {
    pub(crate) fn new(round_trip: Duration, inbound: [Inbound; 2], relays: usize) -> Self {
        let now = Mono::from_ms(0);
        let mut network = Self {
            now,
            links: [Link::new(now), Link::new(now)],
            round_trip,
            inbound,
            relays: vec![true; relays],
            is_cut: false,
            has_traffic: false,
            blocks_tcp: false,
            blocks_session: false,
            log: Vec::new(),
            wires: Vec::new(),
            events: BTreeMap::new(),
            serial: 0,
            waits_for_heartbeat: [false; 2],
        };
        network.after(Duration::ZERO, Event::Traffic);
        for host in [SOURCE, TARGET] {
            network.restart(host, false);
            network.after(Duration::from_secs(3 + 4 * host as u64), Event::Heartbeat(host));
        }
        network
    }

    /// Replaces a host's agent. After a power cut the other host is not told that its connections are gone.
    pub(crate) fn restart(&mut self, host: usize, is_power_cut: bool) {
        for wire in 0..self.wires.len() {
            if self.wires[wire].ends[host].take().is_some() && !is_power_cut {
                self.send(wire, host, Message::Close);
            }
        }
        self.links[host] = Link::new(self.now);
        self.links[host].set_candidates(
            vec![endpoint(1 - host)],
            (0..self.relays.len()).map(relay).collect(),
            self.now,
        );
        self.links[host].set_target(host == SOURCE, self.now);
        self.begin_heartbeat(host);
    }

    /// Makes the network forget the connections that `is_hit` selects, as a NAT does when its address changes.
    pub(crate) fn forget(&mut self, is_hit: impl Fn(&ChannelPath) -> bool) {
        self.wires.iter_mut().filter(|wire| is_hit(&wire.path)).for_each(|wire| wire.is_forgotten = true);
    }

    /// Puts the session between the hosts into a state, and tells both links.
    pub(crate) fn set_session(&mut self, session: SessionState, is_bonded: bool) {
        self.blocks_session = matches!(session, SessionState::Silent(_));
        self.links.iter_mut().for_each(|link| link.set_session(session, is_bonded, self.now));
    }

    fn carries(&self, path: &ChannelPath) -> bool {
        let is_blocked = if *path == ChannelPath::Session { self.blocks_session } else { self.blocks_tcp };
        !self.is_cut
            && !is_blocked
            && (0..self.relays.len()).all(|n| self.relays[n] || *path != ChannelPath::Relay(relay(n)))
    }

    /// Returns whether any new connection between the hosts would succeed.
    pub(crate) fn has_path(&self) -> bool {
        !self.is_cut && (self.inbound.contains(&Inbound::Accept) || self.relays.contains(&true))
    }

    /// Returns whether the channel that a host has chosen really reaches the other host.
    pub(crate) fn works(&self, host: usize) -> bool {
        let chosen = self.links[host].for_requests().map(|(id, _)| id);
        let wire = self.wires.iter().find(|wire| chosen.is_some() && wire.ends[host] == chosen);
        wire.is_some_and(|wire| wire.ends[1 - host].is_some() && !wire.is_forgotten && self.carries(&wire.path))
    }

    /// Runs until `is_done`, for at most `limit`. Returns whether it is done.
    pub(crate) fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        loop {
            [SOURCE, TARGET].into_iter().for_each(|host| self.act(host));
            if is_done(self) || self.now == end {
                return is_done(self);
            }
            let timers = self.links.iter().filter_map(Link::poll_timeout);
            self.now = timers.chain(self.events.keys().next().map(|(at, _)| *at)).fold(end, Mono::min);
            for link in self.links.iter_mut().filter(|link| link.poll_timeout() == Some(self.now)) {
                link.handle_timeout(self.now);
            }
            while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 == self.now) {
                let event = entry.remove();
                self.handle(event);
            }
        }
    }

    pub(crate) fn run(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn after(&mut self, delay: Duration, event: Event) {
        self.serial += 1;
        self.events.insert((self.now + delay, self.serial), event);
    }

    fn begin_heartbeat(&mut self, host: usize) {
        self.links[host].handle_request(Need::Any, self.now);
        self.waits_for_heartbeat[host] = true;
    }

    fn send(&mut self, wire: usize, from: usize, message: Message) {
        self.after(self.round_trip / 2, Event::Arrival(wire, 1 - from, message));
    }

    fn wire_of(&self, host: usize, id: ChannelId) -> Option<usize> {
        self.wires.iter().rposition(|wire| wire.ends[host] == Some(id))
    }

    fn act(&mut self, host: usize) {
        if let Some((id, _)) = self.links[host].for_requests().filter(|_| self.waits_for_heartbeat[host]) {
            self.waits_for_heartbeat[host] = false;
            self.links[host].handle_sent(id, self.now);
            self.send(self.wire_of(host, id).unwrap(), host, Message::Request);
        }
        while let Some(action) = self.links[host].poll_action() {
            self.log.push((self.now, host, action.clone()));
            match action {
                Action::Dial(id, path) => {
                    let ends = [SOURCE, TARGET].map(|end| (end == host).then_some(id));
                    self.wires.push(Wire { dialler: host, path, ends, is_forgotten: false });
                    self.after(Duration::ZERO, Event::Syn(self.wires.len() - 1, self.now));
                }
                Action::Probe(id, probe) => {
                    self.wire_of(host, id).into_iter().for_each(|wire| self.send(wire, host, Message::Probe(probe)));
                }
                Action::Retire(id) | Action::Abort(id) => {
                    let Some(wire) = self.wire_of(host, id) else { continue };
                    self.wires[wire].ends[host] = None;
                    self.send(wire, host, Message::Close);
                }
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Heartbeat(host) => {
                self.begin_heartbeat(host);
                self.after(HEARTBEAT_INTERVAL, event);
            }
            Event::Traffic => {
                if self.has_traffic {
                    self.links[SOURCE].handle_traffic(now);
                }
                self.after(PROBE_INTERVAL, event);
            }
            Event::Syn(wire, began) => {
                let Wire { dialler, path, .. } = &self.wires[wire];
                let inbound = if matches!(path, ChannelPath::Relay(_) | ChannelPath::Session) {
                    Inbound::Accept
                } else {
                    self.inbound[1 - dialler]
                };
                match if self.carries(path) { inbound } else { Inbound::Drop } {
                    Inbound::Accept => self.after(2 * self.round_trip, Event::Connected(wire)),
                    Inbound::Refuse => self.after(self.round_trip, Event::Failed(wire)),
                    Inbound::Drop if now + RETRANSMIT - began < CONNECT_TIMEOUT => self.after(RETRANSMIT, event),
                    Inbound::Drop => self.after(RETRANSMIT, Event::Failed(wire)),
                }
            }
            Event::Connected(wire) => {
                let Wire { dialler, path, ends, is_forgotten } = &mut self.wires[wire];
                let Some(id) = ends[*dialler] else { return };
                let seen = if matches!(path, ChannelPath::Endpoint(_)) { ChannelPath::Reverse } else { path.clone() };
                (ends[1 - *dialler], *is_forgotten) =
                    (Some(self.links[1 - *dialler].handle_accepted(seen, now)), false);
                self.links[*dialler].handle_opened(id, now);
            }
            Event::Failed(wire) => {
                let Wire { dialler, ends, .. } = &mut self.wires[wire];
                ends[*dialler].take().into_iter().for_each(|id| self.links[*dialler].handle_closed(id, now));
            }
            Event::Arrival(wire, ..) if self.wires[wire].is_forgotten || self.wires[wire].ends == [None; 2] => {}
            Event::Arrival(wire, ..) if !self.carries(&self.wires[wire].path) => self.after(RETRANSMIT, event),
            Event::Arrival(wire, host, message) => self.deliver(wire, host, message),
        }
    }

    fn deliver(&mut self, wire: usize, host: usize, message: Message) {
        // A host resets a connection that it does not know.
        let Some(id) = self.wires[wire].ends[host] else { return self.send(wire, host, Message::Close) };
        let (link, now) = (&mut self.links[host], self.now);
        match message {
            Message::Request => {
                link.handle_heard(id, now);
                self.send(wire, host, Message::Response);
            }
            Message::Response => link.handle_heard(id, now),
            Message::Probe(probe) => {
                link.handle_probe(id, probe, now);
                self.send(wire, host, Message::Echo(probe.sent_at));
            }
            Message::Echo(sent_at) => link.handle_echo(id, sent_at, now),
            Message::Close => {
                link.handle_closed(id, now);
                self.wires[wire].ends[host] = None;
            }
        }
    }
}
