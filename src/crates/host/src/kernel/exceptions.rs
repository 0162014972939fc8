//! The traffic that wide routes leave to plain routing (dataplane.md §8).
//!
//! A route yields to an exception if it leaves the packets that match the exception to plain routing. Such a packet jumps to a
//! chain with only the routes that do not yield, so an exception never takes traffic from a narrower or a fail-closed route.

use super::{
    Action, Capture, Chain, Covers, Elements, Family, Jump, Key, LOOPBACK, MarkMask, Match, Rule, Ruleset, Set, Shape,
    captures::{Captured, Take},
    own::OwnNetworks,
};
use arctic_core::{
    model::{Destination, Ports, RouteId, ServiceId},
    routing::{is_default_route, overlap},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

/// Selects packets. An absent field matches all of them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selector {
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    pub ports: Ports,
    pub interface: Option<String>,
    /// The value and the mask of another program's fwmark.
    pub mark: Option<(u32, u32)>,
    /// Whether the selector matches only forwarded packets, and none that this host sends itself.
    pub is_only_forwarded: bool,
}

impl Selector {
    pub fn to(dest: IpNet) -> Self {
        Self { dest: Some(dest), ..Self::default() }
    }

    pub fn matches_unmarked(&self) -> bool {
        self.mark.is_none_or(|(value, _)| value == 0)
    }

    /// Returns whether the selector matches `packet`. The fwmark that another program would set is unknown, and is taken to be 0.
    fn selects(&self, packet: &Arriving<'_>) -> bool {
        self.source.is_none_or(|net| net.contains(&packet.source))
            && self.dest.is_none_or(|net| net.contains(&packet.to.ip))
            && self.ports.matches(packet.to)
            && self.interface.as_deref().is_none_or(|name| packet.interface == Some(name))
            && self.matches_unmarked()
            && !(self.is_only_forwarded && packet.is_own)
    }

    /// Returns the conditions of each rule that the selector needs.
    pub(super) fn conditions(&self, mask: MarkMask) -> Vec<Vec<Match>> {
        let mut all = Vec::from_iter(self.interface.clone().map(Match::EnteredBy));
        all.extend(self.mark.map(|(value, mask)| Match::Mark { value, mask }));
        if !all.is_empty() {
            // A flow that is already in the tunnel stays there. Moving it to plain routing means deleting its NAT binding, and
            // conntrack records neither the interface nor the fwmark by which the agent could find that entry.
            all.push(Match::ConnectionMarkIsNot { value: mask.carried(), mask: mask.bits() });
        }
        all.extend(self.source.map(Match::Source).into_iter().chain(self.dest.map(Match::Dest)));
        all.extend(self.is_only_forwarded.then_some(Match::SourceNotLocal));
        if self.ports.is_any() {
            return vec![all];
        }
        self.ports
            .entries()
            .map(|(protocol, range)| {
                let ports = range.iter().flat_map(|r| [Match::DestPortFrom(*r.start()), Match::DestPortTo(*r.end())]);
                all.iter().cloned().chain([Match::Protocol(protocol)]).chain(ports).collect()
            })
            .collect()
    }
}

/// The first packet of a flow.
pub struct Arriving<'a> {
    pub source: IpAddr,
    pub to: Destination,
    pub interface: Option<&'a str>,
    pub is_own: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    DirectRoute(ServiceId, RouteId),
    HostRoute,
    /// The host's policy rule with this priority.
    HostRule(u32),
    NameServer,
    PeerAddress,
    Firewall,
    TargetDown,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DirectRoute(service, route) => write!(f, "route {route} of service {service} is direct"),
            Self::HostRoute => f.write_str("this host has a more specific route"),
            Self::HostRule(priority) => write!(f, "policy rule {priority} of this host comes first"),
            Self::NameServer => f.write_str("the destination is a name server of this host"),
            Self::PeerAddress => f.write_str("the destination is the address of a peer"),
            Self::Firewall => f.write_str("the firewall does not let this interface into the tunnel"),
            Self::TargetDown => f.write_str("the service fails open, and its target does not respond"),
        }
    }
}

/// The routes that yield to an exception. Each scope includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Failed,
    Defaults,
    /// Every route for everything, and every route whose destination prefix has at most this length.
    UpTo(u8),
}

impl Scope {
    fn of((selector, cause): &(Selector, Cause)) -> Self {
        match cause {
            Cause::DirectRoute(..) => Self::UpTo(selector.dest.map_or(0, |net| net.prefix_len())),
            Cause::TargetDown => Self::Failed,
            _ => Self::Defaults,
        }
    }

    fn chain(self, prefix: &str) -> String {
        match self {
            Self::Failed => format!("{prefix}fail_open"),
            Self::Defaults => format!("{prefix}host_first"),
            Self::UpTo(length) => format!("{prefix}direct_{length}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exceptions {
    pub list: Vec<(Selector, Cause)>,
    /// The routes that yield to the host's own routing.
    pub defaults: BTreeSet<(ServiceId, RouteId)>,
    /// The services that fail open at the moment.
    pub failed: BTreeSet<ServiceId>,
    pub fail_closed: BTreeSet<ServiceId>,
}

impl Exceptions {
    fn yields(&self, capture: &Capture, scope: Scope) -> bool {
        let is_for_everything = capture.dest.is_none_or(is_default_route);
        let has_failed = is_for_everything && self.failed.contains(&capture.service);
        let is_in_scope = match scope {
            Scope::Failed => has_failed,
            Scope::Defaults => {
                has_failed
                    || is_for_everything
                        && capture.route.is_some_and(|route| self.defaults.contains(&(capture.service, route)))
            }
            Scope::UpTo(length) => is_for_everything || capture.dest.is_some_and(|net| net.prefix_len() <= length),
        };
        is_in_scope && !capture.blocks() && !self.fail_closed.contains(&capture.service)
    }

    /// Returns the cause of the exception that leaves a packet to plain routing, or `None` if no exception matches the packet or
    /// a matching route in `captures` does not yield to it.
    pub fn cause_for(&self, captures: &[Capture], packet: &Arriving<'_>) -> Option<Cause> {
        let exception =
            self.list.iter().filter(|(selector, _)| selector.selects(packet)).max_by_key(|found| Scope::of(found))?;
        self.all_yield(captures, packet, Scope::of(exception)).then_some(exception.1)
    }

    /// Returns whether an exception might leave a tracked flow to plain routing. Conntrack records neither the interface nor the
    /// fwmark of the flow's packets, so an exception's conditions on those two are assumed to match.
    pub fn may_exempt(&self, captures: &[Capture], source: IpAddr, to: Destination) -> bool {
        let packet = Arriving { source, to, interface: None, is_own: false };
        let widened = |selector: &Selector| Selector { interface: None, mark: None, ..selector.clone() };
        let selecting = self.list.iter().filter(|(selector, _)| widened(selector).selects(&packet));
        selecting.map(Scope::of).max().is_some_and(|scope| self.all_yield(captures, &packet, scope))
    }

    fn all_yield(&self, captures: &[Capture], packet: &Arriving<'_>, scope: Scope) -> bool {
        let mut matching = captures.iter().filter(|capture| {
            let Capture { source, dest, ports, interface, .. } = (*capture).clone();
            Selector { source, dest, ports, interface, ..Selector::default() }.selects(packet)
        });
        matching.all(|capture| capture.interface.is_none() && self.yields(capture, scope))
    }

    /// Returns whether a route yields to the host's own routing, which includes the sockets that are bound to an interface.
    pub(super) fn yields_to_host(&self, capture: &Capture) -> bool {
        self.yields(capture, Scope::Defaults)
    }
}

/// Compiles routes together with their exceptions, and with those for the host's own networks.
pub(super) struct Routes<'a> {
    pub ruleset: &'a Ruleset,
    /// The rules to apply last, to a packet that matches an exception or a local network and that no route has captured.
    pub last: Vec<Rule>,
}

impl Routes<'_> {
    pub(crate) fn compile<'a>(
        &self,
        prefix: &str,
        captures: impl IntoIterator<Item = &'a Capture>,
        take_of: &dyn Fn(&Capture, Family) -> Option<Take>,
        shape: Shape,
    ) -> Captured {
        let captures = Vec::from_iter(captures);
        let own = OwnNetworks { networks: &self.ruleset.own_networks, last: self.last.clone() };
        let mut all = own.compile(prefix, captures.iter().copied(), take_of, shape);
        if captures.is_empty() || self.ruleset.exceptions.list.is_empty() {
            return all;
        }
        let mut by_scope = BTreeMap::<_, Vec<_>>::new();
        self.ruleset
            .exceptions
            .list
            .iter()
            .for_each(|exception| by_scope.entry(Scope::of(exception)).or_default().push(exception));
        let mut rules = vec![
            Rule::new([Match::Reply], Action::Return, "return the replies of a carried flow the way that it came"),
            Rule::new(
                [Match::EnteredBy(LOOPBACK.to_owned())],
                Action::Return,
                "skip what the output chain has captured",
            ),
        ];
        for (scope, exceptions) in by_scope.into_iter().rev() {
            let name = scope.chain(prefix);
            rules.extend(self.jumps_to(&name, &exceptions, shape, &mut all.maps));
            let may_match = |capture: &Capture| {
                exceptions
                    .iter()
                    .any(|(selector, _)| selector.dest.zip(capture.dest).is_none_or(|(a, b)| overlap(a, b)))
            };
            let kept = captures
                .iter()
                .copied()
                .filter(|c| c.interface.is_none() && !self.ruleset.exceptions.yields(c, scope) && may_match(c));
            let mut inner = own.compile(&format!("{name}_"), kept, take_of, shape);
            inner.rules.extend(self.last.iter().cloned());
            inner.rules.push(Rule::new([], Action::Accept, "leave an exception to plain routing"));
            all.maps.append(&mut inner.maps);
            all.chains.append(&mut inner.chains);
            all.chains.push(Chain::regular(&name, inner.rules));
        }
        let name = format!("{prefix}exceptions");
        all.chains.push(Chain::regular(&name, rules));
        all.rules.insert(0, Rule::new([], Action::Jump(name), "look for an exception to the wide routes"));
        all
    }

    /// Returns the rules that lead to `chain`. Many destinations of one prefix length share a map.
    fn jumps_to(&self, chain: &str, exceptions: &[&(Selector, Cause)], shape: Shape, maps: &mut Vec<Set>) -> Vec<Rule> {
        let (mut rules, mut tiers) = (vec![], BTreeMap::<_, BTreeMap<_, _>>::new());
        let rule = |matches, cause: &Cause| Rule {
            matches,
            action: Action::Jump(chain.to_owned()),
            comment: cause.to_string(),
        };
        for (selector, cause) in exceptions {
            match selector.dest.filter(|dest| *selector == Selector::to(*dest)) {
                Some(dest) => {
                    _ = tiers.entry((Family::of(dest.addr()), dest.prefix_len())).or_default().insert(dest, cause)
                }
                None => {
                    rules.extend(selector.conditions(self.ruleset.mask).into_iter().map(|matches| rule(matches, cause)))
                }
            }
        }
        for ((family, length), tier) in tiers {
            if tier.len() <= shape.tier_max_rules {
                rules.extend(tier.into_iter().map(|(dest, cause)| rule(vec![Match::Dest(dest)], cause)));
                continue;
            }
            let (map, key) = (format!("{chain}_to_{}_{length}", family.name()), Key::Dest(family, length));
            let jumps =
                tier.into_keys().map(|dest| Jump { covers: Covers::Net(dest), chain: chain.to_owned(), comment: None });
            maps.push(Set::new(&map, Elements::Jumps { key, jumps: jumps.collect() }));
            rules.push(Rule::new(
                [Match::Family(family)],
                Action::JumpBy { map, key },
                "look up the exception in a map",
            ));
        }
        rules
    }
}
