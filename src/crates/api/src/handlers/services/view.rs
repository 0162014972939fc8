//! Builds the API view of a service.

use crate::{
    answer::{text, texts},
    handlers::flows::counters,
    request::Request,
};
use arctic_api_types::responses;
use arctic_cluster::license::{Entitlement, KCP};
use arctic_core::{
    model::{
        CollectMap, PeerId, Refused, Route, RouteKind, Service, ServiceRecord, ServiceState, TrafficClass, Transport,
        interface_name, is_inline_service,
    },
    routing::{CompiledRoute, is_default_route, sort_routes},
};
use arctic_host::env::{Choice, Traffic};
use arctic_node::{InlineReport, InlineTraffic, Node};
use arctic_reconcile::{Condition, Status, TARGET_UNREACHABLE};
use arctic_store::Pause;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Returns the routes of a service, most preferred first (dataplane.md §6).
pub(crate) fn in_order(service: &ServiceRecord) -> Vec<responses::Route> {
    let mut compiled: Vec<_> = service.body.routes.iter().map(|r| CompiledRoute::new(service, r)).collect();
    sort_routes(&mut compiled);
    let by_id = service.body.routes.iter().map(|r| (r.id, r)).collect_map();
    let routes = compiled.iter().filter_map(|c| by_id.get(&c.route?));
    routes.map(|route| show_route(route, service)).collect()
}

/// The state, besides the service itself, that is needed to build a service's API representation.
pub(crate) struct ViewContext<'a> {
    /// The names of the trusted peers.
    names: BTreeMap<PeerId, String>,
    entitlement: Arc<Entitlement>,
    status: &'a Status,
    node: &'a Node,
    own_id: PeerId,
    traffic: Traffic,
    pause: Pause,
    inline: Arc<InlineReport>,
}

impl ViewContext<'_> {
    /// Calls `f` with the state that is needed to build the API representation of services. The reconciler status is
    /// borrowed, because copying it takes longer than serving most requests.
    pub(crate) fn with<T>(r: &Request, f: impl FnOnce(&ViewContext<'_>) -> Result<T, Refused>) -> Result<T, Refused> {
        let node = r.node();
        let peers = node.store().read(|v| v.trusted_peers())?;
        let names = peers.into_iter().map(|p| (p.peer_id, p.display_name())).collect_map();
        let (entitlement, own_id, traffic) = (r.entitlement()?, r.identity()?.peer_id, node.engines().traffic());
        let pause = node.store().read(|v| v.pause())?;
        let inline = node.cluster().sites.inline_report()?;
        node.find_in_reconcile_status(|status| {
            f(&ViewContext { names, entitlement, status, node, own_id, traffic, pause, inline })
        })
    }

    /// Builds the summary of a service for a list response, which has the number of routes instead of the routes.
    pub(super) fn show_in_list(&self, service: &ServiceRecord) -> responses::Service {
        responses::Service { route_count: Some(service.body.routes.len()), ..self.show(service) }
    }

    /// Builds the full API view of a service, which includes its routes.
    pub(super) fn show_whole(&self, service: &ServiceRecord) -> responses::Service {
        responses::Service { routes: Some(in_order(service)), ..self.show(service) }
    }

    /// Returns the transport that new connections of a service use. Only the source peer knows what `auto` has chosen,
    /// so any other agent returns the configured transport.
    pub(crate) fn effective_transport(&self, service: &Service, class: Option<TrafficClass>) -> Transport {
        self.choice(service, class).map_or(service.body.transport_type, |choice| choice.transport)
    }

    /// Returns the transport that `auto` has chosen for a service, and the reason. The choice is always `tcp` if the
    /// service is fully transparent or the license lacks `kcp`. Returns `None` unless the service uses `auto` and this
    /// agent is its source peer.
    fn choice(&self, service: &Service, class: Option<TrafficClass>) -> Option<Choice> {
        let Service { id, body, .. } = service;
        let is_here = self.node.identity().is_some_and(|own| own.peer_id == body.source_peer_id);
        if body.transport_type != Transport::Auto || !is_here {
            return None;
        }
        let by_tcp = |reason: &str| {
            Some(Choice {
                transport: Transport::Tcp,
                reason: reason.into(),
                unanswered: Duration::ZERO,
                throttle: None,
            })
        };
        if body.fully_transparent {
            return by_tcp("a fully transparent service always uses tcp");
        }
        if !self.entitlement.document.features().allows(KCP) {
            return by_tcp("the license does not include kcp");
        }
        let target = self.status.targets.get(id).copied().unwrap_or(body.target_peer_id);
        self.node.engines().choice_for_class(target, class.unwrap_or_default())
    }

    /// Returns the state of the traffic with the other end of a service, if this host and that end are inline servers.
    fn inline_traffic(&self, Service { id, body, .. }: &Service) -> Option<&InlineTraffic> {
        let other = if body.source_peer_id == self.own_id { body.target_peer_id } else { body.source_peer_id };
        let traffic = self.inline.of_peer(other).filter(|_| body.has_end(self.own_id))?;
        let has_no_tunnel = self.node.engines().forwarding.borrow().inline.services.contains(id);
        (is_inline_service(body) || has_no_tunnel).then_some(traffic)
    }

    fn show(&self, service: &ServiceRecord) -> responses::Service {
        let choice = self.choice(service, service.options.class);
        let Self { names, entitlement, status, own_id, traffic, .. } = self;
        let body = &service.body;
        let is_trusted = |peer: PeerId| names.contains_key(&peer);
        let ends_trusted = is_trusted(body.source_peer_id) && body.targets().any(is_trusted);
        let licensed = entitlement.data_plane_runs() && entitlement.document.features().missing_for(body).is_none();
        let conditions = status.conditions.get(&service.id).map_or(&[][..], Vec::as_slice);
        let carries = !conditions.iter().any(|c| [TARGET_UNREACHABLE, "MARKS_EXHAUSTED"].contains(&c.reason.as_str()));
        let is_paused = body.source_peer_id == *own_id && self.pause.covers(service.id);
        let active = ends_trusted && licensed && carries && !is_paused;
        let interface = status.interfaces.get(&service.id);
        let traffic = body.has_end(*own_id).then(|| traffic.get(&service.id).map(counters).unwrap_or_default());
        let has_several = !body.fallback_peer_ids.is_empty();
        responses::Service {
            id: service.id.to_string(),
            name: body.name.clone(),
            source_peer_id: body.source_peer_id.to_string(),
            source_peer_name: names.get(&body.source_peer_id).cloned(),
            target_peer_id: body.target_peer_id.to_string(),
            target_peer_name: names.get(&body.target_peer_id).cloned(),
            fallback_peer_ids: texts(&body.fallback_peer_ids),
            state: if active { ServiceState::Active } else { ServiceState::Inactive }.to_string(),
            transport_type: body.transport_type.to_string(),
            effective_transport: choice.as_ref().map_or(body.transport_type, |choice| choice.transport).to_string(),
            requires_interface: body.requires_interface,
            desired_ipv4_cidr: text(body.desired_ipv4_cidr),
            desired_ipv6_cidr: text(body.desired_ipv6_cidr),
            bandwidth_limit_mbps: body.bandwidth_limit_mbps,
            fully_transparent: body.fully_transparent,
            fail_closed: body.fail_closed,
            automatic: body.automatic.then_some(true),
            paused: is_paused.then_some(true),
            avoid_metered: body.avoid_metered,
            interface_name: body.requires_interface.then(|| interface_name(service.id)),
            interface_mac: interface.map(|i| i.mac.to_string()),
            interface_ipv4_cidr: text(interface.and_then(|i| i.ipv4)),
            interface_ipv6_cidr: text(interface.and_then(|i| i.ipv6)),
            fwmark: status.fwmarks.get(&service.id).copied(),
            conditions: conditions.iter().map(show_condition).collect(),
            traffic,
            version: service.version,
            created_at: body.created_at.to_string(),
            updated_at: body.updated_at.to_string(),
            fallback_peer_names: has_several
                .then(|| body.fallback_peer_ids.iter().map(|id| names.get(id).cloned()).collect()),
            current_target_peer_id: text(status.targets.get(&service.id).filter(|_| has_several)),
            transport_reason: choice.map(|choice| choice.reason),
            route_count: None,
            class: text(service.options.class),
            fail_open: service.options.fail_open.then_some(true),
            tcp_as_packets: service.options.tcp_as_packets.then_some(true),
            answer_early: service.options.answer_early.then_some(true),
            inline: self.inline_traffic(service).map(InlineTraffic::to_response),
            direct: None,
            routes: None,
        }
    }
}

pub(crate) fn show_route(route: &Route, service: &ServiceRecord) -> responses::Route {
    let options = &service.options;
    let Route { id, source_cidr, dest_cidr, priority, version, created_at, .. } = *route;
    let ports = (!route.ports.is_any()).then(|| route.ports.to_string());
    let class = options.of_route(id).map(TrafficClass::text);
    let direct = options.is(id, RouteKind::Direct).then_some(true);
    let yields = (direct.is_none() && dest_cidr.is_some_and(is_default_route))
        .then(|| options.is(id, RouteKind::Default) && !service.body.fail_closed);
    responses::Route {
        ports,
        id,
        priority,
        source_cidr: text(source_cidr),
        dest_cidr: text(dest_cidr),
        version,
        created_at: created_at.to_string(),
        class: text(class),
        direct,
        yields,
        fail_open: None,
    }
}

fn show_condition(condition: &Condition) -> responses::Condition {
    let Condition { reconciler, status, reason, message, observed_version, at } = condition.clone();
    responses::Condition {
        reconciler: reconciler.to_string(),
        status: status.to_string(),
        reason,
        message,
        observed_version,
        at: at.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_reconcile::{ConditionStatus, Reconciler};
    use serde_json::json;

    #[test]
    fn the_schema_of_a_condition_lists_every_reconciler_and_status() {
        let schema =
            arctic_api_types::schema::for_responses().into_root_schema_for::<responses::Condition>().to_value();
        assert_eq!(schema["properties"]["reconciler"]["enum"], json!(Reconciler::ALL));
        assert_eq!(schema["properties"]["status"]["enum"], json!(ConditionStatus::ALL));
    }
}
