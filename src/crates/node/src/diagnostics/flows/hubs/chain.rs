//! Writes the commands that lead the traffic for a flow's server through a hub (dataplane.md §6).
//!
//! Both routes are for the server's address alone. A hub passes a flow on only into a route that is at least as specific as the
//! sender's, and none is more specific. They get services of their own, so that deleting those undoes everything.

use arctic_core::{
    model::{
        Destination, NAME_MAX_CHARS, PeerId, Ports, Route, RouteKind, ServiceRecord, TARGETS_PER_SERVICE_MAX,
        TrafficClass, default_priority,
    },
    routing::{CompiledRoute, is_default_route, sort_routes},
};
use ipnet::IpNet;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// A flow, and the hub through which its like should travel.
pub(super) struct Chain<'a> {
    /// All services of the cluster.
    pub services: &'a [Arc<ServiceRecord>],
    pub service: &'a ServiceRecord,
    pub client: IpAddr,
    pub server: SocketAddr,
    pub target: PeerId,
    pub hub: PeerId,
    /// Returns the word that selects a peer on the command line.
    pub argument: &'a dyn Fn(PeerId) -> String,
}

/// One of the two services of a chain, with its only route.
struct Hop {
    suffix: &'static str,
    source: PeerId,
    targets: Vec<PeerId>,
    service_flags: String,
    route: Route,
    class: Option<TrafficClass>,
}

impl Chain<'_> {
    /// Returns the commands that have not been run yet, or `None` if the flow cannot take this hub.
    pub(crate) fn commands(&self) -> Option<Vec<String>> {
        let body = &self.service.body;
        let needs_own_addresses = body.requires_interface || body.fully_transparent;
        if needs_own_addresses || body.has_end(self.hub) || self.hub_routes_elsewhere() {
            return None;
        }

        let taken = self.taken_route()?;
        let server = IpNet::from(self.server.ip());
        let class = self.service.options.of_route(taken.id).or(self.service.options.class);

        let mut flags = format!(" --transport {}", body.transport_type);
        flags += if body.fail_closed { " --fail-closed" } else { "" };
        flags += if body.avoid_metered { " --avoid-metered" } else { "" };
        let onward = Hop {
            suffix: "from-hub",
            source: self.hub,
            targets: vec![self.target],
            service_flags: flags.clone(),
            route: Route {
                source_cidr: None,
                dest_cidr: Some(server),
                ports: Ports::ANY,
                priority: default_priority(),
                ..taken.clone()
            },
            class,
        };

        if body.bandwidth_limit_mbps > 0 {
            flags += &format!(" --bandwidth-limit {}", body.bandwidth_limit_mbps);
        }
        // Some clients may be exempt from a route for everything, and a narrower route would capture them too.
        let has_exemptions = self.service.options.is(taken.id, RouteKind::Default);
        let first = Hop {
            suffix: "via-hub",
            source: body.source_peer_id,
            targets: [self.hub].into_iter().chain(body.targets()).take(TARGETS_PER_SERVICE_MAX).collect(),
            service_flags: flags,
            route: Route {
                source_cidr: if has_exemptions { Some(self.client.into()) } else { taken.source_cidr },
                dest_cidr: Some(server),
                priority: if taken.dest_cidr == Some(server) { taken.priority.checked_add(1)? } else { taken.priority },
                ..taken.clone()
            },
            class,
        };

        // The hub comes first, because it would otherwise send the traffic on unencrypted.
        Some([self.commands_for(&onward)?, self.commands_for(&first)?].concat())
    }

    /// Returns the route of the flow's service that matches it best.
    fn taken_route(&self) -> Option<&Route> {
        let routes = &self.service.body.routes;
        let capturing = routes.iter().filter(|route| !self.service.options.is(route.id, RouteKind::Direct));
        let matches = |route: &CompiledRoute| {
            route.mismatch(self.client, self.server.ip(), None).is_none()
                && route.ports.matches(Destination::tcp(self.server))
        };

        let mut matching =
            Vec::from_iter(capturing.map(|route| CompiledRoute::new(self.service, route)).filter(matches));
        sort_routes(&mut matching);
        let best = matching.first()?.route?;
        routes.iter().find(|route| route.id == best)
    }

    /// Returns whether the server's address means something else at the hub, whose clients a new route would mislead.
    fn hub_routes_elsewhere(&self) -> bool {
        let names_server = |route: &Route| {
            route.dest_cidr.is_some_and(|network| !is_default_route(network) && network.contains(&self.server.ip()))
        };
        let bodies = self.services.iter().map(|service| &service.body);
        bodies
            .filter(|body| body.source_peer_id == self.hub && body.target_peer_id != self.target)
            .any(|body| body.routes.iter().any(names_server))
    }

    fn commands_for(&self, hop: &Hop) -> Option<Vec<String>> {
        let (name, existing) = self.service_for(hop)?;
        let mut commands = vec![];

        if existing.is_none() {
            let source = (self.argument)(hop.source);
            let targets = Vec::from_iter(hop.targets.iter().map(|peer| (self.argument)(*peer))).join(" --or ");
            let flags = &hop.service_flags;
            commands.push(format!(
                "arctic services create --name {name} --source-peer {source} --target-peer {targets}{flags}"
            ));
        }

        let Route { source_cidr, dest_cidr, ports, priority, .. } = &hop.route;
        let is_same = |old: &Route| (&old.source_cidr, &old.dest_cidr, &old.ports) == (source_cidr, dest_cidr, ports);
        if !existing.is_some_and(|service| service.body.routes.iter().any(is_same)) {
            let mut command = format!("arctic routes add {} --service {name}", (*dest_cidr)?);
            command.extend(source_cidr.map(|network| format!(" --source-cidr {network}")));
            command.extend((!ports.is_any()).then(|| format!(" --ports {ports}")));
            command.extend((*priority != default_priority()).then(|| format!(" --priority {priority}")));
            command.extend(hop.class.map(|class| format!(" --class {class}")));
            commands.push(command + " --wait");
        }
        Some(commands)
    }

    /// Returns a name for a hop's service, and that service if earlier commands have created it.
    fn service_for(&self, hop: &Hop) -> Option<(String, Option<&ServiceRecord>)> {
        let stem = self.service.body.name.trim_start_matches('-');
        let candidate = |attempt: usize| {
            let end = if attempt == 1 { hop.suffix.to_owned() } else { format!("{}-{attempt}", hop.suffix) };
            let name = format!("{stem:.*}-{end}", NAME_MAX_CHARS - end.len() - 1);
            let existing = self.services.iter().find(|service| service.body.name.eq_ignore_ascii_case(&name));

            let fits = existing.is_none_or(|service| {
                service.body.source_peer_id == hop.source && service.body.targets().eq(hop.targets.iter().copied())
            });
            fits.then_some((name, existing.map(Arc::as_ref)))
        };
        (1..=self.services.len() + 1).find_map(candidate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{ServiceBody, ServiceId, ServiceOptions, Transport, UnixTime};

    const NAMES: [&str; 4] = ["london", "tokyo", "oslo", "paris"];

    fn peer(name: &str) -> PeerId {
        PeerId::from_bytes([NAMES.iter().position(|known| *known == name).unwrap() as u8; 16])
    }

    fn service(name: &str, source: &str, target: &str, network: &str) -> ServiceRecord {
        let created_at = UnixTime::from_secs(1);
        let route = Route {
            id: 1,
            source_cidr: None,
            dest_cidr: Some(network.parse().unwrap()),
            ports: Ports::ANY,
            priority: default_priority(),
            version: 1,
            created_at,
        };
        let body =
            ServiceBody { routes: vec![route], ..ServiceBody::plain(name, peer(source), peer(target), created_at) };
        ServiceRecord::new(ServiceId::from_bytes([1; 16]), body, ServiceOptions::default())
    }

    fn backup(network: &str) -> ServiceRecord {
        service("backup", "london", "tokyo", network)
    }

    /// Returns the commands for a flow of the first service through oslo.
    fn commands(services: Vec<ServiceRecord>) -> Option<Vec<String>> {
        let services = Vec::from_iter(services.into_iter().map(Arc::new));
        let chain = Chain {
            services: &services,
            service: &services[0],
            client: "10.1.0.7".parse().unwrap(),
            server: "10.2.0.9:873".parse().unwrap(),
            target: peer("tokyo"),
            hub: peer("oslo"),
            argument: &|id| NAMES.into_iter().find(|name| peer(name) == id).unwrap().to_owned(),
        };
        chain.commands()
    }

    #[test]
    fn the_hub_is_set_up_first_and_the_direct_path_stays_as_a_fallback() {
        assert_eq!(
            commands(vec![backup("10.2.0.0/24")]).unwrap(),
            [
                "arctic services create --name backup-from-hub --source-peer oslo --target-peer tokyo --transport tcp",
                "arctic routes add 10.2.0.9/32 --service backup-from-hub --wait",
                "arctic services create --name backup-via-hub --source-peer london --target-peer oslo --or tokyo \
                 --transport tcp",
                "arctic routes add 10.2.0.9/32 --service backup-via-hub --wait",
            ]
        );
    }

    #[test]
    fn the_new_route_outranks_the_old_one_and_keeps_its_settings() {
        let mut old = backup("10.2.0.9/32");
        old.body.transport_type = Transport::Kcp;
        old.body.fail_closed = true;
        old.body.bandwidth_limit_mbps = 30;
        old.body.routes[0].source_cidr = Some("10.1.0.0/24".parse().unwrap());
        old.body.routes[0].ports = "tcp/873".parse().unwrap();
        old.options.class = Some(TrafficClass::Background);

        let found = commands(vec![old]).unwrap();
        assert!(found[0].ends_with("tokyo --transport kcp --fail-closed"), "{found:?}");
        assert!(found[1].ends_with("backup-from-hub --class background --wait"), "{found:?}");
        assert!(found[2].ends_with("--transport kcp --fail-closed --bandwidth-limit 30"), "{found:?}");
        let selection = "--source-cidr 10.1.0.0/24 --ports tcp/873 --priority 101 --class background";
        assert!(found[3].contains(selection), "{found:?}");
    }

    #[test]
    fn a_route_for_everything_is_narrowed_to_the_client() {
        let mut old = backup("0.0.0.0/0");
        old.options.set_kind(1, Some(RouteKind::Default));
        assert!(commands(vec![old]).unwrap()[3].contains("--source-cidr 10.1.0.7/32"));
    }

    #[test]
    fn what_exists_is_not_created_again_and_a_foreign_name_is_avoided() {
        let done = service("backup-from-hub", "oslo", "tokyo", "10.2.0.9/32");
        let foreign = service("backup-via-hub", "london", "paris", "10.3.0.0/24");
        let found = commands(vec![backup("10.2.0.0/24"), done, foreign]).unwrap();
        assert!(found.len() == 2 && found.iter().all(|command| command.contains(" backup-via-hub-2 ")), "{found:?}");

        let long = service(&"x".repeat(NAME_MAX_CHARS), "london", "tokyo", "10.2.0.0/24");
        assert!(commands(vec![long]).unwrap().concat().split(' ').all(|word| word.len() <= NAME_MAX_CHARS));
    }

    #[test]
    fn no_commands_are_given_that_would_not_work() {
        let changed = |change: fn(&mut ServiceBody)| {
            let mut old = backup("10.2.0.9/32");
            change(&mut old.body);
            commands(vec![old])
        };
        assert_eq!(changed(|body| body.requires_interface = true), None);
        assert_eq!(changed(|body| body.fully_transparent = true), None);
        assert_eq!(changed(|body| body.fallback_peer_ids = vec![peer("oslo")]), None);
        assert_eq!(changed(|body| body.routes[0].priority = u16::MAX), None);
        assert_eq!(changed(|body| body.routes.clear()), None);
        assert_eq!(commands(vec![backup("10.2.0.0/24"), service("other", "oslo", "paris", "10.2.0.0/16")]), None);
    }
}
