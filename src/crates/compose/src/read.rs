//! Converts a compose file's YAML tree into peers and services, and checks types, required fields and the rules of
//! compose.md §1. It reports all problems, not only the first.

use super::{
    diagnostic::{Diagnostic, TextSpan},
    fields::Table,
    model::{ClusterFile, Interface, Peer, Route, Service},
    types::{At, Row},
    yaml::{Document, Node},
};
use arctic_core::model::{
    ApiAccess, Contradiction, ENDPOINTS_MAX, Endpoint, NameError, OrderBy, Ports, PortsError, ROUTES_PER_SERVICE_MAX,
    RouteError, ServiceSettings, Transport, check_ends, check_peer_name, check_route, check_service_name,
    default_priority, name_key, nearest, never_captured, parse_host_cidr, parse_route_cidr, plain_word, same_name,
};
use ipnet::IpNet;
use std::collections::BTreeMap;

/// The most YAML nodes that are read from one compose file, so that YAML aliases cannot expand without bound. A node
/// counts again for each alias that refers to it.
///
/// For a large file, the limit rises to one node per byte. A file without aliases never exceeds that.
const NODES_MAX: usize = 1_000_000;
/// The most services that one host can be the source peer of with the default `FWMARK_MASK`.
pub(super) const SERVICES_PER_SOURCE: usize = 2045;

/// How strictly a compose file is validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Rules {
    #[default]
    Full,
    /// The relaxed validation for a backup, which may contain live state that an ordinary compose file cannot, such as
    /// unusual peer names or a service without routes or an interface. Variables are not substituted.
    Backup,
}

/// Reads a compose file from its YAML tree, and returns it with its warnings. `variable` returns the value of
/// `${NAME}`.
///
/// # Errors
/// If there is at least one error, returns all diagnostics in the order of the text.
pub fn read(
    document: &Document,
    rules: Rules,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(ClusterFile, Vec<Diagnostic>), Vec<Diagnostic>> {
    let nodes_left = NODES_MAX.max(document.root.end);
    let mut reader = Reader { found: Vec::new(), variable, nodes_left, rules };
    let file = reader.file(&document.root);
    let mut found = reader.found;
    found.order_by_key(|d| d.place);
    match file {
        Some(file) if !found.iter().any(Diagnostic::is_error) => Ok((file, found)),
        _ => Err(found),
    }
}

pub(super) struct Reader<'a> {
    pub(super) found: Vec<Diagnostic>,
    pub(super) variable: &'a dyn Fn(&str) -> Option<String>,
    pub(super) nodes_left: usize,
    pub(super) rules: Rules,
}

/// A service parsed from the compose file. It keeps the positions of its name and its peers in the file, so that later
/// validation errors can point to them.
struct ReadService {
    service: Service,
    name: TextSpan,
    source: TextSpan,
    /// The position of each target peer's name in the compose file.
    targets: Vec<TextSpan>,
}

impl Reader<'_> {
    pub(super) fn error(&mut self, place: TextSpan, text: impl Into<String>) {
        self.found.push(Diagnostic::error(place, text));
    }

    fn file(&mut self, root: &Node) -> Option<ClusterFile> {
        let row = self.row(root, Table::Root)?;
        if let Some(version) = self.text(&row, "version")
            && !matches!(plain_word(&version.value).as_str(), "v1" | "1")
        {
            let text = format!("unsupported file version `{}`", version.value);
            self.found.push(Diagnostic::error(version.place, text).suggest(Some("use `version: v1`")));
        }
        let license = self.text(&row, "license").map(|t| t.value);
        let policy = self.policy(&row);
        let peers = self.items(&row, "peers");
        if peers.is_empty() && row.fields.contains_key("peers") {
            self.error(row.key_place("peers"), "the file must list at least one peer");
        }
        let mut names: BTreeMap<String, TextSpan> = BTreeMap::new();
        let mut read_peers = Vec::with_capacity(peers.len());
        for node in peers {
            if let Some((peer, place)) = self.peer(node) {
                self.unique(&mut names, "peer", &peer.name, place);
                read_peers.push((peer, place));
            }
        }
        self.check_endpoints(&read_peers);
        let services: Vec<ReadService> =
            self.items(&row, "services").into_iter().filter_map(|node| self.service(node)).collect();
        let mut service_names = BTreeMap::new();
        for read in &services {
            self.unique(&mut service_names, "service", &read.service.name, read.name);
        }
        let peers: Vec<Peer> = read_peers.iter().map(|(peer, _)| peer.clone()).collect();
        let services = services.into_iter().map(|read| self.resolve(read, &peers)).collect();
        self.warn_of_same_routes(&services, row.key_place("services"));
        self.warn_of_idle_peers(&read_peers, &services);
        self.warn_of_full_sources(&read_peers, &services);
        if let Some(rules) = &policy {
            self.warn_of_mistyped_names(rules, &peers, row.key_place("policy"));
        }
        Some(ClusterFile { license, peers, services, policy })
    }

    fn unique(&mut self, names: &mut BTreeMap<String, TextSpan>, what: &str, name: &str, place: TextSpan) {
        // A backup from an earlier release may list two peers whose names differ only in Unicode normalization.
        let key = if self.rules == Rules::Backup { name.to_lowercase() } else { name_key(name) };
        if let Some(first) = names.insert(key, place) {
            let text = format!("duplicate {what} name `{name}`");
            let first = format!("the name is first used in line {}", first.line);
            self.found.push(Diagnostic::error(place, text).suggest(Some(first)));
        }
    }

    fn peer(&mut self, node: &Node) -> Option<(Peer, TextSpan)> {
        let row = self.row(node, Table::Peer)?;
        let name = self.text(&row, "name");
        if let Some(name) = &name {
            self.check_name(name, check_peer_name);
        }
        let listed = self.endpoints(&row);
        let address = self.text(&row, "address");
        let endpoints = match (listed, address) {
            (Some(list), Some(address)) => {
                self.found.push(Diagnostic::warning(address.place, "address is ignored because endpoints is set"));
                list
            }
            (Some(list), None) => list,
            (None, Some(address)) => self.endpoint(&address).into_iter().collect(),
            (None, None) => {
                if !row.fields.contains_key("endpoints") && !row.fields.contains_key("address") {
                    self.error(row.place, "a peer must have `endpoints` or `address`");
                }
                Vec::new()
            }
        };
        let qos_enabled = self.flag(&row, "qos_enabled").unwrap_or(true);
        let api_access = self.word(&row, "api_access", &["public", "internal"], ApiAccess::from_text);
        let site = self.site(&row);
        let uplinks = self.uplinks(&row);
        let options = self.site_options(&row);
        let name = name?;
        let peer = Peer { name: name.value, endpoints, qos_enabled, api_access, site, options, uplinks };
        Some((peer, name.place))
    }

    pub(super) fn transport(&mut self, row: &Row<'_>) -> Option<Transport> {
        self.word(row, "transport_type", &["tcp", "kcp", "auto"], |text| text.parse().ok())
    }

    /// Reads a field whose value is one of a few words. If `parse` rejects the value, the error lists the `known` ones.
    pub(super) fn word<T>(
        &mut self,
        row: &Row<'_>,
        field: &'static str,
        known: &[&'static str],
        parse: fn(&str) -> Option<T>,
    ) -> Option<T> {
        let At { value, place } = self.text(row, field)?;
        let word = parse(&plain_word(&value));
        if word.is_none() {
            let text = format!("{field} must be {}, not `{value}`", known.join(" or "));
            let near = nearest(&value, known.iter().copied()).map(|near| format!("did you mean {near}?"));
            self.found.push(Diagnostic::error(place, text).suggest(near));
        }
        word
    }

    fn endpoints(&mut self, row: &Row<'_>) -> Option<Vec<Endpoint>> {
        let entry = row.fields.get("endpoints")?;
        let errors_before = self.found.len();
        let texts = self.listed_texts(row, "endpoints")?;
        // A list whose entries were all refused is not reported as empty too.
        if texts.len() > ENDPOINTS_MAX || texts.is_empty() && self.found.len() == errors_before {
            self.error(entry.value.place, format!("endpoints must have 1 to {ENDPOINTS_MAX} entries"));
        }
        let mut endpoints = Vec::new();
        for text in texts.iter().take(ENDPOINTS_MAX) {
            let Some(endpoint) = self.endpoint(text) else { continue };
            if endpoints.contains(&endpoint) {
                self.found.push(Diagnostic::warning(text.place, format!("{endpoint} is listed twice")));
            } else {
                endpoints.push(endpoint);
            }
        }
        Some(endpoints)
    }

    fn endpoint(&mut self, text: &At<String>) -> Option<Endpoint> {
        // A backup contains whatever endpoints the agents reported, so it is validated less strictly.
        let read = if self.rules == Rules::Backup { text.value.parse() } else { Endpoint::of_peer(&text.value) };
        let endpoint = read.map_err(|e| self.error(text.place, e.to_string())).ok()?;
        if endpoint.host() == "localhost" || endpoint.ip().is_some_and(|ip| ip.is_loopback()) {
            let warning = format!("{endpoint} is a loopback address, which is reachable only from the same host");
            self.found.push(Diagnostic::warning(text.place, warning));
        }
        Some(endpoint)
    }

    /// Reports an error if two peers in the compose file have the same first endpoint. Their other endpoints may be
    /// equal, because those can be former addresses, or private addresses that two sites both use.
    fn check_endpoints(&mut self, peers: &[(Peer, TextSpan)]) {
        let mut owners: BTreeMap<&Endpoint, &str> = BTreeMap::new();
        for (peer, place) in peers.iter().filter(|_| self.rules == Rules::Full) {
            if let Some(endpoint) = peer.endpoints.first()
                && let Some(other) = owners.insert(endpoint, &peer.name)
            {
                self.found
                    .push(Diagnostic::error(*place, format!("endpoint {endpoint} is also listed for peer {other}")));
            }
        }
    }

    fn check_name(&mut self, name: &At<String>, check: fn(&str) -> Result<(), NameError>) {
        if let (Rules::Full, Err(e)) = (self.rules, check(&name.value)) {
            self.error(name.place, e.to_string());
        }
    }

    fn service(&mut self, node: &Node) -> Option<ReadService> {
        let row = self.row(node, Table::Service)?;
        let (name, source) = (self.text(&row, "name"), self.text(&row, "source_peer"));
        let targets = self.texts(&row, "target_peer");
        if let Some(name) = &name {
            self.check_name(name, check_service_name);
        }
        let transport = self.transport(&row).unwrap_or_default();
        let fully_transparent = self.flag(&row, "fully_transparent").unwrap_or(false);
        let fail_closed = self.flag(&row, "fail_closed").unwrap_or(false);
        let avoid_metered = self.flag(&row, "avoid_metered").unwrap_or(false);
        let interface = row.fields.get("interface").and_then(|e| self.interface(&e.value));
        let bandwidth_limit_mbps = row.fields.get("qos").and_then(|e| self.limit(&e.value)).unwrap_or(0);
        let options = self.service_options(&row);
        let routes = self.routes(&row);
        let together = ServiceSettings {
            transport_type: Some(transport),
            requires_interface: Some(interface.is_some()),
            fully_transparent: Some(fully_transparent),
            avoid_metered: Some(avoid_metered),
            ..ServiceSettings::default()
        };
        for contradiction in together.contradictions() {
            let (field, fix) = match contradiction {
                Contradiction::TransparentOverUdp => ("transport_type", None),
                Contradiction::MeteredOverTcp => ("avoid_metered", Some("add `transport_type: kcp`")),
                _ => ("fully_transparent", Some("add `interface: { enabled: true }`")),
            };
            self.found.push(Diagnostic::error(row.key_place(field), contradiction.to_string()).suggest(fix));
        }
        if interface.is_none() && routes.is_empty() && self.rules == Rules::Full && !row.fields.contains_key("routes") {
            self.error(row.place, "a service must have a route or `interface.enabled: true`");
        }
        let (name, source) = (name?, source?);
        let places = targets.iter().map(|target| target.place).collect();
        let mut targets = targets.into_iter().map(|target| target.value);
        let service = Service {
            name: name.value,
            source_peer: source.value,
            target_peer: targets.next()?,
            fallback_peers: targets.collect(),
            transport,
            fully_transparent,
            fail_closed,
            avoid_metered,
            interface,
            bandwidth_limit_mbps,
            routes,
            options,
        };
        if let Some(reason) = service.all_options().contradiction(fail_closed, service.interface.is_some()) {
            self.error(row.place, reason);
        }
        Some(ReadService { service, name: name.place, source: source.place, targets: places })
    }

    /// Checks that a service's source and target peers are listed in the compose file. Names match case-insensitively,
    /// so each one is replaced with the spelling from the list of peers.
    fn resolve(&mut self, read: ReadService, peers: &[Peer]) -> Service {
        let ReadService { mut service, source, targets: places, .. } = read;
        service.source_peer = self.known_peer(service.source_peer, source, peers);
        let named = service.targets().cloned().zip(&places).collect::<Vec<_>>();
        let targets: Vec<String> = named.into_iter().map(|(name, at)| self.known_peer(name, *at, peers)).collect();
        if let Err(e) = check_ends(Some(&service.source_peer), &targets) {
            self.error(places[0], e.to_string());
        }
        let mut targets = targets.into_iter();
        service.target_peer = targets.next().unwrap_or_default();
        service.fallback_peers = targets.collect();
        service
    }

    fn known_peer(&mut self, name: String, place: TextSpan, peers: &[Peer]) -> String {
        let exact = peers.iter().find(|p| p.name == name);
        if let Some(peer) = exact.or_else(|| peers.iter().find(|p| same_name(&p.name, &name))) {
            return peer.name.clone();
        }
        let names = Vec::from_iter(peers.iter().map(|p| p.name.as_str()));
        let near = nearest(&name, names.iter().copied()).map(|near| format!("did you mean {near}?"));
        let listed = (!names.is_empty()).then(|| format!("the file lists these peers: {}", names.join(", ")));
        self.found.push(Diagnostic::error(place, format!("unknown peer `{name}`")).suggest(near.or(listed)));
        name
    }

    fn interface(&mut self, node: &Node) -> Option<Interface> {
        let row = self.row(node, Table::Interface)?;
        let enabled = self.flag(&row, "enabled").unwrap_or(false);
        let ipv4 = self.host_cidr(&row, "ipv4", true);
        let ipv6 = self.host_cidr(&row, "ipv6", false);
        if !enabled && (ipv4.is_some() || ipv6.is_some()) && row.fields.contains_key("enabled") {
            self.error(row.key_place("enabled"), "an interface with an address must have `enabled: true`");
        }
        enabled.then_some(Interface { ipv4, ipv6 })
    }

    fn host_cidr(&mut self, row: &Row<'_>, field: &'static str, v4: bool) -> Option<IpNet> {
        let text = self.text(row, field)?;
        parse_host_cidr(&text.value, v4).map_err(|e| self.error(text.place, e.to_string())).ok()
    }

    fn limit(&mut self, node: &Node) -> Option<u32> {
        let row = self.row(node, Table::Qos)?;
        self.bandwidth_limit(&row)
    }

    fn routes(&mut self, row: &Row<'_>) -> Vec<Route> {
        let nodes = self.items(row, "routes");
        if nodes.is_empty() && row.fields.contains_key("routes") && self.rules == Rules::Full {
            self.found.push(Diagnostic::warning(row.key_place("routes"), "the service has no routes"));
        }
        if nodes.len() > ROUTES_PER_SERVICE_MAX {
            let text = format!("a service can have at most {ROUTES_PER_SERVICE_MAX} routes");
            self.error(row.key_place("routes"), text);
            return Vec::new();
        }
        let mut routes: Vec<Route> = Vec::with_capacity(nodes.len());
        for node in nodes {
            let Some(route) = self.route(node) else { continue };
            if routes.iter().any(|r| (r.source, r.dest, &r.ports) == (route.source, route.dest, &route.ports)) {
                self.error(node.place, format!("route {} is listed twice", route.words()));
            } else {
                routes.push(route);
            }
        }
        routes
    }

    fn route(&mut self, node: &Node) -> Option<Route> {
        let row = self.row(node, Table::Route)?;
        let (source, dest) = (self.route_cidr(&row, "source_cidr"), self.route_cidr(&row, "dest_cidr"));
        let priority = self.integer(&row, "priority", u16::MAX.into()).and_then(|p| u16::try_from(p).ok());
        let given = |name: &str| row.fields.contains_key(name);
        match check_route(source, dest) {
            Err(RouteError::Everything) if given("source_cidr") || given("dest_cidr") => {}
            Err(e @ RouteError::Everything) => self.error(row.place, e.to_string()),
            Err(e @ RouteError::Families(..)) => self.error(row.key_place("dest_cidr"), e.to_string()),
            Ok(()) => {}
        }
        let ports = self.ports(&row);
        let priority = priority.unwrap_or_else(default_priority);
        let (direct, yields) = (self.flag(&row, "direct").unwrap_or(false), self.flag(&row, "yields"));
        if yields.is_some() && (direct || !dest.is_some_and(arctic_core::routing::is_default_route)) {
            self.error(
                row.key_place("yields"),
                "`yields` applies only to a route for everything that is not direct".to_owned(),
            );
        }
        Some(Route {
            source,
            dest,
            ports: ports.unwrap_or_default(),
            priority,
            class: self.class(&row),
            direct,
            yields,
        })
    }

    /// Reads the ports of a route from a list, or from one string with commas.
    fn ports(&mut self, row: &Row<'_>) -> Option<Ports> {
        let texts = self.texts(row, "ports");
        let place = texts.first()?.place;
        let joined = Vec::from_iter(texts.into_iter().map(|text| text.value)).join(",");
        joined.parse().map_err(|e: PortsError| self.error(place, e.to_string())).ok()
    }

    fn route_cidr(&mut self, row: &Row<'_>, field: &'static str) -> Option<IpNet> {
        let text = self.text(row, field)?;
        let net = parse_route_cidr(&text.value).map_err(|e| self.error(text.place, e.to_string())).ok()?;
        if let (Some(what), "dest_cidr") = (never_captured(net), field) {
            let warning = format!("{net} is {what}, so this route never matches any traffic");
            self.found.push(Diagnostic::warning(text.place, warning));
        }
        Some(net)
    }

    fn warn_of_same_routes(&mut self, services: &Vec<Service>, place: TextSpan) {
        let mut owners: BTreeMap<_, &str> = BTreeMap::new();
        for service in services {
            for route in &service.routes {
                let key = (service.source_peer.as_str(), route.source, route.dest, &route.ports);
                if let Some(other) = owners.insert(key, &service.name) {
                    let text = format!("services {other} and {} both have the route {}", service.name, route.words());
                    self.found.push(Diagnostic::warning(place, text));
                }
            }
        }
    }

    /// Warns if a peer is the source of more services than the default `FWMARK_MASK` allows. It is not an error,
    /// because the file does not say which mask a host uses.
    fn warn_of_full_sources(&mut self, peers: &[(Peer, TextSpan)], services: &[Service]) {
        for (peer, place) in peers {
            let count = services.iter().filter(|s| s.source_peer == peer.name).count();
            if count > SERVICES_PER_SOURCE {
                let text = format!(
                    "{} is the source peer of {count} services, but the default FWMARK_MASK allows only \
                         {SERVICES_PER_SOURCE} per host",
                    peer.name
                );
                self.found.push(Diagnostic::warning(*place, text));
            }
        }
    }

    fn warn_of_idle_peers(&mut self, peers: &[(Peer, TextSpan)], services: &[Service]) {
        if services.is_empty() {
            return;
        }
        for (peer, place) in peers.iter().filter(|(peer, _)| peer.site.is_unset()) {
            if !services.iter().any(|s| s.source_peer == peer.name || s.targets().any(|target| *target == peer.name)) {
                self.found.push(Diagnostic::warning(*place, format!("no service uses peer {}", peer.name)));
            }
        }
    }
}
