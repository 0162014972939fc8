//! Selects the route for `routes delete`, either by its id or by the networks that were passed to `routes add`.

use crate::cli::{
    args::RoutesDeleteArgs,
    errors::{CliError, Exit},
    session::CliSession,
    values::{network, parsed},
};
use arctic_api_types::responses::Service;
use arctic_core::model::{Ports, RouteId, parse_route_cidr, shell_word};
use ipnet::IpNet;

/// The most candidate routes that an error of `routes delete` lists.
const LISTED_MAX: usize = 5;

pub(crate) enum RouteChoice<'a> {
    ById { service: &'a str, route: RouteId },
    ByNetworks { source: Option<IpNet>, dest: Option<IpNet>, args: &'a RoutesDeleteArgs },
}

impl<'a> RouteChoice<'a> {
    /// Validates the arguments of `routes delete` without contacting an agent.
    pub(crate) fn of(args: &'a RoutesDeleteArgs) -> Result<Self, CliError> {
        if let Some(id) = args.network.as_ref().filter(|given| given.parse::<u32>().is_ok()) {
            let remedy = format!("To select a route by its id, pass --service SERVICE --route {id}");
            return Err(CliError::new(Exit::Usage, "INVALID_CIDR", format!("`{id}` is not a network. {remedy}")));
        }

        let cidr = |given: Option<&String>| given.map(|text| network(text, parse_route_cidr)).transpose();
        let (source, dest) =
            (cidr(args.source_cidr.as_ref())?, cidr(args.network.as_ref().or(args.dest_cidr.as_ref()))?);
        if source.or(dest).is_some() {
            return Ok(Self::ByNetworks { source, dest, args });
        }
        if args.via.is_some() {
            return Err(CliError::missing("--source-cidr or --dest-cidr"));
        }
        let by_network = "alternatively, select the route by its network: arctic routes delete NETWORK";
        let service = args.service.as_deref().ok_or_else(|| CliError::missing("--service").with_hint(by_network))?;
        let list = format!("arctic routes list --service {}", shell_word(service));
        Ok(Self::ById { service, route: args.route.ok_or_else(|| CliError::missing("--route").with_hint(list))? })
    }

    /// Finds the route that `routes delete` selects, and returns the id of its service and its own id.
    pub(crate) async fn find(&self, session: &CliSession) -> Result<(String, RouteId), CliError> {
        let (source, dest, args) = match *self {
            Self::ById { service, route } => return Ok((session.service_id(service).await?, route)),
            Self::ByNetworks { source, dest, args } => (source, dest, args),
        };
        let ports = args.ports.clone().unwrap_or_default();
        // Other peers may route the same network. Their routes match only if `--service` names their service.
        let (service_id, source_peer) = match &args.service {
            Some(service) => (Some(session.service_id(service).await?), None),
            None => (None, Some(session.own_peer().await?.id)),
        };
        let target_peer = match &args.via {
            Some(peer) => Some(session.peer_id_for_write("peer", peer).await?),
            None => None,
        };
        let fits = |required: &Option<String>, id: &String| required.as_ref().is_none_or(|required| required == id);
        let services = session.services_with_routes().await?;
        let all: Vec<Candidate<'_>> = services.iter().flat_map(|service| Candidate::all_of(service)).collect();
        let is_meant = |c: &&Candidate<'_>| {
            (c.source, c.dest, &c.ports) == (source, dest, &ports)
                && (c.service.automatic.is_none() || service_id.is_some())
                && fits(&service_id, &c.service.id)
                && fits(&source_peer, &c.service.source_peer_id)
                && fits(&target_peer, &c.service.target_peer_id)
        };
        let wanted = networks_text(source, dest, &ports);
        match all.iter().filter(is_meant).collect::<Vec<_>>().as_slice() {
            [one] => Ok((one.service.id.clone(), one.id)),
            [] => {
                let error = CliError::not_found("route not found").with_fact("asked for", wanted);
                let is_similar =
                    |c: &&Candidate<'_>| (dest.is_some() && c.dest == dest) || (source.is_some() && c.source == source);
                Err(with_candidates(error, "similar", &all.iter().filter(is_similar).collect::<Vec<_>>()))
            }
            many => {
                let text = format!("{} routes match {wanted}; select one of them", many.len());
                Err(with_candidates(CliError::new(Exit::Usage, "AMBIGUOUS", text), "candidate", many))
            }
        }
    }
}

struct Candidate<'a> {
    service: &'a Service,
    id: RouteId,
    source: Option<IpNet>,
    dest: Option<IpNet>,
    ports: Ports,
}

impl<'a> Candidate<'a> {
    fn all_of(service: &'a Service) -> impl Iterator<Item = Self> {
        service.routes.iter().flatten().map(move |route| Self {
            service,
            id: route.id,
            source: parsed(&route.source_cidr),
            dest: parsed(&route.dest_cidr),
            ports: parsed(&route.ports).unwrap_or_default(),
        })
    }
}

fn with_candidates(mut error: CliError, label: &str, candidates: &[&Candidate<'_>]) -> CliError {
    for Candidate { service, id, source, dest, ports } in candidates.iter().take(LISTED_MAX) {
        let name = &service.name;
        error =
            error.with_fact(label, format!("--service {name} --route {id} ({})", networks_text(*source, *dest, ports)));
    }
    match candidates {
        [] => error.with_hint("arctic routes list"),
        _ => error.with_hint("arctic routes delete --service SERVICE --route ID"),
    }
}

fn networks_text(source: Option<IpNet>, dest: Option<IpNet>, ports: &Ports) -> String {
    let [source, dest] = [source, dest].map(|cidr| cidr.map_or_else(|| "any".to_owned(), |cidr| cidr.to_string()));
    if ports.is_any() { format!("{source} to {dest}") } else { format!("{source} to {dest} ports {ports}") }
}
