//! Computes the plan, which is the list of changes that make the cluster match a compose file (compose.md §3). The same
//! inputs always give the same plan.

mod pairing;

use super::{
    live::{Contact, Live, LivePeer, LiveRoute, LiveService},
    model::{ClusterFile, Peer, Route, Service, Site, Uplink, route_words},
    options::{CLASS, FAIL_OPEN, option_changes},
    sites,
    steps::{
        Step, create_steps, delete_step, join_steps, policy_steps, replace_steps, site_steps, update_steps, uplink_step,
    },
};
use arctic_core::model::{
    PeerId, Ports, ROUTES_PER_SERVICE_MAX, RouteId, ServiceOptions, ServiceSettings, TrafficClass, json_words,
    same_name, shell_word,
};
use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The JSON key for a service's fallback targets in an API request. The API expects peer ids, but a compose plan stores
/// peer names under this key until it is executed, because some of those peers may not have joined yet.
pub const FALLBACKS: &str = "fallback_peer_ids";

/// The compose file's field for the target peers of a service.
const TARGET: &str = "target_peer";
/// How many changes the one-line summary of a compose plan ([`Plan::in_brief`]) lists by name. Further changes are only
/// counted.
const BRIEF: usize = 3;

json_words! {
    pub enum Symbol {
        Create, "+";
        Change, "~";
        Delete, "-";
        Replace, "-/+";
        Keep, "=";
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub changes: Vec<Change>,
    pub warnings: Vec<String>,
}

/// The planned change to one peer or service, with its details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Change {
    pub symbol: Symbol,
    /// The kind of object that changes: `peer`, `policy`, `site` or `service`.
    pub kind: &'static str,
    pub name: String,
    /// A short description of a planned change, or of the peer or service that it affects.
    pub about: String,
    pub fields: Vec<FieldChange>,
    pub routes: Vec<RouteChange>,
    /// The names of the peers that a planned change affects.
    pub peers: Vec<String>,
    /// Whether the change closes connections that run through the service.
    pub cuts_flows: bool,
    /// The command that the plan suggests for removing a peer that is not in the compose file, because compose never
    /// removes peers itself.
    pub command: Option<String>,
    /// The API write steps that execute this planned change. The function `steps` orders the steps of all changes.
    #[serde(skip)]
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FieldChange {
    pub field: String,
    pub old: Value,
    pub new: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RouteChange {
    pub symbol: Symbol,
    pub source_cidr: Option<IpNet>,
    pub dest_cidr: Option<IpNet>,
    #[serde(skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    /// The route's current priority, if the route already exists.
    pub old_priority: Option<u16>,
    pub priority: u16,
    pub id: Option<RouteId>,
    #[serde(skip)]
    pub version: u64,
    /// The route's new class, if that changes.
    #[serde(skip)]
    pub class: Option<Option<TrafficClass>>,
    #[serde(skip)]
    pub direct: Option<bool>,
    #[serde(skip)]
    pub yields: Option<bool>,
}

impl RouteChange {
    pub fn words(&self) -> String {
        route_words(self.source_cidr, self.dest_cidr, &self.ports)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub add: usize,
    pub change: usize,
    pub delete: usize,
}

impl Plan {
    pub fn counts(&self) -> Counts {
        let count = |symbols: &[Symbol]| self.changes.iter().filter(|c| symbols.contains(&c.symbol)).count();
        Counts {
            add: count(&[Symbol::Create, Symbol::Replace]),
            change: count(&[Symbol::Change]),
            delete: count(&[Symbol::Delete, Symbol::Replace]),
        }
    }
    /// Returns whether the compose plan changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.iter().all(|c| c.symbol == Symbol::Keep)
    }
    /// Summarizes the changes in one line, such as `+ service a, ~ peer b and 3 more`.
    pub fn in_brief(&self) -> String {
        let changes: Vec<_> = self.changes.iter().filter(|c| c.symbol != Symbol::Keep).collect();
        let named = changes.iter().take(BRIEF).map(|c| format!("{} {} {}", c.symbol.text(), c.kind, c.name));
        let text = named.collect::<Vec<_>>().join(", ");
        match changes.len().saturating_sub(BRIEF) {
            0 => text,
            more => format!("{text} and {more} more"),
        }
    }
    /// Returns the plan's last line, such as `Plan: 2 to add, 1 to change, 0 to delete`.
    pub fn summary(&self) -> String {
        let Counts { add, change, delete } = self.counts();
        format!("Plan: {add} to add, {change} to change, {delete} to delete")
    }
}

/// Computes the changes that make the cluster state `live` match the compose file `file`. `contacts` has one entry for
/// each peer in the file, in the same order.
pub fn plan(file: &ClusterFile, live: &Live, contacts: &[Contact], prune: bool) -> Plan {
    let matched: Vec<Option<&LivePeer>> =
        file.peers.iter().zip(contacts).map(|(peer, contact)| find_peer(peer, *contact, live)).collect();
    let planning = Planning { file, live, contacts, matched, prune };
    let mut warnings = Vec::new();
    let mut changes = planning.peers(&mut warnings);
    let policy = planning.policy();
    if policy.is_none() {
        warnings.extend(sites::comments_on(&live.policy, "the cluster"));
    }
    // The policy comes first, so that it is in force when new offers appear.
    changes.extend(policy);
    changes.extend(planning.sites(&changes));
    changes.extend(planning.services());
    Plan { changes, warnings }
}

/// Returns the differences between the file and the cluster that remain after the plan has been carried out.
pub fn lasting_differences(file: &ClusterFile, live: &Live, plan: &Plan, prune: bool) -> Vec<String> {
    let mut remarks = sites::comments_on(&live.policy, "the cluster");
    remarks.extend(live.peers.iter().flat_map(sites::rule_warnings));
    remarks.extend(file.peers.iter().map(|peer| left_alone(&peer.name)));
    let has_policy = |name: &str| file.peers.iter().any(|peer| peer.name == name && peer.site.policy.is_some());
    let of_peer = |Change { name, symbol, .. }: &Change| match symbol {
        Symbol::Keep if prune => Some(format!("peer {name} is a member, but the file does not list it")),
        Symbol::Create if has_policy(name) => {
            Some(format!("peer {name} is new, and only root there can set its policy"))
        }
        _ => None,
    };
    let of_peers = plan.changes.iter().filter(|change| change.kind == "peer").filter_map(of_peer);
    plan.warnings.iter().filter(|warning| !remarks.contains(warning)).cloned().chain(of_peers).collect()
}

/// Matches a peer of the compose file to an existing peer of the cluster. The match uses the id that the peer's agent
/// reported, or the peer's name if that agent is unreachable.
fn find_peer<'l>(peer: &Peer, contact: Contact, live: &'l Live) -> Option<&'l LivePeer> {
    match contact {
        Contact::Bootstrapped(id) => live.peer(id),
        Contact::Unbootstrapped => None,
        Contact::Unreachable => live.peers.iter().find(|p| same_name(&p.name, &peer.name)),
    }
}

struct Planning<'a> {
    file: &'a ClusterFile,
    live: &'a Live,
    contacts: &'a [Contact],
    matched: Vec<Option<&'a LivePeer>>,
    prune: bool,
}

impl Planning<'_> {
    fn peers(&self, warnings: &mut Vec<String>) -> Vec<Change> {
        let listed = self.file.peers.iter().zip(self.contacts).zip(&self.matched);
        let mut changes: Vec<Change> =
            listed.filter_map(|((peer, contact), live)| self.peer(peer, *contact, *live, warnings)).collect();
        let unlisted = self.live.peers.iter().filter(|p| !self.matched.iter().flatten().any(|m| m.id == p.id));
        changes.extend(unlisted.map(|peer| Change {
            command: Some(format!("arctic peers delete {}", self.argument_of(peer))),
            ..change(Symbol::Keep, "peer", &peer.name, "not in the file, kept".to_owned(), Vec::new())
        }));
        changes
    }

    /// Returns how a suggested shell command should refer to a peer: normally by its shell-quoted name. The id is used
    /// instead if the name starts with a dash, or if another peer in the cluster or the compose file has the same name.
    fn argument_of(&self, peer: &LivePeer) -> String {
        let live = self.live.peers.iter().filter(|p| p.id != peer.id).map(|p| &p.name);
        let mut others = live.chain(self.file.peers.iter().map(|p| &p.name));
        let by_id = peer.name.starts_with('-') || others.any(|name| same_name(name, &peer.name));
        if by_id { peer.id.to_string() } else { shell_word(&peer.name) }
    }

    fn peer(
        &self,
        peer: &Peer,
        contact: Contact,
        live: Option<&LivePeer>,
        warnings: &mut Vec<String>,
    ) -> Option<Change> {
        let Some(live) = live else {
            // A restricted member that poses as a new agent must not be added as an administrator.
            let is_restricted_namesake = |live: &LivePeer| live.id.is_restricted() && same_name(&live.name, &peer.name);
            let (about, bootstrap) = match contact {
                Contact::Unreachable => {
                    warnings.push(format!(
                        "peer {} is skipped, because it is unreachable and not a member of the cluster",
                        peer.name
                    ));
                    return None;
                }
                _ if peer.site.restricted.unwrap_or_else(|| self.live.peers.iter().any(is_restricted_namesake)) => {
                    warnings.push(format!(
                        "peer {} is skipped, because a restricted member joins with `arctic peers invite --restricted`",
                        peer.name
                    ));
                    return None;
                }
                Contact::Unbootstrapped => ("bootstrap and add", true),
                Contact::Bootstrapped(_) => ("add", false),
            };
            let endpoints: Vec<String> = peer.endpoints.iter().map(ToString::to_string).collect();
            let about = format!("{}, {about}", endpoints.join(" "));
            let (fields, on_uplinks) = self.uplinks(peer, &[]);
            let steps = [join_steps(&peer.name, bootstrap), on_uplinks].concat();
            let change = change(Symbol::Create, "peer", &peer.name, about, steps);
            return Some(Change { fields, peers: vec![peer.name.clone()], ..change });
        };
        self.compare_fixed(peer, live, warnings);
        warnings.extend(sites::warnings(peer, live));
        if contact == Contact::Bootstrapped(live.id) && !live.views.contains_key(&live.id) {
            warnings.push(left_alone(&peer.name));
        }
        let is_asked = contact == Contact::Bootstrapped(live.id) && live.views.contains_key(&live.id);
        let (mut fields, steps) = if is_asked { self.uplinks(peer, &live.uplinks) } else { Default::default() };
        let mut viewers = Vec::new();
        for viewer in self.viewers() {
            let seen = live.views.get(&viewer.id);
            let by = viewer.name.clone();
            let before = fields.len();
            if seen.is_none_or(|v| v.name != peer.name) {
                fields.push(field(format!("name on {by}"), json!(seen.map(|v| &v.name)), json!(peer.name)));
            }
            if viewer.id != live.id && seen.is_none_or(|v| v.qos_enabled != peer.qos_enabled) {
                fields.push(field(
                    format!("qos_enabled on {by}"),
                    json!(seen.map(|v| v.qos_enabled)),
                    json!(peer.qos_enabled),
                ));
            }
            if fields.len() > before {
                viewers.push(self.listed_name(viewer.id).unwrap_or(by));
            }
        }
        if fields.is_empty() {
            return None;
        }
        let change = change(Symbol::Change, "peer", &peer.name, live.id.to_string(), steps);
        Some(Change { fields, peers: viewers, ..change })
    }

    /// Returns the changes that give a peer the uplinks that the file lists, and their steps. Deletions come last, so
    /// that the host always has an uplink.
    fn uplinks(&self, peer: &Peer, live: &[Uplink]) -> (Vec<FieldChange>, Vec<Step>) {
        let Some(wanted) = &peer.uplinks else { return Default::default() };
        let find = |all: &[Uplink], name: &str| all.iter().find(|uplink| uplink.name == name).cloned();
        let unlisted = live.iter().filter(|uplink| self.prune && find(wanted, &uplink.name).is_none());
        let changed = wanted.iter().chain(unlisted).filter_map(|Uplink { name, .. }| {
            let (old, new) = (find(live, name), find(wanted, name));
            let words = |uplink: &Option<Uplink>| json!(uplink.as_ref().map(Uplink::words));
            let field = field(format!("uplink {name}"), words(&old), words(&new));
            (old != new).then(|| (field, uplink_step(&peer.name, name, new.as_ref().map(Uplink::body))))
        });
        changed.unzip()
    }

    /// Warns if a peer's endpoints or API access mode differ from the compose file, because the API cannot change them.
    fn compare_fixed(&self, peer: &Peer, live: &LivePeer, warnings: &mut Vec<String>) {
        let words =
            |list: &[arctic_core::model::Endpoint]| list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        // An agent that does not know its own address is listed with the one at which the CLI has called it.
        if live.endpoints.iter().any(|known| known.host() != "localhost")
            && !peer.endpoints.iter().all(|e| live.endpoints.contains(e))
        {
            let (live, file) = (words(&live.endpoints), words(&peer.endpoints));
            warnings.push(format!(
                "peer {} has the endpoints {live}, but the file lists {file}; compose does not change endpoints",
                peer.name
            ));
        }
        if let (Some(wanted), Some(is)) = (peer.api_access, live.api_access)
            && wanted != is
        {
            let (is, wanted) = (is.text(), wanted.text());
            warnings.push(format!(
                "peer {} has api_access {is}, but the file expects {wanted}; this can only be changed on the \
                 peer's own host",
                peer.name
            ));
        }
    }

    /// Returns each peer of the compose file that responded with its own peer list, in the file's order. Only for these
    /// peers can compose compare the locally stored names and QoS settings with the file.
    fn viewers(&self) -> Vec<&LivePeer> {
        let reached = self.matched.iter().zip(self.contacts).filter(|(_, c)| matches!(c, Contact::Bootstrapped(_)));
        reached.filter_map(|(live, _)| *live).filter(|live| live.views.contains_key(&live.id)).collect()
    }

    fn listed_name(&self, id: PeerId) -> Option<String> {
        let at = self.matched.iter().position(|m| m.is_some_and(|m| m.id == id))?;
        self.file.peers.get(at).map(|p| p.name.clone())
    }

    fn peer_id(&self, name: &str) -> Option<PeerId> {
        let at = self.file.peers.iter().position(|p| p.name == name)?;
        self.matched.get(at).copied().flatten().map(|p| p.id)
    }

    /// Returns a peer's name in the compose file, or its name in the cluster if the file does not list it.
    fn name_of(&self, id: PeerId) -> String {
        self.listed_name(id).unwrap_or_else(|| self.live.peer_name(id))
    }

    fn policy(&self) -> Option<Change> {
        let wanted = Some(&self.file.policy).filter(|wanted| wanted.is_some() || self.prune)?;
        let fields = sites::policy_changes(&self.live.respelled(wanted, false), &self.live.policy);
        let symbol = if wanted.is_some() { Symbol::Change } else { Symbol::Delete };
        let about = match wanted.as_deref().is_some_and(super::allows_nothing) {
            true => "allows nothing, so every peer will refuse all traffic from the others",
            false => "enforced by every peer",
        };
        let change =
            change(symbol, "policy", "cluster", about.to_owned(), policy_steps(self.live.respelled(wanted, true)));
        (!fields.is_empty()).then_some(Change { fields, cuts_flows: wanted.is_some(), ..change })
    }

    /// Plans the offers of the listed peers that are members, or that one of `peer_changes` adds.
    fn sites(&self, peer_changes: &[Change]) -> Vec<Change> {
        let joins = |peer: &Peer| peer_changes.iter().any(|c| c.symbol == Symbol::Create && c.name == peer.name);
        let of_peer = |(peer, live): (&Peer, &Option<&LivePeer>)| {
            let is = live.map(|live| live.site.clone()).or(joins(peer).then(Site::default))?;
            let (settings, mut fields) = sites::changes(&peer.site, &is, self.prune);
            let has = live.map(|live| live.options.clone()).unwrap_or_default();
            let changed = sites::option_changes(&peer.options, &has, self.prune);
            let options = changed.iter().map(|change| (change.field.clone(), change.new.clone())).collect();
            fields.extend(changed);
            let cuts_flows = settings.accept_routes == Some(false)
                || settings
                    .advertise
                    .as_ref()
                    .is_some_and(|new| is.advertise.iter().flatten().any(|old| !new.contains(old)));
            let change = change(
                Symbol::Change,
                "site",
                &peer.name,
                "offers".to_owned(),
                site_steps(&peer.name, settings, options),
            );
            (!fields.is_empty()).then(|| Change { fields, peers: vec![peer.name.clone()], cuts_flows, ..change })
        };
        self.file.peers.iter().zip(&self.matched).filter_map(of_peer).collect()
    }

    fn services(&self) -> Vec<Change> {
        let pairs = self.pair_services();
        let mut changes: Vec<Change> = self
            .file
            .services
            .iter()
            .zip(&pairs)
            .filter_map(|(service, live)| match live {
                None => Some(self.create(service)),
                Some(live) => self.update(service, live),
            })
            .collect();
        let unlisted = self.live.services.iter().filter(|s| !pairs.iter().flatten().any(|p| p.id == s.id));
        changes
            .extend(unlisted.map(|service| self.unlisted(service, self.prune || self.is_superseded(service, &pairs))));
        changes
    }

    fn create(&self, service: &Service) -> Change {
        let routes = service.routes.iter().map(new_route).collect();
        let change = change(Symbol::Create, "service", &service.name, about(service), create_steps(service));
        Change { fields: option_changes(service, None), routes, peers: ends_of(service), ..change }
    }

    fn update(&self, service: &Service, live: &LiveService) -> Option<Change> {
        let ends = (self.peer_id(&service.source_peer), self.peer_id(&service.target_peer));
        if ends != (Some(live.source), Some(live.target)) {
            return Some(self.replace(service, live));
        }
        let (mut fields, mut body) = compare_fields(service, live);
        let wanted: Vec<Option<PeerId>> = service.fallback_peers.iter().map(|name| self.peer_id(name)).collect();
        let is_kept = |old: &PeerId| wanted.contains(&Some(*old));
        let loses_target = !live.fallbacks.iter().all(is_kept);
        if !wanted.iter().copied().eq(live.fallbacks.iter().map(|id| Some(*id))) {
            fields.push(field(TARGET.to_owned(), self.live_targets(live), targets_of(service)));
            body.insert(FALLBACKS.to_owned(), json!(service.fallback_peers));
        }
        for change in option_changes(service, Some(live)) {
            if ServiceOptions::KEYS.contains(&change.field.as_str()) {
                body.insert(change.field.clone(), change.new.clone());
            }
            fields.push(change);
        }
        let routes = self.compare_routes(service, live);
        let has = |symbol| routes.iter().filter(move |r| r.symbol == symbol);
        if live.routes.len() + has(Symbol::Create).count() > ROUTES_PER_SERVICE_MAX && has(Symbol::Delete).count() > 0 {
            // The new routes do not fit beside the old ones, so only a new service can take over without a gap.
            let kept = live.routes.iter().filter(|l| has(Symbol::Keep).any(|r| r.id == Some(l.id)));
            let routes = service.routes.iter().cloned().chain(kept.map(LiveRoute::as_listed)).collect();
            return Some(self.replace(&Service { routes, ..service.clone() }, live));
        }
        let touched = routes.iter().any(|r| r.symbol != Symbol::Keep);
        if fields.is_empty() && !touched {
            let kept = routes.len();
            let about = format!("{kept} route{} not in the file, kept", if kept == 1 { "" } else { "s" });
            let change = change(Symbol::Keep, "service", &service.name, about, Vec::new());
            return (kept > 0).then_some(Change { routes, ..change });
        }
        let is_harmless =
            |field: &str| ["name", "bandwidth_limit_mbps", FAIL_OPEN].contains(&field) || field.starts_with(CLASS);
        let cuts = |f: &FieldChange| if f.field == TARGET { loses_target } else { !is_harmless(&f.field) };
        let cuts_flows = fields.iter().any(cuts) || routes.iter().any(|r| r.symbol == Symbol::Delete);
        let steps = update_steps(&service.name, live, body, &routes);
        let change = change(Symbol::Change, "service", &service.name, about(service), steps);
        Some(Change { fields, routes, peers: ends_of(service), cuts_flows, ..change })
    }

    fn replace(&self, service: &Service, live: &LiveService) -> Change {
        let ends = [
            ("source_peer", json!(self.name_of(live.source)), json!(service.source_peer)),
            (TARGET, self.live_targets(live), targets_of(service)),
        ];
        let fields = ends.into_iter().filter(|(_, old, new)| old != new);
        let fields = fields
            .map(|(name, old, new)| field(name.to_owned(), old, new))
            .chain(option_changes(service, None))
            .collect();
        let mut peers = ends_of(service);
        for old in self.live_ends(live) {
            if !peers.contains(&old) {
                peers.push(old);
            }
        }
        let change = change(Symbol::Replace, "service", &service.name, about(service), replace_steps(service, live));
        let dropped = live.routes.iter().filter(|l| !service.routes.iter().any(|r| l.is_like(r)));
        let routes =
            service.routes.iter().map(new_route).chain(dropped.map(|l| old_route(l, Symbol::Delete))).collect();
        Change { fields, routes, peers, cuts_flows: true, ..change }
    }

    /// Returns the names of a live service's peers, with the source peer first.
    fn live_ends(&self, live: &LiveService) -> Vec<String> {
        std::iter::once(live.source).chain(live.targets()).map(|id| self.name_of(id)).collect()
    }

    fn live_targets(&self, live: &LiveService) -> Value {
        one_or_all(live.targets().map(|id| self.name_of(id)).collect())
    }

    fn compare_routes(&self, service: &Service, live: &LiveService) -> Vec<RouteChange> {
        let mut changes = Vec::new();
        for route in &service.routes {
            match live.routes.iter().find(|l| l.is_like(route)) {
                None => changes.push(new_route(route)),
                Some(l)
                    if l.priority != route.priority
                        || l.class != route.class
                        || l.direct != route.direct
                        || l.changed_yielding(route, service.fail_closed).is_some() =>
                {
                    let direct = (l.direct != route.direct).then_some(route.direct);
                    let class = (l.class != route.class).then_some(route.class);
                    changes.push(RouteChange {
                        priority: route.priority,
                        class,
                        direct,
                        yields: l.changed_yielding(route, service.fail_closed),
                        ..old_route(l, Symbol::Change)
                    });
                }
                Some(_) => {}
            }
        }
        // Omitting a route from the file does not delete it, but a route that was edited since the last apply replaces
        // its old version.
        let gets_new = changes.iter().any(|c| c.symbol == Symbol::Create);
        let is_removed = |l: &LiveRoute| self.prune || gets_new && l.is_applied;
        let unlisted = live.routes.iter().filter(|l| !service.routes.iter().any(|r| l.is_like(r)));
        changes.extend(unlisted.map(|l| old_route(l, if is_removed(l) { Symbol::Delete } else { Symbol::Keep })));
        changes
    }

    fn unlisted(&self, live: &LiveService, is_deleted: bool) -> Change {
        let peers = self.live_ends(live);
        let ends = format!("{} → {}", peers[0], peers[1..].join(" or "));
        if is_deleted {
            let routes = live.routes.iter().map(|r| old_route(r, Symbol::Delete)).collect();
            let change = change(Symbol::Delete, "service", &live.name, ends, vec![delete_step(live)]);
            Change { routes, peers, cuts_flows: true, ..change }
        } else {
            let about = format!("{ends}, not in the file, kept");
            change(Symbol::Keep, "service", &live.name, about, Vec::new())
        }
    }
}

/// Returns the warning that compose cannot change the names and QoS settings that `peer` has for other peers, because
/// it runs with `API_ACCESS=internal`.
pub fn left_alone(peer: &str) -> String {
    format!(
        "peer {peer} does not accept operator requests, so its names and QoS settings for other peers are not changed"
    )
}

fn change(symbol: Symbol, kind: &'static str, name: &str, about: String, steps: Vec<Step>) -> Change {
    Change {
        symbol,
        kind,
        name: name.to_owned(),
        about,
        fields: Vec::new(),
        routes: Vec::new(),
        peers: Vec::new(),
        cuts_flows: false,
        command: None,
        steps,
    }
}

pub(super) fn field(field: String, old: Value, new: Value) -> FieldChange {
    FieldChange { field, old, new }
}

/// Returns the names of a service's peers, with the source peer first.
pub(crate) fn ends_of(service: &Service) -> Vec<String> {
    std::iter::once(&service.source_peer).chain(service.targets()).cloned().collect()
}

fn targets_of(service: &Service) -> Value {
    one_or_all(service.targets().cloned().collect())
}

/// Returns peer names as a compose file writes them: a string for one name, and a list otherwise.
pub(crate) fn one_or_all(names: Vec<String>) -> Value {
    if let [name] = &names[..] { json!(name) } else { json!(names) }
}

fn about(service: &Service) -> String {
    let targets = service.targets().map(String::as_str).collect::<Vec<_>>().join(" or ");
    format!("{} → {targets}, {}", service.source_peer, service.transport)
}

pub(crate) fn new_route(route: &Route) -> RouteChange {
    RouteChange {
        symbol: Symbol::Create,
        source_cidr: route.source,
        dest_cidr: route.dest,
        ports: route.ports.clone(),
        old_priority: None,
        priority: route.priority,
        id: None,
        version: 0,
        class: route.class.map(Some),
        direct: route.direct.then_some(true),
        yields: route.yields,
    }
}

fn old_route(live: &LiveRoute, symbol: Symbol) -> RouteChange {
    RouteChange {
        symbol,
        old_priority: Some(live.priority),
        id: Some(live.id),
        version: live.version,
        class: None,
        direct: None,
        yields: None,
        ..new_route(&live.as_listed())
    }
}

/// Returns the service fields that differ between the compose file and the cluster, both for display and as the body of
/// the update request.
fn compare_fields(service: &Service, live: &LiveService) -> (Vec<FieldChange>, Map<String, Value>) {
    let (mut wanted, is) = (fields_of(&service.settings()), fields_of(&live.settings()));
    wanted.retain(|key, value| is[key] != *value);
    let fields = wanted.iter().map(|(key, value)| field(key.clone(), is[key].clone(), value.clone())).collect();
    (fields, wanted)
}

/// Converts service settings into the fields of an API request.
pub(crate) fn fields_of(settings: &ServiceSettings) -> Map<String, Value> {
    json!(settings).as_object().cloned().unwrap_or_default()
}
