//! The packet filter and address translation of the IP tunnel, for both directions (dataplane.md §3).
//!
//! ```text
//! source peer   device ──select route──> peer          a client's packet, unchanged
//! target peer   peer ──route matches──> device         the client gets an alias, which the kernel masquerades
//! target peer   device ──alias, known flow──> peer     the reply, addressed to the real client again
//! source peer   peer ──reply to a flow──> device       unchanged
//! ```
//!
//! A client that keeps its address gets no alias; `kept` handles its flows on the target peer.
//!
//! The gate finds the service of a packet from the TUN device by repeating the route selection that marked the packet
//! (`Forwarding::route_for`). An fwmark does not survive a TUN device, and a device for each service would need a routing
//! table for each service, but only ten tables are available.

mod kept;
pub mod tables;
pub mod tcp;

use super::{
    DEVICE_MTU,
    aliases::{Aliases, Owner, is_alias, with_onward},
    flows::{Flow, FlowKey, Flows},
    fragments::{Fragments, Kind},
    packet::{End, Header, Part, Role},
};
use arctic_core::{
    model::{Denial, Destination, Mono, PeerId, ServiceId, words},
    routing::{CompiledRoute, Forwarding, is_link_local, is_routable_host, shows_alias},
    wire::{
        ip::{TCP, UDP},
        stream::StreamRefusal,
    },
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

words! {
    /// The reason why the IP tunnel drops a packet. Drops are counted. The sender is not notified, except that a packet
    /// that exceeds the MTU may get an ICMP error.
    pub enum TunnelRefusal {
        Malformed, "tunnel_malformed", "packet is malformed or of a kind that the IP tunnel does not carry";
        Tcp, "tunnel_tcp", "the IP tunnel cannot carry TCP on this host";
        NoRoute, "tunnel_no_route", "no route matches the packet";
        UnknownTarget, "tunnel_unknown_target", "the target peer is not trusted";
        UnknownService, "tunnel_unknown_service", "the sending peer has no service whose target is this peer";
        OutsideRoutes, "tunnel_outside_routes", "packet matches no route of the sending peer's services";
        ForbiddenDestination, "tunnel_forbidden_destination", "the destination is not allowed through the IP tunnel";
        ForbiddenSource, "tunnel_forbidden_source", "the source address is not a valid client address";
        NoFlow, "tunnel_no_flow", "packet is not a reply to a known flow";
        Busy, "tunnel_busy", "the target peer has reached its limit of client addresses";
        TooBig, "tunnel_too_big", "packet exceeds the MTU of the path to the peer";
        Unreachable, "tunnel_unreachable", "the peer has no known address, or sending to the peer failed on this host";
        OverLimit, "tunnel_over_limit", "the queue for the service's bandwidth limit is full";
        Metered, "tunnel_metered", "the service avoids metered uplinks, and one of its peers is using one";
        NotAuthentic, "tunnel_not_authentic", "datagram failed authentication or is a replay";
        Policy, "tunnel_policy", "the policy of this host does not allow the packet";
    }
}

/// The verdict for a packet that the tunnel's packet filter does not forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The packet is the kernel's own link-local or multicast traffic on the TUN device, which the IP tunnel does not
    /// forward. Or it is a fragment that waits until [`Gate::poll_fragment`] returns it.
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

/// The verdict for a packet that the tunnel's packet filter forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Passed {
    pub peer: PeerId,
    pub service: ServiceId,
    /// The packet's flow, if this agent is the flow's source peer. It is `None` on the target peer, and for an ICMP
    /// error, which has no flow of its own.
    pub flow: Option<FlowKey>,
    pub to_target: bool,
    pub len: usize,
    /// The packet's destination address before the IP tunnel's address translation.
    pub was_for: IpAddr,
}

/// A flow from another peer that this host's policy has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Denied {
    pub service: ServiceId,
    pub flow: FlowKey,
    pub denial: Denial,
}

pub type Forbids = Box<dyn Fn(SocketAddr) -> bool + Send>;

/// Filters and translates this peer's tunnel packets in both directions. It does no I/O.
pub struct Gate {
    local: PeerId,
    /// Returns whether a destination is one of the agent's own ports.
    forbids: Forbids,
    forwarding: Arc<Forwarding>,
    /// A counter that increases whenever the IP tunnel is given new services and routes. A flow that was checked at an
    /// older value is checked against the routes again.
    snapshots: u64,
    /// The IP tunnel flows of local clients, for which this agent is the source peer.
    local_flows: Flows,
    /// The flows for which this is the target peer. Each source peer has its own table, so it cannot evict another
    /// peer's flows.
    peer_flows: BTreeMap<PeerId, Flows>,
    aliases: Aliases,
    upkeep: tables::Upkeep,
    kept: kept::KeptFlows,
    /// The flows that the policy has refused, so that each is reported once.
    denied: Flows,
    newly_denied: Option<Denied>,
    fragments: BTreeMap<PeerId, Fragments>,
    /// The fragments that arrived before their first fragment, and were released by the packet that was checked last.
    freed: Vec<Vec<u8>>,
    last: Option<CachedVerdict>,
}

/// The key under which the packet filter caches its verdict. It holds every input on which the verdict depends, unless
/// the packet is an ICMP error or a fragment.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CacheKey {
    role: Role,
    header: Header,
    /// The sending peer, or `None` for a packet from the TUN device.
    from: Option<PeerId>,
    now: Mono,
}

/// The packet filter's verdict on the last packet, if it passed. With this cache, the packets of a GSO or GRO batch are
/// checked only once.
struct CachedVerdict {
    cache_key: CacheKey,
    passed: Passed,
    /// The addresses that were rewritten in the last tunnel packet, so that the following packets of
    /// the flow get the same translation.
    changed: [Option<(End, IpAddr)>; 2],
}

impl Gate {
    pub fn new(local: PeerId, forbids: Forbids) -> Self {
        Self {
            local,
            forbids,
            forwarding: Arc::default(),
            snapshots: 0,
            local_flows: Flows::default(),
            peer_flows: BTreeMap::new(),
            aliases: Aliases::default(),
            upkeep: tables::Upkeep::default(),
            kept: kept::KeptFlows::default(),
            denied: Flows::default(),
            newly_denied: None,
            fragments: BTreeMap::new(),
            freed: vec![],
            last: None,
        }
    }

    /// Switches the IP tunnel's packet filter to a new version of the peers, services and routes. The flows of removed
    /// peers end immediately.
    pub fn follow(&mut self, forwarding: Arc<Forwarding>) {
        self.peer_flows.retain(|peer, _| forwarding.peers.contains_key(peer));
        self.fragments.retain(|peer, _| forwarding.peers.contains_key(peer));
        self.forwarding = forwarding;
        self.snapshots += 1;
        self.last = None;
    }

    pub fn snapshot(&self) -> &Arc<Forwarding> {
        &self.forwarding
    }

    /// Checks and translates a packet that was read from the TUN device.
    pub fn take_from_device(&mut self, packet: &mut [u8], now: Mono) -> Result<Passed, Stop> {
        filter(self, None, &mut Header::parse(packet)?, packet, now)
    }

    /// Checks and translates a packet that was received from a peer.
    pub fn take_from_peer(&mut self, peer: PeerId, packet: &mut [u8], now: Mono) -> Result<Passed, Stop> {
        filter(self, Some(peer), &mut Header::parse(packet)?, packet, now)
    }

    /// Returns the flow of the last packet from a peer, if the policy has refused that flow for the first time.
    pub fn poll_denied(&mut self) -> Option<Denied> {
        self.newly_denied.take()
    }

    /// Returns a fragment that had to wait for the packet that [`Self::take_from_peer`] has just checked. Pass it to that
    /// method again, with the same peer.
    pub fn poll_fragment(&mut self) -> Option<Vec<u8>> {
        self.freed.pop()
    }

    fn check_from_device(&mut self, packet: &mut [u8], header: &mut Header, now: Mono) -> Result<Passed, Stop> {
        if header.dest.is_multicast() || header.source.is_unspecified() || is_link_local(header.source) {
            return Err(Stop::Ignored);
        }
        if header.protocol == TCP && !self.forwarding.carries_tcp_packets {
            return Err(TunnelRefusal::Tcp.into());
        }
        if is_alias(header.dest) {
            return self.server_reply(packet, header, now);
        }
        self.kept_reply(packet, header, now).unwrap_or_else(|| self.request(packet, header, now))
    }

    /// Checks, on the source peer, a local client's packet that is to enter the IP tunnel, and selects its service.
    fn request(&mut self, packet: &[u8], header: &Header, now: Mono) -> Result<Passed, Stop> {
        let forwarding = self.forwarding.clone();
        let role = header.role(packet)?;
        let key = key_of(header, header.source, role, false);
        let known = key.and_then(|key| self.local_flows.get(&key, now));
        let (peer, service) = match known.filter(|flow| flow.snapshot == self.snapshots) {
            Some(flow) => (flow.peer, flow.service),
            None => {
                let route =
                    select(&forwarding, header.source, destination(header, role)).ok_or(TunnelRefusal::NoRoute)?;
                let connection = known.filter(|_| header.protocol == TCP);
                let target = connection.map(|known| tcp::target_of(&forwarding, route, known, packet, header));
                (target.unwrap_or(route.target), route.service)
            }
        };
        if !forwarding.peers.contains_key(&peer) {
            let service = Some((service, peer));
            return Err(Stop::Refused { reason: TunnelRefusal::UnknownTarget, service });
        }
        if let Some(key) = key {
            let flow = Flow { peer, service, client: header.source, snapshot: self.snapshots };
            remember(&mut self.local_flows, key, flow, header.part, now);
        }
        Ok(Passed { peer, service, flow: key, to_target: true, len: header.len, was_for: header.dest })
    }

    /// Checks and translates, on the target peer, a server's reply that is to enter the IP tunnel. The kernel has
    /// already restored the client's alias address as the destination.
    fn server_reply(&mut self, packet: &mut [u8], header: &mut Header, now: Mono) -> Result<Passed, Stop> {
        let alias = header.dest;
        // Mark the alias as used before any check, because even a refused reply keeps its conntrack entry alive.
        self.aliases.touch(alias, now);
        let Owner { peer, client } = self.aliases.owner(alias).ok_or(TunnelRefusal::NoFlow)?;
        let flows = self.peer_flows.get_mut(&peer).ok_or(TunnelRefusal::NoFlow)?;
        // An error from the host's firewall quotes the packet as the firewall saw it, with the client's real address.
        if let Some(Role::ErrorAbout(at)) = header.role(packet)?
            && let Some(quoted) = header.quoted(packet, at).ok().filter(|quoted| quoted.source == client)
        {
            quoted.set_address(&mut packet[at..], End::Source, alias);
        }
        let (mut key, quote) = reply_key(packet, header)?;
        // A server on this host that is bound to no address replies from whichever one the kernel picks for the alias.
        let own = self.forwarding.own_addresses();
        if header.protocol == UDP && own.contains(&key.server) && flows.peek(&key).is_none() {
            key = own
                .iter()
                .map(|&server| FlowKey { server, ..key })
                .find(|key| flows.peek(key).is_some())
                .unwrap_or(key);
            header.translate(packet, End::Source, key.server);
        }
        let flow = flows.get_for_reply(&key, now).filter(|flow| flow.client == client).ok_or(TunnelRefusal::NoFlow)?;
        self.check_reply(key, flow)?;
        if let Some((at, quoted)) = quote {
            quoted.set_address(&mut packet[at..], End::Source, client);
        }
        header.translate(packet, End::Dest, client);
        if quote.is_some() {
            header.seal_icmp(packet);
        }
        Ok(Passed { peer, service: flow.service, flow: None, to_target: false, len: header.len, was_for: alias })
    }

    /// Checks, on the target peer, that the services and the policy still allow a flow on which the server replies.
    fn check_reply(&self, key: FlowKey, flow: Flow) -> Result<(), Stop> {
        let Flow { peer, client, .. } = flow;
        let known = self.forwarding.services.get(&flow.service);
        if known.is_none_or(|s| s.source != peer || s.target != self.local) {
            return Err(TunnelRefusal::NoFlow.into());
        }
        let to = server_of(key);
        if flow.snapshot != self.snapshots && self.forwarding.tunnel_service(peer, self.local, client, to).is_err() {
            return Err(TunnelRefusal::NoFlow.into());
        }
        if flow.snapshot != self.snapshots && self.forwarding.check_delivery(peer, Some(client), to).is_err() {
            return Err(Stop::Refused { reason: TunnelRefusal::Policy, service: Some((flow.service, peer)) });
        }
        Ok(())
    }

    fn check_from_peer(
        &mut self,
        peer: PeerId,
        packet: &mut [u8],
        header: &mut Header,
        now: Mono,
    ) -> Result<Passed, Stop> {
        if header.protocol == TCP && !self.forwarding.carries_tcp_packets {
            return Err(TunnelRefusal::Tcp.into());
        }
        if !is_routable_host(header.source) || is_alias(header.source) {
            return Err(TunnelRefusal::ForbiddenSource.into());
        }
        let replied = reply_key(packet, header).ok().and_then(|(key, quote)| {
            let flow = self.local_flows.get_for_reply(&key, now).filter(|flow| flow.peer == peer)?;
            let known = self.forwarding.services.get(&flow.service)?;
            let is_valid = known.source == self.local && known.targets().any(|target| target == peer);
            let is_routed = flow.snapshot == self.snapshots || leads_to(&self.forwarding, key, peer);
            (is_valid && is_routed).then_some((flow.service, quote.is_none().then_some(key)))
        });
        let mut kind = self.kind_of(peer, packet, header, replied.is_some(), now);
        if let Some(id) = header.datagram_id(packet) {
            let fragments = self.fragments.entry(peer).or_default();
            let to = destination(header, None);
            if header.part == Part::First {
                self.freed = fragments.on_first(now, id, kind);
            } else if kind != Kind::Translated
                && self.forwarding.tunnel_service(peer, self.local, header.source, to).is_ok()
            {
                if header.len > usize::from(DEVICE_MTU) {
                    return Err(TunnelRefusal::TooBig.into());
                }
                kind = fragments.on_later(now, id, &packet[..header.len]).ok_or(Stop::Ignored)?;
            }
        }
        match kind {
            Kind::Reply => {
                let (service, flow) = replied.ok_or(TunnelRefusal::NoFlow)?;
                Ok(Passed { peer, service, flow, to_target: false, len: header.len, was_for: header.dest })
            }
            Kind::Translated => self.peer_request(peer, packet, header, now),
            Kind::Kept => self.kept_request(peer, packet, header, now),
        }
    }

    /// Decides how a peer's packet is delivered. An active flow stays as it began, even if the opposite flow appears or
    /// the settings change, because receivers such as phones keep to the first source address that they see.
    fn kind_of(&mut self, peer: PeerId, packet: &[u8], header: &Header, fits_reply: bool, now: Mono) -> Kind {
        let key = request_key(packet, header);
        let new = match key {
            Some(key) if self.is_kept(peer, key, now) => return Kind::Kept,
            _ if fits_reply => Kind::Reply,
            Some(key) if self.forwarding.keeps_address(peer, key.client, key.server) => Kind::Kept,
            _ => return Kind::Translated,
        };
        // Only flows with ports stay translated, because the ends of a protocol such as GRE need each other's real addresses.
        let translated = key.filter(|key| key.numbers.is_some_and(|ports| ports != (0, 0))).and_then(|key| {
            let alias = self.aliases.existing(peer, key.client)?;
            Some(FlowKey { client: with_onward(alias, skips_masquerading(&self.forwarding, peer, key.server)), ..key })
        });
        let flows = translated.zip(self.peer_flows.get_mut(&peer));
        if flows.is_some_and(|(key, flows)| flows.keep_if_active(&key, now)) { Kind::Translated } else { new }
    }

    /// Checks, on the target peer, a remote client's packet from the IP tunnel, and translates its source to the
    /// client's alias address.
    fn peer_request(
        &mut self,
        peer: PeerId,
        packet: &mut [u8],
        header: &mut Header,
        now: Mono,
    ) -> Result<Passed, Stop> {
        let forwarding = self.forwarding.clone();
        let role = header.role(packet)?;
        let client = header.source;
        self.expire_aliases_by_time(now);
        let is_onward = skips_masquerading(&forwarding, peer, header.dest);
        let known = self.aliases.existing(peer, client).and_then(|alias| {
            let key = key_of(header, with_onward(alias, is_onward), role, false)?;
            self.peer_flows.get_mut(&peer)?.get(&key, now).filter(|flow| flow.snapshot == self.snapshots)
        });
        let service = match known {
            Some(flow) => flow.service,
            None => self.admit(peer, packet, header, now)?,
        };
        let refused = |reason| Stop::Refused { reason, service: Some((service, peer)) };
        let quote = match role {
            Some(Role::ErrorAbout(at)) => Some(self.quoted_reply(peer, packet, header, at, now).map_err(refused)?),
            _ => None,
        };
        let alias = self.aliases.of(Owner { peer, client }, forwarding.peers.len(), now);
        let alias = with_onward(alias.ok_or(refused(TunnelRefusal::Busy))?, is_onward);
        if let Some((at, quoted, for_client)) = quote {
            quoted.set_address(&mut packet[at..], End::Dest, for_client);
        }
        header.translate(packet, End::Source, alias);
        if quote.is_some() {
            header.seal_icmp(packet);
        }
        if let Some(key) = key_of(header, alias, role, false) {
            let flow = Flow { peer, service, client, snapshot: self.snapshots };
            remember(self.peer_flows.entry(peer).or_default(), key, flow, header.part, now);
        }
        Ok(Passed { peer, service, flow: None, to_target: true, len: header.len, was_for: header.dest })
    }

    /// Finds the service of a remote client's packet, and checks the packet against this host's policy. The policy judges
    /// an ICMP error like the flow that it is about.
    fn admit(&mut self, peer: PeerId, packet: &[u8], header: &Header, now: Mono) -> Result<ServiceId, Stop> {
        let role = header.role(packet)?;
        let (mut client, mut to) = (header.source, destination(header, role));
        let service = self.forwarding.tunnel_service(peer, self.local, client, to).map_err(reason_of)?;
        let own_port = matches!(role, Some(Role::Data { to, .. }) if (self.forbids)((header.dest, to).into()));
        if is_alias(header.dest) || own_port {
            return Err(Stop::Refused { reason: TunnelRefusal::ForbiddenDestination, service: Some((service, peer)) });
        }
        if let Some(Role::ErrorAbout(at)) = role {
            let reply = header.quoted(packet, at)?;
            let flow = key_of(&reply, reply.dest, reply.role(&packet[at..])?, true).ok_or(TunnelRefusal::NoFlow)?;
            client = reply.dest;
            to.protocol = flow.protocol;
            to.port = flow.numbers.map(|(_, port)| port);
        }
        let Err(why) = self.forwarding.check_delivery(peer, Some(client), to) else { return Ok(service) };
        let denied = Flow { peer, service, client: header.source, snapshot: self.snapshots };
        let flow = key_of(header, header.source, role, false).filter(|flow| flow.numbers.is_some());
        if let Some(flow) = flow.filter(|flow| self.denied.get(flow, now) != Some(denied)) {
            self.denied.insert(flow, denied, now);
            self.newly_denied = Some(Denied { service, flow, denial: why.denial() });
        }
        let reason = if why.is_by_policy() { TunnelRefusal::Policy } else { TunnelRefusal::OutsideRoutes };
        Err(Stop::Refused { reason, service: Some((service, peer)) })
    }

    /// Handles, on the target peer, a client's ICMP error about a reply. Returns the offset and header of the quoted
    /// reply, and the alias to which that reply was addressed.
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
        let alias = with_onward(alias, skips_masquerading(&self.forwarding, peer, quoted.source));
        let key = key_of(&quoted, alias, quoted.role(&packet[at..])?, true).ok_or(TunnelRefusal::NoFlow)?;
        let flows = self.peer_flows.get_mut(&peer).ok_or(TunnelRefusal::NoFlow)?;
        flows.get(&key, now).ok_or(TunnelRefusal::NoFlow)?;
        Ok((at, quoted, alias))
    }
}

/// Checks and translates a packet from a peer, or from the TUN device if `from` is `None`. `header` must be that of the
/// packet, and is translated with it. This is not a method, because `Gate` is exported.
pub fn filter(
    gate: &mut Gate,
    from: Option<PeerId>,
    header: &mut Header,
    packet: &mut [u8],
    now: Mono,
) -> Result<Passed, Stop> {
    let before = *header;
    let role = header
        .role(packet)
        .ok()
        .flatten()
        .filter(|role| matches!(role, Role::Data { .. }) && header.part == Part::Whole);
    let cache_key = role.map(|role| CacheKey { role, header: Header { len: 0, ..before }, from, now });
    if let Some(CachedVerdict { passed, changed, .. }) =
        gate.last.as_ref().filter(|last| cache_key == Some(last.cache_key))
    {
        changed.iter().flatten().for_each(|(end, address)| header.translate(packet, *end, *address));
        return Ok(Passed { len: header.len, ..*passed });
    }
    gate.last = None;
    let passed = match from {
        None => gate.check_from_device(packet, header, now),
        Some(peer) => gate.check_from_peer(peer, packet, header, now),
    }?;
    let ends = [(End::Source, before.source, header.source), (End::Dest, before.dest, header.dest)];
    let changed = ends.map(|(end, was, is)| (was != is).then_some((end, is)));
    gate.last = cache_key.map(|cache_key| CachedVerdict { cache_key, passed, changed });
    Ok(passed)
}

/// Returns whether a client gets its alias from the onward half of the network, which the rules do not masquerade on delivery.
fn skips_masquerading(forwarding: &Forwarding, from: PeerId, dest: IpAddr) -> bool {
    forwarding.passes_on(from, dest) || shows_alias(forwarding, from, dest)
}

fn reason_of(refusal: StreamRefusal) -> TunnelRefusal {
    match refusal {
        StreamRefusal::UnknownService => TunnelRefusal::UnknownService,
        StreamRefusal::ForbiddenDestination => TunnelRefusal::ForbiddenDestination,
        // The IP tunnel opens no connections, so the remaining reasons apply only to streams.
        _ => TunnelRefusal::OutsideRoutes,
    }
}

/// Selects the route for a packet from the TUN device, whose original input interface is no longer known. A route that
/// is bound to a service interface is used only if no other route matches.
fn select(forwarding: &Forwarding, source: IpAddr, to: Destination) -> Option<&CompiledRoute> {
    forwarding.route_for(source, to, None).or_else(|| forwarding.route_of_interfaces_for(source, to))
}

/// Returns whether a local client's flow still has a route to `peer`. Its replies must stop with that route, or conntrack
/// would take one of them for the start of a new flow, and the client's packets would then leave without NAT.
fn leads_to(forwarding: &Forwarding, flow: FlowKey, peer: PeerId) -> bool {
    let service =
        select(forwarding, flow.client, server_of(flow)).and_then(|route| forwarding.services.get(&route.service));
    // A later fragment has no port to choose a route by. It may pass, because it is useless without the first fragment.
    flow.numbers.is_none() || service.is_some_and(|service| service.targets().any(|target| target == peer))
}

fn server_of(flow: FlowKey) -> Destination {
    Destination { ip: flow.server, protocol: flow.protocol, port: flow.numbers.map(|(_, to)| to) }
}

fn destination(header: &Header, role: Option<Role>) -> Destination {
    let port = if let Some(Role::Data { to, .. }) = role { Some(to) } else { None };
    Destination { ip: header.dest, protocol: header.protocol, port }
}

/// Returns the flow key of a client's packet or, if `is_reply`, of a server's packet. Returns `None` for ICMP errors,
/// which do not create flows.
fn key_of(header: &Header, client: IpAddr, role: Option<Role>, is_reply: bool) -> Option<FlowKey> {
    let numbers = match role {
        Some(Role::Data { from, to }) => Some(if is_reply { (to, from) } else { (from, to) }),
        Some(Role::ErrorAbout(_)) => return None,
        None => None,
    };
    let server = if is_reply { header.source } else { header.dest };
    Some(FlowKey { client, server, protocol: header.protocol, numbers })
}

/// Returns the flow of a client's packet. For an ICMP error, returns the flow of the quoted reply.
fn request_key(packet: &[u8], header: &Header) -> Option<FlowKey> {
    match header.role(packet).ok()? {
        Some(Role::ErrorAbout(at)) => {
            let reply = header.quoted(packet, at).ok().filter(|reply| reply.source == header.dest)?;
            key_of(&reply, reply.dest, reply.role(&packet[at..]).ok()?, true)
        }
        role => key_of(header, header.source, role, false),
    }
}

/// Returns the key of the flow that a packet replies to. For an ICMP error, returns the flow of the quoted packet,
/// along with the quote's offset and header.
fn reply_key(packet: &[u8], header: &Header) -> Result<(FlowKey, Option<(usize, Header)>), TunnelRefusal> {
    match header.role(packet)? {
        Some(Role::ErrorAbout(at)) => {
            let quoted = header.quoted(packet, at)?;
            // An ICMP error must be addressed to the sender of the quoted packet.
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
    // Replies may be fragmented even if the request was not, and only the first fragment carries the ports.
    if part != Part::Later && flows.get(&key.fragments(), now) != Some(flow) {
        flows.insert(key.fragments(), flow, now);
    }
}
