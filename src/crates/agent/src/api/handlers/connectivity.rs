//! `GET /v1/peers/{id}/ping` and `POST /v1/test` (api.md §4, §6), which probe the transports that services use.

use super::{explain, peers};
use crate::{
    api::{
        answer::{ApiAnswer, ApiResult, invalid},
        fields::Fields,
        request::Request,
        responses::{ConnectionTestView, ExplanationView, PingView, PlaneView, sorted},
    },
    reconcile::FirstPacket,
};
use arctic_core::{
    model::Endpoint,
    wire::{ip::TCP, stream::StreamRefusal},
};
use std::net::{IpAddr, SocketAddr};

const COUNT_DEFAULT: u32 = 5;
const COUNT_MAX: u32 = 100;

pub(in crate::api) async fn ping(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let count = r.query.get("count").map_or(Some(COUNT_DEFAULT), |text| text.parse().ok());
    let count = count.filter(|count| (1..=COUNT_MAX).contains(count));
    let count = count.ok_or_else(|| invalid(format!("parameter `count` must be a number from 1 to {COUNT_MAX}")))?;
    let _place = r.caller.client_id().map(|client| r.api.proxied.enter(client)).transpose()?;
    let planes = r.node().ping(peer.peer_id, count).await.map(|plane| PlaneView {
        plane: plane.plane,
        status: plane.status,
        asked: plane.asked,
        answered: plane.answered,
        loss: plane.loss,
        rtt_min_ms: plane.rtt_min_ms,
        rtt_avg_ms: plane.rtt_avg_ms,
        rtt_p99_ms: plane.rtt_p99_ms,
        endpoint: plane.endpoint,
        mtu: plane.mtu,
        reason: plane.reason,
    });
    ApiAnswer::ok(&sorted(&PingView { peer_id: peer.peer_id, peer_name: peer.display_name(), planes: planes.into() }))
}

/// Replaces the target peer's id in `message` with its name.
fn with_name(message: &str, route: &ExplanationView) -> String {
    match (route.target_peer_id, &route.target_peer_name) {
        (Some(id), Some(name)) => message.replace(&id.to_string(), name),
        _ => message.to_owned(),
    }
}

/// Handles `POST /v1/test`, which opens a TCP connection to `dest` as if a client at `src` had opened it. Without
/// `src`, the client is the agent's own host. No connection is opened unless a route would capture it.
pub(in crate::api) async fn test(r: Request) -> ApiResult {
    let fields = Fields::parse(&r.body)?.only(&["dest", "src"])?;
    let dest = fields.required_text("dest")?;
    // The port is required here, although other endpoint strings have a default port.
    let named = dest.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let dest = named.and_then(|_| Endpoint::typed(dest).ok()).ok_or_else(|| fields.wrong("dest", "HOST:PORT"))?;
    let source =
        fields.text("src")?.map(|text| text.parse::<IpAddr>().map_err(|_| fields.wrong("src", "an IP address")));
    let source = source.transpose()?;
    let addresses = match dest.ip() {
        Some(ip) => vec![ip],
        None => r.node().env().net.resolve(dest.host()).await.unwrap_or_default(),
    };
    let fits = |ip: &&IpAddr| source.is_none_or(|source| source.is_ipv4() == ip.is_ipv4());
    let Some(ip) = addresses.iter().find(fits).map(|ip| ip.to_canonical()) else {
        return Err(invalid(format!(
            "{} does not resolve to a usable address on this host; if `src` is given, both must be IPv4 or both IPv6",
            dest.host()
        )));
    };
    let source = match source {
        Some(source) => source,
        None => {
            let to = Endpoint::new(&ip.to_string(), dest.port()).map_err(|e| invalid(e.to_string()))?;
            let own = r.node().env().net.own_address_towards(&to).await;
            own.ok_or_else(|| invalid(format!("this host has no route to {ip}; set `src` to the address of a client")))?
        }
    };
    let flow = FirstPacket { source, dest: ip, protocol: TCP, dest_port: Some(dest.port()), interface: None };
    let route = explain::explanation(&r, &flow).await?;
    let (client, dest) = (SocketAddr::new(source, 0), SocketAddr::new(ip, dest.port()));
    let dialled = if route.result == "captured" { r.node().dial_as_client(client, dest).await } else { None };
    // The agent connects from inside the host, which bypasses the firewall that a client's packets must pass.
    let blocked = match route.service_id.filter(|_| dialled.is_some()) {
        Some(service) => r.node().firewall_against(service, source, dest).await,
        None => None,
    };
    let (result, by, reason, message) = match (&dialled, blocked) {
        (_, Some(finding)) => ("refused", Some("firewall"), Some("host_firewall"), finding.cause),
        (None, None) => ("not_carried", Some("route"), None, route.message.clone()),
        (Some(dialled), None) => match &dialled.refused {
            None => ("open", None, None, "the server accepted the connection".to_owned()),
            Some(refused) => {
                let rule = route.policy_refusal.clone().filter(|_| refused.reason == StreamRefusal::Policy.label());
                let mut message = rule.unwrap_or_else(|| with_name(&refused.message, &route));
                if refused.reason == StreamRefusal::ConnectionTimedOut.label() {
                    message += "; the server is off, is behind a firewall, or has no return route to the target peer";
                }
                ("refused", Some(refused.by), Some(refused.reason), message)
            }
        },
    };
    let ms = |time: std::time::Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
    let used = dialled.is_some().then_some(&route);
    ApiAnswer::ok(&sorted(&ConnectionTestView {
        source,
        dest,
        result,
        refused_by: by,
        reason,
        message,
        service_id: used.and_then(|route| route.service_id),
        service_name: used.and_then(|route| route.service_name.clone()),
        target_peer_id: used.and_then(|route| route.target_peer_id),
        target_peer_name: used.and_then(|route| route.target_peer_name.clone()),
        transport: used.and_then(|route| route.transport),
        took_ms: dialled.as_ref().map(|dialled| ms(dialled.took)),
        peer_rtt_ms: used.and_then(|route| r.node().peer_health(route.target_peer_id?).rtt_ms),
    }))
}
