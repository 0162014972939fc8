//! Implements `routes explain`, which predicts what the kernel and the engines do with the first packet of a
//! connection, without querying them. The nftables rules implement the same order separately, and a property test
//! checks that the two agree.

use crate::{ConditionStatus, PAUSED, Reconciler, Status, TARGET_UNREACHABLE, held_service_id};
use arctic_core::{
    model::{CollectMap, Destination, OrderBy, Service, ServiceId, interface_name, special_networks},
    routing::{CompiledRoute, Criterion, Mismatch, covers_among_others, is_default_route, network_of, sort_routes},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{Family, HostFacts, HostView, OuterPackets, Ruleset, TcpEntry};
use ipnet::IpNet;
use std::net::IpAddr;

/// The first packet of the connection that `routes explain` is asked about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstPacket {
    pub source: IpAddr,
    /// The packet's destination address, which has the same address family as `source`.
    pub dest: IpAddr,
    pub protocol: u8,
    pub dest_port: Option<u16>,
    /// The interface on which the packet arrives, or `None` if it originates on this host.
    pub interface: Option<String>,
}

impl FirstPacket {
    pub fn destination(&self) -> Destination {
        Destination { ip: self.dest, protocol: self.protocol, port: self.dest_port }
    }
}

/// The part of the data plane that carries a packet: the TCP proxy or the IP tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plane {
    Tproxy,
    Iptun,
}

/// The reason why a candidate route does or does not capture the packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    Wins,
    Mismatch(Mismatch),
    /// The candidate route matches the packet but loses to another matching route. The fields are the preferred route
    /// and the criterion that decided between the two.
    LessPreferred(CompiledRoute, Criterion),
    /// The route's nftables rules are not installed in the kernel, for the given reason.
    Inactive(String),
    /// The route is the best match, but the packet is exempt from capture, for example because it is addressed to this host.
    Excluded,
    /// The route is the best match, but the engine for the packet's protocol, which is the TCP proxy or the IP tunnel,
    /// is not available on this host.
    NotCarried,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub route: CompiledRoute,
    pub reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaptureVerdict {
    /// The candidate route with [`Reason::Wins`] captures the packet. `mark` is the packet's fwmark, already shifted
    /// into the fwmark mask.
    Captured {
        plane: Plane,
        mark: u32,
    },
    /// The packet is never captured, regardless of the routes, for the given reason.
    Excluded(String),
    NotCaptured(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub outcome: CaptureVerdict,
    /// The routes that `routes explain` considered for the packet, in evaluation order.
    pub candidates: Vec<Candidate>,
    /// The message that says that the target peer is unreachable, if that is true of the service that captures the packet.
    pub trouble: Option<String>,
}

impl Explanation {
    /// Corrects the explanation for an outer packet of one of the host's lines, which only a narrower route than one for
    /// everything captures (dataplane.md §8). A line that is known by its source port is not recognised.
    pub fn exempt_outer_packet(&mut self, lines: &[OuterPackets], flow: &FirstPacket, is_own: bool) {
        let is_outer = |line: &OuterPackets| match line {
            OuterPackets::Translated { device, source } => {
                let is_from_translator = source.is_none_or(|source| source.contains(&flow.source));
                flow.interface.as_ref() == Some(device) && flow.dest.is_ipv6() && is_from_translator
            }
            OuterPackets::SentTo { far_end, protocol, port } => {
                let fits = *protocol == flow.protocol && port.is_none_or(|port| Some(port) == flow.dest_port);
                is_own && fits && far_end.contains(&flow.dest)
            }
            OuterPackets::SentFrom { .. } => false,
        };
        let is_narrow = |candidate: &Candidate| {
            matches!(candidate.reason, Reason::Wins | Reason::LessPreferred(..))
                && candidate.route.dest.is_some_and(|dest| !is_default_route(dest))
        };
        if lines.iter().any(is_outer)
            && !self.candidates.iter().any(is_narrow)
            && let Some(best) = self.candidates.iter_mut().find(|candidate| candidate.reason == Reason::Wins)
        {
            best.reason = Reason::Excluded;
            self.outcome = CaptureVerdict::Excluded("this is an outer packet of one of the host's lines".to_owned());
        }
    }

    pub fn winner(&self) -> Option<&CompiledRoute> {
        self.candidates.iter().find(|c| c.reason == Reason::Wins).map(|c| &c.route)
    }
}

/// Explains what this host does with `flow`, given the `services` whose source is this peer.
pub fn explain(services: &[Service], status: &Status, host: &HostFacts, flow: &FirstPacket) -> Explanation {
    let counted = services.iter().flat_map(|s| CompiledRoute::of(s).into_iter().filter(|r| counts(r, s, flow)));
    let mut routes: Vec<CompiledRoute> = counted.collect();
    sort_routes(&mut routes);
    let explanation = judge(routes, &status.ruleset, &view(host), flow, |service| inactive(status, service));
    let trouble = explanation.winner().and_then(|route| {
        let conditions = status.conditions.get(&route.service)?;
        conditions.iter().find(|c| c.reason == TARGET_UNREACHABLE).map(|c| c.message.clone())
    });
    let is_guarded = |candidate: &Candidate| {
        matches!(candidate.reason, Reason::Inactive(_) | Reason::NotCarried | Reason::LessPreferred(..))
            && status.ruleset.guards.iter().any(|guard| guard.service == candidate.route.service)
    };
    let is_paused = |candidate: &Candidate| {
        let condition = status.condition(candidate.route.service, Reconciler::Firewall);
        matches!(candidate.reason, Reason::Inactive(_)) && condition.is_some_and(|condition| condition.reason == PAUSED)
    };
    let is_held = status.ruleset.guards.iter().any(|guard| {
        guard.service == held_service_id() && guard.dest.is_some_and(|network| network.contains(&flow.dest))
    });
    let is_dropped = (is_held || explanation.candidates.iter().any(is_guarded))
        && exclusion(&status.ruleset, &view(host), flow).is_none();
    let outcome = match explanation.outcome {
        CaptureVerdict::NotCaptured(_) if is_held && is_dropped => CaptureVerdict::NotCaptured(
            "the traffic is dropped, because its offer fails closed and has no route; see `arctic sites list`"
                .to_owned(),
        ),
        CaptureVerdict::NotCaptured(_) | CaptureVerdict::Excluded(_) if is_dropped => CaptureVerdict::NotCaptured(
            "the traffic is dropped, because a fail-closed service covers it and cannot carry it at the moment"
                .to_owned(),
        ),
        CaptureVerdict::NotCaptured(_) if explanation.candidates.iter().any(is_paused) => {
            CaptureVerdict::NotCaptured("the route that matches is paused".to_owned())
        }
        outcome => outcome,
    };
    Explanation { trouble, outcome, ..explanation }
}

/// Returns whether `routes explain` should list a compiled route for this packet. A service with its own interface has
/// two copies of each route, one for packets that arrive on that interface and one for all others, and only the copy
/// that fits the packet is listed.
fn counts(route: &CompiledRoute, service: &Service, flow: &FirstPacket) -> bool {
    let entered = service.body.requires_interface && flow.interface == Some(interface_name(service.id));
    route.route.is_none() || route.interface.is_some() == entered
}

/// Puts the installed routes into the order of the rules, and leaves the others in their places. The two orders can differ,
/// because the rules were sorted without the inactive routes, and one route can decide whether another yields to an offer.
fn in_installed_order(mut routes: Vec<CompiledRoute>, ruleset: &Ruleset) -> Vec<CompiledRoute> {
    let keys = ruleset.captures.iter().map(|capture| (capture.service, capture.route, capture.interface.is_some()));
    let positions = keys.zip(0..).collect_map();
    let position =
        |route: &CompiledRoute| positions.get(&(route.service, route.route, route.interface.is_some())).copied();

    let mut installed = Vec::from_iter(routes.iter().filter(|route| position(route).is_some()).cloned());
    installed.order_by_key(position);
    for (place, route) in routes.iter_mut().filter(|route| position(route).is_some()).zip(installed) {
        *place = route;
    }
    routes
}

/// Evaluates `routes`, which must be sorted with the most preferred first, against the packet.
fn judge(
    routes: Vec<CompiledRoute>,
    ruleset: &Ruleset,
    host: &HostView,
    flow: &FirstPacket,
    why_inactive: impl Fn(ServiceId) -> String,
) -> Explanation {
    let routes = in_installed_order(routes, ruleset);
    let carried = plane(ruleset, flow);
    let excluded = exclusion(ruleset, host, flow);
    let own = network_of(&ruleset.own_networks, flow.dest);
    let marks = ruleset.captures.iter().map(|c| ((c.service, c.route), c.mark)).collect_map();
    let mut first: Option<CompiledRoute> = None;
    let reason = |route: &CompiledRoute, first: &mut Option<CompiledRoute>| {
        if let Some(mismatch) = route.mismatch(flow.source, flow.dest, flow.interface.as_deref()) {
            return Reason::Mismatch(mismatch);
        }
        if !route.ports.matches(flow.destination()) {
            return Reason::Mismatch(Mismatch::OtherPorts);
        }
        let covers = |own| covers_among_others(route.source, route.dest, own);
        if route.interface.is_none() && own.is_some_and(covers) {
            return Reason::Mismatch(Mismatch::OwnNetwork);
        }
        if !marks.contains_key(&(route.service, route.route)) {
            return Reason::Inactive(why_inactive(route.service));
        }
        if let Some(first) = first {
            return Reason::LessPreferred(first.clone(), first.preferred_by(route));
        }
        *first = Some(route.clone());
        if marks[&(route.service, route.route)] == 0 {
            return Reason::Inactive(why_inactive(route.service));
        }
        match (&excluded, &carried) {
            (Some(_), _) => Reason::Excluded,
            (None, Err(_)) => Reason::NotCarried,
            (None, Ok(_)) => Reason::Wins,
        }
    };
    let candidates: Vec<Candidate> =
        routes.into_iter().map(|route| Candidate { reason: reason(&route, &mut first), route }).collect();
    let mark = first.and_then(|route| marks.get(&(route.service, route.route)).copied()).filter(|mark| *mark != 0);
    let outcome = match (excluded, mark, carried) {
        (Some(why), ..) => CaptureVerdict::Excluded(why),
        (None, None, _) => match own {
            Some(own) => CaptureVerdict::Excluded(format!(
                "{own} is a local network of this host, and no route names it explicitly"
            )),
            None => CaptureVerdict::NotCaptured("no route matches".to_owned()),
        },
        (None, Some(_), Err(why)) => CaptureVerdict::NotCaptured(why),
        (None, Some(mark), Ok(plane)) => {
            let mask = ruleset.mask;
            let mark = if plane == Plane::Tproxy { mask.service(mark) } else { mask.tunnel(mark) };
            CaptureVerdict::Captured { plane, mark }
        }
    };
    Explanation { outcome, candidates, trouble: None }
}

fn plane(ruleset: &Ruleset, flow: &FirstPacket) -> Result<Plane, String> {
    if flow.protocol != TCP {
        return match ruleset.tunnel {
            Some(_) => Ok(Plane::Iptun),
            None => Err("the IP tunnel is not running on this host, so only TCP is carried".to_owned()),
        };
    }
    if let Some(expression) = ruleset.tcp_lacks() {
        return Err(format!("the kernel has no nftables expression `{}`, so this TCP is dropped", expression.text()));
    }
    let family = Family::of(flow.dest);
    if ruleset.intercept.of(family).is_none() {
        return Err(format!("the TCP proxy has no listener for {}", family.name()));
    }
    if flow.interface.is_some() && ruleset.entry == TcpEntry::Forward && ruleset.tunnel.is_none() {
        return Err("the device of the IP tunnel is missing, so this TCP is dropped".to_owned());
    }
    Ok(Plane::Tproxy)
}

/// Returns the reason why this packet is never captured, if there is one (dataplane.md §8).
fn exclusion(ruleset: &Ruleset, host: &HostView, flow: &FirstPacket) -> Option<String> {
    let dest = flow.dest;
    if host.not_forwarded.contains(&dest) {
        return Some(format!("{dest} is an address of this host, or the broadcast address of one of its networks"));
    }
    if let Some((net, what)) = special_networks().find(|(net, _)| net.contains(&dest)) {
        return Some(format!("{dest} is {what} ({net})"));
    }
    let port = flow.dest_port.unwrap_or(0);
    let set = if flow.protocol == TCP { TCP } else { UDP };
    let hits = |p: &arctic_host::kernel::PeerSocket| p.ip == dest && p.protocol == flow.protocol && p.port == port;
    if ruleset.peers.iter().filter(|p| p.protocol == set).any(hits) {
        return Some(format!("{dest} port {port} is used by the agent of another peer"));
    }
    let bridge = flow.interface.as_ref().filter(|name| host.bridges.contains(*name));
    let bridge = bridge.filter(|_| {
        flow.protocol == TCP && ruleset.tcp_lacks().is_none() && ruleset.bridged.contains(&Family::of(dest))
    })?;
    Some(format!("br_netfilter is enabled, so TCP that arrives on bridge {bridge} cannot be captured"))
}

/// Collects the facts about this host that the capture rules depend on: its bridges, and the addresses that it does not
/// forward packets to. Those are its own addresses and the broadcast addresses of its networks.
fn view(host: &HostFacts) -> HostView {
    let nets = host.links.values().flat_map(|link| link.addresses.iter());
    let broadcast = |net: &IpNet| match net {
        IpNet::V4(v4) if v4.prefix_len() < 31 => Some(IpAddr::V4(v4.broadcast())),
        _ => None,
    };
    let not_forwarded = nets.flat_map(|net| [Some(net.addr()), broadcast(net)]).flatten().collect();
    let bridges = host.links.values().filter(|link| link.is_bridge()).map(|link| link.name.clone()).collect();
    HostView { not_forwarded, bridges, ..HostView::default() }
}

/// Uses a service's conditions to describe why its firewall rules are not installed.
fn inactive(status: &Status, service: ServiceId) -> String {
    let conditions = status.conditions.get(&service).map_or(&[][..], Vec::as_slice);
    let obstacle = conditions.iter().find(|c| c.status != ConditionStatus::Applied);
    obstacle.map_or_else(
        || "the service has not been applied yet".to_owned(),
        |c| format!("{}: {} ({})", c.reconciler.text(), c.message, c.reason),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{PeerId, Rng, UnixTime};
    use arctic_host::kernel::{
        Arrival, Capture, Expression, Intercept, MarkMask, Packet, PeerSocket, Shape, Tunnel, Verdict, classify,
    };
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const INTERFACES: [&str; 3] = ["eth0", "svc_a", "svc_b"];

    fn net(rng: &mut Rng) -> IpNet {
        if rng.below(4) == 0 {
            return format!("fd00:{}::/{}", rng.below(2), [16, 32, 128][rng.below(3) as usize])
                .parse::<IpNet>()
                .unwrap()
                .trunc();
        }
        let first = [10, 10, 10, 127, 224][rng.below(5) as usize];
        let text = format!("{first}.{}.{}.0/{}", rng.below(2), rng.below(2), [0, 8, 16, 24][rng.below(4) as usize]);
        text.parse::<IpNet>().unwrap().trunc()
    }

    fn address(rng: &mut Rng, v4: bool) -> IpAddr {
        if v4 {
            let first = [10, 10, 10, 10, 127, 224, 169][rng.below(7) as usize];
            let second = if first == 169 { 254 } else { rng.below(2) };
            return format!("{first}.{second}.{}.{}", rng.below(2), rng.below(3)).parse().unwrap();
        }
        let first = ["fd00", "fd00", "fd00", "fe80", "ff02"][rng.below(5) as usize];
        format!("{first}:{}::{}", rng.below(2), rng.below(2)).parse().unwrap()
    }

    fn ports(rng: &mut Rng) -> arctic_core::model::Ports {
        let lists = ["any", "any", "any", "tcp", "443", "tcp/400-9000", "udp/8080,icmp", "tcp/443,tcp/8080", "udp"];
        lists[rng.below(lists.len() as u64) as usize].parse().unwrap()
    }

    /// Generates heavily overlapping routes, each within one address family.
    fn routes(rng: &mut Rng) -> Vec<CompiledRoute> {
        let services: Vec<ServiceId> = (0..4).map(|n| ServiceId::mint(UnixTime::from_ms(n), rng)).collect();
        let target = PeerId::mint(UnixTime::from_ms(1), rng);
        let count = 1 + rng.below(12);
        (0..count)
            .map(|n| {
                let (source, mut dest) = ((rng.below(2) == 0).then(|| net(rng)), (rng.below(3) > 0).then(|| net(rng)));
                if source.is_some_and(|s| dest.is_some_and(|d| s.addr().is_ipv4() != d.addr().is_ipv4())) {
                    dest = None;
                }
                let interface = (rng.below(4) == 0).then(|| INTERFACES[rng.below(3) as usize].to_owned());
                let service = services[rng.below(4) as usize];
                let priority = rng.below(3) as u16;
                let (ports, automatic) = (ports(rng), service == services[0]);
                CompiledRoute {
                    service,
                    target,
                    route: Some(n as u32 + 1),
                    interface,
                    source,
                    dest,
                    ports,
                    priority,
                    automatic,
                }
            })
            .collect()
    }

    fn ruleset(routes: &[CompiledRoute], rng: &mut Rng) -> Ruleset {
        let mut sorted = Vec::from_iter(routes.iter().filter(|_| rng.below(8) > 0).cloned());
        sort_routes(&mut sorted);
        let mark = |r: &CompiledRoute| 1 + routes.iter().position(|o| o.service == r.service).unwrap() as u32;
        let captures = sorted.iter().map(|r| Capture {
            service: r.service,
            route: r.route,
            source: r.source,
            dest: r.dest,
            ports: r.ports.clone(),
            interface: r.interface.clone(),
            mark: mark(r),
        });
        let captures = captures.collect();
        let listener = |rng: &mut Rng| rng.below(5) > 0;
        let peer = PeerSocket { ip: address(rng, true), protocol: [TCP, UDP][rng.below(2) as usize], port: 8080 };
        Ruleset {
            mask: MarkMask::default(),
            intercept: Intercept {
                v4: listener(rng).then(|| "127.0.0.1:61999".parse().unwrap()),
                v6: listener(rng).then(|| "[::1]:61999".parse().unwrap()),
            },
            peers: BTreeSet::from([peer]),
            captures,
            own_networks: (0..rng.below(3)).map(|_| net(rng)).collect(),
            tunnel: listener(rng).then(|| Tunnel { device: "arctic-tun0".into(), index: 7 }),
            bridged: Family::BOTH.into_iter().filter(|_| rng.below(3) == 0).collect(),
            lacks: Expression::ALL.into_iter().filter(|_| rng.below(12) == 0).collect(),
            engine_answers: listener(rng),
            has_labels: listener(rng),
            can_count: true,
            ..Ruleset::default()
        }
    }

    #[test]
    fn only_a_narrow_route_captures_the_outer_packets_of_a_line() {
        let route = routes(&mut Rng::from_seed([1; 32])).remove(0);
        let line = [OuterPackets::SentTo { far_end: "192.0.2.1/32".parse().unwrap(), protocol: UDP, port: Some(4789) }];
        let is_captured = |dest: &str, port, is_own| {
            let route = CompiledRoute { dest: dest.parse().ok(), ..route.clone() };
            let outcome = CaptureVerdict::Captured { plane: Plane::Iptun, mark: 1 };
            let mut explained =
                Explanation { outcome, candidates: vec![Candidate { route, reason: Reason::Wins }], trouble: None };
            let [source, dest] = ["198.51.100.2", "192.0.2.1"].map(|ip| ip.parse().unwrap());
            let flow = FirstPacket { source, dest, protocol: UDP, dest_port: Some(port), interface: None };
            explained.exempt_outer_packet(&line, &flow, is_own);
            explained.winner().is_some()
        };
        assert!(!is_captured("0.0.0.0/0", 4789, true));
        assert!(is_captured("0.0.0.0/0", 53, true) && is_captured("0.0.0.0/0", 4789, false));
        assert!(is_captured("192.0.2.0/24", 4789, true));
    }

    fn flow(rng: &mut Rng) -> FirstPacket {
        let v4 = rng.below(4) > 0;
        FirstPacket {
            source: address(rng, v4),
            dest: address(rng, v4),
            protocol: [TCP, TCP, UDP, 1][rng.below(4) as usize],
            dest_port: Some([443, 8080, 67][rng.below(3) as usize]),
            interface: (rng.below(2) == 0).then(|| INTERFACES[rng.below(3) as usize].to_owned()),
        }
    }

    /// Returns the verdict of the compiled nftables rules for `flow`.
    fn by_the_rules(ruleset: &Ruleset, shape: Shape, host: &HostView, flow: &FirstPacket) -> Verdict {
        let packet = Packet {
            arrival: match flow.interface.clone() {
                Some(interface) => Arrival::Entered { interface },
                None => Arrival::Local,
            },
            source: flow.source,
            dest: flow.dest,
            protocol: flow.protocol,
            dest_port: flow.dest_port.unwrap_or(0),
            mark: 0,
            reply: false,
            opening: true,
            connection_mark: Some(0),
            transparent_socket: false,
        };
        classify(&ruleset.program_in(shape), &packet, host)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn explain_the_compiled_rules_and_the_engines_agree(seed in any::<[u8; 32]>(), maps in any::<bool>(), tier in 0usize..3) {
            let shape =
                if maps { Shape { list_max_rules: 0, tier_max_rules: tier } } else { Shape::default() };
            let mut rng = Rng::from_seed(seed);
            let mut routes = routes(&mut rng);
            let ruleset = ruleset(&routes, &mut rng);
            let host = HostView {
                not_forwarded: BTreeSet::from([address(&mut rng, true)]),
                bridges: BTreeSet::from([INTERFACES[0].to_owned()]),
                listener_v4: true,
                listener_v6: true,
                alive: true,
            };
            sort_routes(&mut routes);
            let is_installed = |r: &&CompiledRoute| ruleset.captures.iter().any(|c| c.route == r.route);
            let mut engines = arctic_core::routing::Forwarding::with_routes(routes.iter().filter(is_installed).cloned().collect());
            engines.own_networks.clone_from(&ruleset.own_networks);
            for _ in 0..20 {
                let flow = flow(&mut rng);
                let entry = [TcpEntry::Input, TcpEntry::Forward][rng.below(2) as usize];
                let ruleset = Ruleset { entry, ..ruleset.clone() };
                let effect = crate::Effect::of(&ruleset);
                let explained = judge(routes.clone(), &effect, &host, &flow, |_| String::new());
                let done = by_the_rules(&ruleset, shape, &host, &flow);
                match (&explained.outcome, &done) {
                    (CaptureVerdict::Captured { mark, .. }, Verdict::Captured { mark: set, comment }) => {
                        let winner = explained.winner().unwrap();
                        prop_assert_eq!(mark, set);
                        let chosen = engines.route_for(flow.source, flow.destination(), flow.interface.as_deref());
                        prop_assert_eq!(chosen, Some(winner));
                        prop_assert_eq!(&format!("{}/{}", winner.service, winner.route.unwrap()), comment);
                    }
                    (CaptureVerdict::Excluded(_), Verdict::Excluded(_)) => prop_assert!(explained.winner().is_none()),
                    (CaptureVerdict::NotCaptured(_), Verdict::Plain) => prop_assert!(explained.winner().is_none()),
                    (CaptureVerdict::NotCaptured(why), Verdict::Dropped) => prop_assert!(why.ends_with("TCP is dropped")),
                    // A forwarded SYN meets the capture rules for datagrams, so a rule must exempt a family without a listener.
                    (CaptureVerdict::NotCaptured(why), Verdict::Excluded(_))
                        if ruleset.tcp_device().is_some() && flow.protocol == TCP && plane(&ruleset, &flow).is_err() =>
                    {
                        prop_assert!(explained.winner().is_none(), "{}", why);
                    }
                    // An exclusion needs no rule if no route would capture the packet.
                    (CaptureVerdict::Excluded(_), Verdict::Plain)
                        if explained.candidates.iter().all(|c| matches!(c.reason, Reason::Mismatch(_) | Reason::Inactive(_))) => {}
                    // Nor does it need one if this host cannot carry the packet's protocol or family.
                    (CaptureVerdict::Excluded(_), Verdict::Plain) if plane(&effect, &flow).is_err() => {
                        prop_assert!(explained.winner().is_none());
                    }
                    // The packet goes to a local network, and another exclusion may also apply to it.
                    (CaptureVerdict::NotCaptured(_) | CaptureVerdict::Excluded(_), Verdict::Plain | Verdict::Excluded(_))
                        if network_of(&ruleset.own_networks, flow.dest).is_some() =>
                    {
                        prop_assert!(explained.winner().is_none());
                    }
                    _ => prop_assert!(false, "{:?} but {:?} for {:?} by {:?}", explained.outcome, done, flow, ruleset),
                }
            }
        }
    }

    #[test]
    fn an_inactive_route_does_not_change_which_installed_route_wins() {
        let sample = routes(&mut Rng::from_seed([1; 32])).remove(0);
        let route = |id, dest: &str, automatic| CompiledRoute {
            route: Some(id),
            source: None,
            dest: dest.parse().ok(),
            interface: None,
            ports: Default::default(),
            automatic,
            ..sample.clone()
        };
        let written = route(1, "10.1.0.0/16", false);
        let inner_offer = route(2, "10.1.1.0/24", true);
        let mut all = vec![written.clone(), inner_offer.clone(), route(3, "10.1.0.0/16", true)];
        sort_routes(&mut all);
        assert_eq!(all[0], inner_offer, "the third route makes the written one yield");

        let capture = |CompiledRoute { service, route, source, dest, ports, interface, .. }| Capture {
            service,
            route,
            source,
            dest,
            ports,
            interface,
            mark: 1,
        };
        let ruleset = Ruleset {
            captures: vec![capture(written.clone()), capture(inner_offer)],
            tunnel: Some(Tunnel { device: "arctic-tun0".into(), index: 7 }),
            ..Ruleset::default()
        };
        let [source, dest] = ["10.9.0.1", "10.1.1.1"].map(|ip| ip.parse().unwrap());
        let flow = FirstPacket { source, dest, protocol: UDP, dest_port: Some(53), interface: None };

        let explained = judge(all, &ruleset, &HostView::default(), &flow, |_| String::new());
        assert_eq!(explained.winner(), Some(&written));
    }

    #[test]
    fn each_candidate_says_why_it_loses() {
        let mut rng = Rng::from_seed([3; 32]);
        let service = ServiceId::mint(UnixTime::from_ms(1), &mut rng);
        let target = PeerId::mint(UnixTime::from_ms(1), &mut rng);
        let route = |id, source: Option<&str>, dest: Option<&str>, priority| CompiledRoute {
            service,
            target,
            route: Some(id),
            interface: None,
            source: source.map(|s| s.parse().unwrap()),
            dest: dest.map(|s| s.parse().unwrap()),
            priority,
            automatic: false,
            ports: Default::default(),
        };
        let mut routes = vec![
            route(1, Some("10.1.0.0/16"), Some("192.168.100.0/24"), 200),
            route(2, Some("10.0.0.0/8"), Some("192.168.100.0/24"), 100),
            route(3, Some("10.0.0.0/8"), Some("192.168.0.0/16"), 100),
            route(4, Some("10.2.0.0/16"), None, 100),
            route(5, None, Some("172.16.0.0/12"), 100),
            route(6, None, Some("fd00::/8"), 100),
            route(7, Some("10.0.0.0/8"), None, 100),
        ];
        sort_routes(&mut routes);
        let captures = routes.iter().filter(|r| r.route != Some(7)).map(|r| Capture {
            service,
            route: r.route,
            source: r.source,
            dest: r.dest,
            ports: r.ports.clone(),
            interface: None,
            mark: 1,
        });
        let intercept = Intercept { v4: Some("127.0.0.1:1".parse().unwrap()), v6: None };
        let ruleset = Ruleset { captures: captures.collect(), intercept, ..Ruleset::default() };
        let flow = FirstPacket {
            source: "10.1.2.3".parse().unwrap(),
            dest: "192.168.100.9".parse().unwrap(),
            protocol: TCP,
            dest_port: Some(443),
            interface: None,
        };
        let explained = judge(routes, &ruleset, &HostView::default(), &flow, |_| "why".into());
        let reasons: Vec<(u32, &Reason)> =
            explained.candidates.iter().map(|c| (c.route.route.unwrap(), &c.reason)).collect();
        let first = explained.winner().unwrap().clone();
        let less = |criterion| Reason::LessPreferred(first.clone(), criterion);
        assert_eq!(
            reasons,
            [
                (1, &Reason::Wins),
                (2, &less(Criterion::SourceLength)),
                (3, &less(Criterion::SourceLength)),
                (4, &Reason::Mismatch(Mismatch::SourceOutside)),
                (7, &Reason::Inactive("why".into())),
                (5, &Reason::Mismatch(Mismatch::DestOutside)),
                (6, &Reason::Mismatch(Mismatch::OtherFamily)),
            ]
        );
        let udp = judge(vec![first], &ruleset, &HostView::default(), &FirstPacket { protocol: UDP, ..flow }, |_| {
            String::new()
        });
        assert_eq!(udp.candidates[0].reason, Reason::NotCarried);
        assert!(matches!(udp.outcome, CaptureVerdict::NotCaptured(why) if why.contains("only TCP")));
    }
}
