//! Which packets pass, in both directions, and under which addresses (dataplane.md §3).
//!
//! ```text
//! source peer   device ──select route──> peer          a packet of a client, as it is
//! exit          peer ──route covers it──> device       its client under an alias; the kernel masquerades the alias
//! exit          device ──alias, its flow──> peer       the reply, to the client's own address
//! source peer   peer ──reply of its flow──> device     as it is
//! ```
//!
//! The service of a packet from the device is found again by the order that marked it (`Forwarding::select`): marks do
//! not cross a TUN device, and a device for each service would need a routing table each, of which there are ten.

use super::{
    flows::{Aliases, Flow, FlowKey, Flows, is_alias, with_onward},
    packet::{End, Header, Part, Role},
};
use arctic_core::{
    model::{Mono, PeerId, ServiceId, words},
    routing::{CompiledRoute, Forwarding},
    wire::{ip::TCP, stream::StreamRefusal},
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

words! {
    /// Why a packet goes no further. Nobody is told but the counters.
    pub enum TunnelRefusal {
        Malformed, "tunnel_malformed", "packet is malformed or of a kind that the IP tunnel does not carry";
        Tcp, "tunnel_tcp", "the IP tunnel does not carry TCP";
        NoRoute, "tunnel_no_route", "no route matches the packet";
        UnknownTarget, "tunnel_unknown_target", "the target peer is not trusted";
        UnknownService, "tunnel_unknown_service", "the sending peer has no service to this peer";
        OutsideRoutes, "tunnel_outside_routes", "packet matches no route of the sending peer's services";
        ForbiddenDestination, "tunnel_forbidden_destination", "the destination is not allowed through the IP tunnel";
        ForbiddenSource, "tunnel_forbidden_source", "the source address is not a valid client address";
        NoFlow, "tunnel_no_flow", "packet is not a reply to a known flow";
        Busy, "tunnel_busy", "the target peer has reached its limit of client addresses";
        TooBig, "tunnel_too_big", "packet exceeds the MTU of the path to the peer";
        Unreachable, "tunnel_unreachable", "the peer has no reachable address";
        OverLimit, "tunnel_over_limit", "the queue for the service's bandwidth limit is full";
        NotAuthentic, "tunnel_not_authentic", "datagram failed authentication or is a replay";
    }
}

/// A packet that goes no further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The kernel's own talk on the device.
    Ignored,
    Refused {
        reason: TunnelRefusal,
        service: Option<(ServiceId, PeerId)>,
    },
}

impl From<TunnelRefusal> for Stop {
    fn from(reason: TunnelRefusal) -> Self {
        Self::Refused { reason, service: None }
    }
}

/// A packet that passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Passed {
    pub peer: PeerId,
    pub service: ServiceId,
    /// Of a client here; none of an ICMP error, which is about another packet.
    pub flow: Option<FlowKey>,
    pub to_target: bool,
    pub len: usize,
    /// The destination that it had before.
    pub was_for: IpAddr,
}

pub type Forbids = Box<dyn Fn(SocketAddr) -> bool + Send>;

/// The rules of one peer, for both directions. Sans-IO.
pub struct Gate {
    local: PeerId,
    /// Whether a destination is a port of the agent itself.
    forbids: Forbids,
    forwarding: Arc<Forwarding>,
    /// How many there were; each judges a flow once.
    snapshots: u64,
    /// Of clients here.
    sent: Flows,
    /// Of clients of each peer of which this is the exit: none takes another's room.
    taken: BTreeMap<PeerId, Flows>,
    aliases: Aliases,
    last: Option<Judged>,
}

/// All that the gate looks at, of a packet that is no ICMP error.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Case {
    role: Role,
    header: Header,
    /// None: from the device.
    from: Option<PeerId>,
    now: Mono,
}

/// The last packet, if it passed: those of a train are judged once.
struct Judged {
    case: Case,
    passed: Passed,
    /// The address that it got.
    changed: Option<(End, IpAddr)>,
}

impl Gate {
    pub fn new(local: PeerId, forbids: Forbids) -> Self {
        Self {
            local,
            forbids,
            forwarding: Arc::default(),
            snapshots: 0,
            sent: Flows::default(),
            taken: BTreeMap::new(),
            aliases: Aliases::default(),
            last: None,
        }
    }

    /// Goes by a new snapshot. Flows of peers that are gone end at once.
    pub fn follow(&mut self, forwarding: Arc<Forwarding>) {
        let gone: Vec<_> = self.taken.keys().filter(|peer| !forwarding.peers.contains_key(peer)).copied().collect();
        for peer in gone {
            self.taken.remove(&peer);
            self.aliases.forget_peer(peer);
        }
        self.forwarding = forwarding;
        self.snapshots += 1;
        self.last = None;
    }

    pub fn snapshot(&self) -> &Arc<Forwarding> {
        &self.forwarding
    }

    /// A packet that the kernel gave to the device.
    pub fn take_from_device(&mut self, packet: &mut [u8], now: Mono) -> Result<Passed, Stop> {
        self.take(None, packet, now)
    }

    /// A packet that a peer sent.
    pub fn take_from_peer(&mut self, peer: PeerId, packet: &mut [u8], now: Mono) -> Result<Passed, Stop> {
        self.take(Some(peer), packet, now)
    }

    fn take(&mut self, from: Option<PeerId>, packet: &mut [u8], now: Mono) -> Result<Passed, Stop> {
        let header = Header::parse(packet)?;
        let role = header.role(packet).ok().flatten().filter(|role| matches!(role, Role::Data { .. }));
        let case = role.map(|role| Case { role, header: Header { len: 0, ..header }, from, now });
        if let Some(Judged { passed, changed, .. }) = self.last.as_ref().filter(|last| case == Some(last.case)) {
            changed.iter().for_each(|(end, address)| header.set_address(packet, *end, *address));
            return Ok(Passed { len: header.len, ..*passed });
        }
        self.last = None;
        let passed = match from {
            None => self.judge_of_device(packet, header, now),
            Some(peer) => self.judge_of_peer(peer, packet, header, now),
        }?;
        let after = Header::parse(packet)?;
        let ends = [(End::Source, header.source, after.source), (End::Dest, header.dest, after.dest)];
        let changed = ends.into_iter().find(|(_, was, is)| was != is).map(|(end, _, is)| (end, is));
        self.last = case.map(|case| Judged { case, passed, changed });
        Ok(passed)
    }

    fn judge_of_device(&mut self, packet: &mut [u8], header: Header, now: Mono) -> Result<Passed, Stop> {
        if header.dest.is_multicast() || header.source.is_unspecified() || is_link_local(header.source) {
            return Err(Stop::Ignored);
        }
        if header.protocol == TCP {
            return Err(TunnelRefusal::Tcp.into());
        }
        if is_alias(header.dest) {
            self.reply_of_server(packet, &header, now)
        } else {
            self.request(packet, &header, now)
        }
    }

    /// Source peer: a packet of a client.
    fn request(&mut self, packet: &[u8], header: &Header, now: Mono) -> Result<Passed, Stop> {
        let forwarding = self.forwarding.clone();
        let role = header.role(packet)?;
        let key = key_of(header, header.source, role, false);
        let known = key.and_then(|key| self.sent.get(&key, now));
        let (peer, service) = match known.filter(|flow| flow.snapshot == self.snapshots) {
            Some(flow) => (flow.peer, flow.service),
            None => {
                let route = select(&forwarding, header.source, header.dest).ok_or(TunnelRefusal::NoRoute)?;
                (route.target, route.service)
            }
        };
        if !forwarding.peers.contains_key(&peer) {
            let service = Some((service, peer));
            return Err(Stop::Refused { reason: TunnelRefusal::UnknownTarget, service });
        }
        if let Some(key) = key {
            let flow = Flow { peer, service, client: header.source, snapshot: self.snapshots };
            remember(&mut self.sent, key, flow, header.part, now);
        }
        Ok(Passed { peer, service, flow: key, to_target: true, len: header.len, was_for: header.dest })
    }

    /// Exit: a reply that the kernel has given back its client's alias as destination.
    fn reply_of_server(&mut self, packet: &mut [u8], header: &Header, now: Mono) -> Result<Passed, Stop> {
        let alias = header.dest;
        let (peer, client) = self.aliases.client(alias).ok_or(TunnelRefusal::NoFlow)?;
        let flows = self.taken.get_mut(&peer).ok_or(TunnelRefusal::NoFlow)?;
        let (key, quote) = reply_key(packet, header)?;
        let flow = flows.get(&key, now).filter(|flow| flow.client == client).ok_or(TunnelRefusal::NoFlow)?;
        let known = self.forwarding.services.get(&flow.service);
        if known.is_none_or(|s| s.source != peer || s.target != self.local) {
            return Err(TunnelRefusal::NoFlow.into());
        }
        if let Some((at, quoted)) = quote {
            quoted.set_address(&mut packet[at..], End::Source, client);
        }
        header.set_address(packet, End::Dest, client);
        if quote.is_some() {
            Header { dest: client, ..*header }.seal_icmp(packet);
        }
        Ok(Passed { peer, service: flow.service, flow: None, to_target: false, len: header.len, was_for: header.dest })
    }

    fn judge_of_peer(&mut self, peer: PeerId, packet: &mut [u8], header: Header, now: Mono) -> Result<Passed, Stop> {
        if header.protocol == TCP {
            return Err(TunnelRefusal::Tcp.into());
        }
        if !is_host(header.source) || is_alias(header.source) {
            return Err(TunnelRefusal::ForbiddenSource.into());
        }
        let replied = reply_key(packet, &header).ok().and_then(|(key, quote)| {
            let flow = self.sent.get(&key, now).filter(|flow| flow.peer == peer)?;
            let known = self.forwarding.services.get(&flow.service)?;
            let is_valid = known.source == self.local && known.targets().any(|target| target == peer);
            is_valid.then_some((flow.service, quote.is_none().then_some(key)))
        });
        match replied {
            Some((service, flow)) => {
                Ok(Passed { peer, service, flow, to_target: false, len: header.len, was_for: header.dest })
            }
            None => self.request_of_peer(peer, packet, &header, now),
        }
    }

    /// Exit: a packet of a client of a peer.
    fn request_of_peer(&mut self, peer: PeerId, packet: &mut [u8], header: &Header, now: Mono) -> Result<Passed, Stop> {
        let forwarding = self.forwarding.clone();
        let role = header.role(packet)?;
        let client = header.source;
        let is_onward = forwarding.passes_on(peer, header.dest);
        let known = self.aliases.existing(peer, client).and_then(|alias| {
            let key = key_of(header, with_onward(alias, is_onward), role, false)?;
            self.taken.get_mut(&peer)?.get(&key, now).filter(|flow| flow.snapshot == self.snapshots)
        });
        let service = match known {
            Some(flow) => flow.service,
            None => self.admit(&forwarding, peer, header, role)?,
        };
        let refused = |reason| Stop::Refused { reason, service: Some((service, peer)) };
        let quote = match role {
            Some(Role::ErrorAbout(at)) => Some(self.quoted_reply(peer, packet, header, at, now).map_err(refused)?),
            _ => None,
        };
        let alias = self.aliases.of(peer, client, now).ok_or(refused(TunnelRefusal::Busy))?;
        let alias = with_onward(alias, is_onward);
        if let Some((at, quoted, for_client)) = quote {
            quoted.set_address(&mut packet[at..], End::Dest, for_client);
        }
        header.set_address(packet, End::Source, alias);
        if quote.is_some() {
            Header { source: alias, ..*header }.seal_icmp(packet);
        }
        if let Some(key) = key_of(header, alias, role, false) {
            let flow = Flow { peer, service, client, snapshot: self.snapshots };
            remember(self.taken.entry(peer).or_default(), key, flow, header.part, now);
        }
        Ok(Passed { peer, service, flow: None, to_target: true, len: header.len, was_for: header.dest })
    }

    fn admit(
        &self,
        forwarding: &Forwarding,
        peer: PeerId,
        header: &Header,
        role: Option<Role>,
    ) -> Result<ServiceId, Stop> {
        let service = forwarding.tunnel_service(peer, self.local, header.source, header.dest).map_err(reason_of)?;
        let own_port = matches!(role, Some(Role::Data { to, .. }) if (self.forbids)((header.dest, to).into()));
        if is_alias(header.dest) || own_port {
            let service = Some((service, peer));
            return Err(Stop::Refused { reason: TunnelRefusal::ForbiddenDestination, service });
        }
        Ok(service)
    }

    /// Exit: an error of a client about a reply it got: what it quotes, and the alias of the client that is meant.
    fn quoted_reply(
        &mut self,
        peer: PeerId,
        packet: &[u8],
        header: &Header,
        at: usize,
        now: Mono,
    ) -> Result<(usize, Header, IpAddr), TunnelRefusal> {
        let quoted = header.quoted(packet, at)?;
        let alias = self.aliases.existing(peer, quoted.dest).ok_or(TunnelRefusal::NoFlow)?;
        let alias = with_onward(alias, self.forwarding.passes_on(peer, quoted.source));
        let key = key_of(&quoted, alias, quoted.role(&packet[at..])?, true).ok_or(TunnelRefusal::NoFlow)?;
        let flows = self.taken.get_mut(&peer).ok_or(TunnelRefusal::NoFlow)?;
        flows.get(&key, now).ok_or(TunnelRefusal::NoFlow)?;
        Ok((at, quoted, alias))
    }
}

fn reason_of(refusal: StreamRefusal) -> TunnelRefusal {
    match refusal {
        StreamRefusal::UnknownService => TunnelRefusal::UnknownService,
        StreamRefusal::ForbiddenDestination => TunnelRefusal::ForbiddenDestination,
        // Nothing that is tunnelled is dialled: the other reasons are of streams.
        _ => TunnelRefusal::OutsideRoutes,
    }
}

/// The route of a packet whose interface is not known any more: one of an interface takes it only if no other does.
fn select(forwarding: &Forwarding, source: IpAddr, dest: IpAddr) -> Option<&CompiledRoute> {
    forwarding.select(source, dest, None).or_else(|| forwarding.select_of_interfaces(source, dest))
}

/// The flow of a packet of its client or, as a reply, of its server. None for ICMP errors, which open none.
fn key_of(header: &Header, client: IpAddr, role: Option<Role>, is_reply: bool) -> Option<FlowKey> {
    let numbers = match role {
        Some(Role::Data { from, to }) => Some(if is_reply { (to, from) } else { (from, to) }),
        Some(Role::ErrorAbout(_)) => return None,
        None => None,
    };
    let server = if is_reply { header.source } else { header.dest };
    Some(FlowKey { client, server, protocol: header.protocol, numbers })
}

/// The flow to which a packet is the reply; for an ICMP error, the flow of the packet that it quotes, with the quote.
fn reply_key(packet: &[u8], header: &Header) -> Result<(FlowKey, Option<(usize, Header)>), TunnelRefusal> {
    match header.role(packet)? {
        Some(Role::ErrorAbout(at)) => {
            let quoted = header.quoted(packet, at)?;
            // An error reaches the one whose packet it is about.
            let key = key_of(&quoted, quoted.source, quoted.role(&packet[at..])?, false);
            let key = key.filter(|_| quoted.source == header.dest);
            Ok((key.ok_or(TunnelRefusal::NoFlow)?, Some((at, quoted))))
        }
        role => Ok((key_of(header, header.dest, role, true).ok_or(TunnelRefusal::NoFlow)?, None)),
    }
}

fn remember(flows: &mut Flows, key: FlowKey, flow: Flow, part: Part, now: Mono) {
    if flows.get(&key, now) != Some(flow) {
        flows.insert(key, flow, now);
    }
    // Replies may come in fragments whatever came in; only the first of them has the numbers.
    if part != Part::Later && flows.get(&key.fragments(), now) != Some(flow) {
        flows.insert(key.fragments(), flow, now);
    }
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Whether an address can be one host's, as seen from another network.
fn is_host(ip: IpAddr) -> bool {
    let none = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
    !none && !matches!(ip, IpAddr::V4(v4) if v4.is_broadcast() || v4.octets()[0] == 0)
}
