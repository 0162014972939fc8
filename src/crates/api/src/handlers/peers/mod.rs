//! The peer API endpoints (api.md §4).

pub(crate) mod approval;

use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found, text, texts},
    applied::wait_until_applied_locally,
    request::Request,
    transaction,
};
use arctic_api_types::{
    json, queries,
    requests::{self, Body, UpdatePeer, UpdateSelf},
    responses::{self, Departure, Peer, PeerHistory, PeerList},
    schema::required_keys,
};
use arctic_cluster::membership::{self, Detour};
use arctic_core::model::{Code, Endpoint, Path, PeerId, PeerStatus, PublicKey, Refused, Scope, UnixTime, same_name};
use arctic_node::{AddPeer, Added, Examined, InlineReport, InlineTraffic, PeerHealth, PeerInterval, bits_per_s};
use arctic_store::PeerRow;

pub(crate) async fn list(r: Request) -> ApiResult {
    let queries::Peers { is_local, status } = r.query.read()?;
    let own_id = r.identity()?.peer_id;
    let rows = r.node().store().read(|v| v.peers())?;
    let wanted = |p: &&PeerRow| {
        is_local.is_none_or(|local| local == (p.peer_id == own_id))
            && status.is_none_or(|s| s == r.node().cluster().health.peer_health(p.peer_id).status)
    };

    let report = r.node().cluster().sites.inline_report()?;
    let mut peers = Vec::new();
    for row in rows.iter().filter(wanted) {
        peers.push(with_session(&r, &report, row.peer_id, view(&r, row)?));
    }
    ApiAnswer::ok(&PeerList { peers })
}

pub(crate) async fn get(r: Request) -> ApiResult {
    let row = find(&r)?;
    let responds =
        if r.prefers("probe") { r.node().diagnostics().liveness.probe_peer(row.peer_id).await } else { None };
    let report = r.node().cluster().sites.inline_report()?;
    ApiAnswer::ok(&with_session(&r, &report, row.peer_id, Peer { responds, ..view(&r, &row)? }))
}

/// Fills in the fields that describe the session with the peer, and its inline traffic.
fn with_session(r: &Request, report: &InlineReport, peer: PeerId, view: Peer) -> Peer {
    let session = r.node().engines().session(peer).unwrap_or_default();
    let queue_delay_ms = session.queue_delay().map(|delay| (delay.as_secs_f64() * 1e4).round() / 10.0);
    let (best, congestion) = (session.preferred(), session.preferred().and(session.congestion));
    let session_path = best.map(|best| match best.path {
        Path::Udp { .. } => "udp",
        Path::Relayed { .. } => "relay",
        Path::Tcp { .. } => "tcp",
    });
    let session_relay = best.and_then(|best| {
        let Path::Relayed { relay } = best.path else { return None };
        Some(r.node().store().read(|v| v.peer(relay)).ok()??.display_name())
    });
    let uplink = r
        .node()
        .uplinks()
        .statuses()
        .into_iter()
        .find(|uplink| best.is_some_and(|best| best.slot == Some(uplink.named.slot)));

    Peer {
        queue_delay_ms,
        session_path: text(session_path),
        session_relay,
        uplink: uplink.map(|uplink| uplink.named.name),
        congestion_mode: text(congestion.map(|c| c.mode.text())),
        congestion_reason: text(congestion.map(|c| c.mode.reason())),
        giving_way: text(session.giving_way.map(|direction| direction.text())),
        window_bytes: congestion.map(|c| c.window_bytes),
        pacing_bps: congestion.map(|c| c.pacing_bps),
        inline: report.of_peer(peer).map(InlineTraffic::to_response),
        ..view
    }
}

pub(crate) async fn history(r: Request) -> ApiResult {
    intervals(r.node().diagnostics().figures.history_of(find(&r)?.peer_id))
}

pub(crate) async fn total_history(r: Request) -> ApiResult {
    intervals(r.node().diagnostics().figures.total_history())
}

fn intervals(history: Vec<PeerInterval>) -> ApiResult {
    let show = |PeerInterval { ended_at, duration, figures }| responses::PeerInterval {
        ended_at: ended_at.to_string(),
        duration_ms: duration.as_millis() as u64,
        rtt_ms: figures.rtt_ms,
        loss_percent: figures.loss_percent,
        bps_sent: bits_per_s(figures.bytes_sent, duration),
        bps_received: bits_per_s(figures.bytes_received, duration),
        bytes_sent: figures.bytes_sent,
        bytes_received: figures.bytes_received,
    };
    let intervals = history.into_iter().map(show).collect();
    ApiAnswer::ok(&PeerHistory { intervals })
}

pub(crate) async fn add(r: Request) -> ApiResult {
    let wanted = read_new(&r.body)?;
    if r.dry_run {
        return ApiAnswer::created(&would_be(
            r.node().cluster().handshakes.examine_peer(&wanted).await?,
            wanted,
            r.now(),
        ));
    }
    // If neither host has peers, the handshake cannot tell which one joins the other and adopts its cluster policy. The caller
    // sends `Prefer: join` to say that this agent does.
    let _joining = (r.prefers("join") && r.caller.scopes().grants(Scope::Admin)).then(|| r.node().joining());
    let Added { peer, warnings } = r.node().add_peer(wanted).await?;
    let row = r.node().store().read(|v| v.peer(peer))?;
    let row = row.ok_or_else(|| not_found(format!("peer {peer} was removed while it was being added")))?;
    Ok(ApiAnswer::created(&Peer { warnings: Some(warnings), ..view(&r, &row)? })?.about(peer))
}

/// Builds the response to a dry run of `peers add`, which describes the peer that would be added. No handshake has
/// taken place, so only the other agent's public identity is known.
fn would_be(found: Examined, wanted: AddPeer, now: UnixTime) -> Peer {
    let name = wanted.name.unwrap_or_else(|| found.peer_id.to_string());
    Peer {
        address: Some(found.endpoint.to_string()),
        endpoints: texts(wanted.endpoints),
        version: Some(found.version),
        license_id: text(found.license_id),
        warnings: Some(found.warnings),
        ..discovered(found.peer_id, name, found.public_key, now)
    }
}

/// Describes a peer of which only the identity is known.
fn discovered(id: PeerId, name: String, public_key: PublicKey, created_at: UnixTime) -> Peer {
    Peer {
        id: id.to_string(),
        name,
        public_key: public_key.to_string(),
        created_at: created_at.to_string(),
        status: PeerStatus::Discovered.to_string(),
        qos_enabled: true,
        ..Peer::default()
    }
}

/// Changes the name that this agent shows for a peer, and whether bandwidth limits apply to traffic with that peer.
/// These settings stay on this agent and are not gossiped.
pub(crate) async fn update(r: Request) -> ApiResult {
    let body = Body::parse(&r.body)?;
    let is_fixed = |field: &&str| body.has(field) && !json::names::<UpdatePeer>().contains(field);
    if let Some(field) = required_keys::<Peer>().into_iter().find(is_fixed) {
        return Err(invalid(format!("field `{field}` of a peer cannot be changed")).with_hint(
            "only name and qos_enabled can be changed here; the other fields come from the peer's own settings",
        ));
    }
    let UpdatePeer { name, qos_enabled } = body.read_change()?;
    let id = find(&r)?.peer_id;
    let row = transaction::write(&r, move |tx| {
        tx.set_peer_view(id, name.as_deref(), qos_enabled)?;
        tx.peer(id)?.ok_or_else(|| not_found(format!("peer `{id}` not found")))
    });
    let answer = ApiAnswer::ok(&view(&r, &row.await?)?)?;
    wait_until_applied_locally(&r, answer).await
}

/// Changes the name and the endpoints that this agent announces to its peers.
pub(crate) async fn update_self(r: Request) -> ApiResult {
    let UpdateSelf { name, endpoints } = requests::parse_change(&r.body)?;
    if endpoints.is_some() && !r.node().config().advertise_endpoints.is_empty() {
        return Err(Refused::new(Code::Conflict, "the setting ADVERTISE_ENDPOINTS fixes this agent's endpoints")
            .with_hint("change that setting, and reload the agent"));
    }
    let author = r.identity()?;
    let row = transaction::write(&r, move |tx| {
        tx.check_caught_up()?;
        let (own, others): (Vec<_>, Vec<_>) = tx.peers()?.into_iter().partition(|peer| peer.peer_id == author.peer_id);
        if let Some(name) = name.as_ref().filter(|name| others.iter().any(|peer| same_name(&peer.display_name(), name)))
        {
            return Err(Refused::new(Code::Conflict, format!("another peer already has the name `{name}`"))
                .with_hint("choose another name"));
        }
        // The name that this host has given itself locally would hide the new one.
        let local_name = name.clone().filter(|_| own.iter().any(|own| own.local_name.is_some()));
        membership::describe_self(tx, &author, name, endpoints)?;
        tx.set_peer_view(author.peer_id, local_name.as_deref(), None)?;
        tx.peer(author.peer_id)?.ok_or_else(|| not_found("this agent has no peer record"))
    });
    ApiAnswer::ok(&view(&r, &row.await?)?)
}

pub(crate) async fn delete(r: Request) -> ApiResult {
    if r.param("id").parse() == Ok(r.identity()?.peer_id) {
        return Err(invalid("cannot delete local peer (use 'arctic peers remove-self' instead)"));
    }
    let row = find(&r)?;
    if !r.dry_run {
        r.node().cluster().decisions.remove_peer(row.peer_id).await?;
    }
    Ok(ApiAnswer::no_content())
}

/// Removes this agent from its cluster.
pub(crate) async fn remove_self(r: Request) -> ApiResult {
    check_administrator_remains(&r)?;
    if r.dry_run {
        let identity = r.identity()?;
        return ApiAnswer::ok(&Departure {
            action: "deactivated".to_owned(),
            peer_id: identity.peer_id.to_string(),
            public_key: identity.key.public().to_string(),
            cluster_id: r.cluster()?.cluster_id.to_string(),
            ..Departure::default()
        });
    }
    ApiAnswer::ok(&r.node().cluster().membership.leave_cluster().await?)
}

/// Fails if only restricted members would remain, which nobody could administer.
fn check_administrator_remains(r: &Request) -> Result<(), Refused> {
    let own = r.identity()?.peer_id;
    let mut others = r.node().store().read(|v| v.trusted_peers())?;
    others.retain(|peer| peer.peer_id != own);

    // A suspended license allows neither of the steps in the hint.
    let is_suspended = r.entitlement()?.state == arctic_cluster::license::State::Suspended;
    if is_suspended
        || own.is_restricted()
        || others.is_empty()
        || others.iter().any(|peer| !peer.peer_id.is_restricted())
    {
        return Ok(());
    }

    let text = "this host is the last administrator, and only restricted members would remain";
    Err(Refused::new(arctic_core::model::Code::Conflict, text).with_hint(
        "first remove each of them with `arctic peers delete NAME`, or add an administrator with `arctic peers invite`",
    ))
}

fn find(r: &Request) -> Result<PeerRow, Refused> {
    let unknown = || not_found(format!("peer `{}` not found", clip(r.param("id"))));
    let id: PeerId = r.param("id").parse().map_err(|_| unknown())?;
    r.node().store().read(|v| v.peer(id))?.ok_or_else(unknown)
}

/// Finds the peer whose id is in the request's URL, and fails if that peer is this agent.
pub(super) fn find_other(r: &Request) -> Result<PeerRow, Refused> {
    let peer = find(r)?;
    let is_own = r.identity()?.peer_id == peer.peer_id;
    if is_own { Err(invalid("the chosen peer is this agent itself; choose another peer")) } else { Ok(peer) }
}

/// Parses a request to add a peer. The deprecated `address` field is used only if `endpoints` is absent.
pub(crate) fn read_new(body: &[u8]) -> Result<AddPeer, Refused> {
    let requests::AddPeer { endpoints, address, name, public_key } = requests::parse(body)?;
    let endpoints = match (endpoints, address) {
        (Some(list), _) if list.is_empty() => {
            return Err(invalid("field `endpoints` must be a list of at least 1 entry"));
        }
        (Some(list), _) => list,
        (None, Some(address)) => vec![Endpoint::of_peer(&address).map_err(|e| invalid(e.to_string()))?],
        (None, None) => return Err(requests::missing("endpoints")),
    };
    Ok(AddPeer { endpoints, name, public_key })
}

fn view(r: &Request, peer: &PeerRow) -> Result<Peer, Refused> {
    let own_id = r.identity()?.peer_id;
    let health = r.node().cluster().health.peer_health(peer.peer_id);
    let body = peer.body.as_ref();
    let endpoints = peer.all_endpoints();
    let arrivals = r.node().engines().arrivals_of(peer.peer_id);
    let figures = r.node().diagnostics().figures.of(peer.peer_id);
    Ok(Peer {
        self_name: body.map(|b| b.name.clone()),
        is_local: peer.peer_id == own_id,
        bootstrapped_from: text(r.node().store().read(|v| v.founder())?.filter(|_| peer.peer_id == own_id)),
        address: text(endpoints.first()),
        endpoints: texts(endpoints),
        reached_by: reached_by(r, peer.peer_id, &health)?,
        services_at: arrivals.into_iter().map(|(transport, at)| format!("{transport} {at}")).collect(),
        qos_enabled: peer.qos_enabled,
        api_access: text(body.map(|b| b.api_access)),
        restricted: peer.peer_id.is_restricted().then_some(true),
        status: health.status.to_string(),
        reason: health.reason,
        last_seen: text(health.last_seen),
        rtt_ms: health.rtt_ms,
        loss_percent: figures.and_then(|figures| figures.loss_percent),
        bps_sent: figures.map(|figures| figures.bps_sent),
        bps_received: figures.map(|figures| figures.bps_received),
        bytes_sent: figures.map(|figures| figures.bytes_sent),
        bytes_received: figures.map(|figures| figures.bytes_received),
        version: health.version.or(body.map(|b| b.version.clone())),
        license_id: text(body.map(|b| b.license_id).or(peer.license_id)),
        license_state: health.license_state,
        ..discovered(peer.peer_id, peer.display_name(), peer.public_key, peer.created_at)
    })
}

fn reached_by(r: &Request, peer: PeerId, health: &PeerHealth) -> Result<Option<String>, Refused> {
    Ok(match health.detour {
        _ if r.node().reachability().has_only_session(peer) => Some("session".to_owned()),
        Some(Detour::Reverse) => Some("reverse".to_owned()),
        Some(Detour::Relay(id)) => {
            let name = r.node().store().read(|v| v.peer(id))?.map(|row| row.display_name());
            Some(format!("relay {}", name.unwrap_or_else(|| id.to_string())))
        }
        None => health.endpoint.as_ref().map(|_| "endpoint".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::Code;

    fn endpoints(body: &str) -> Result<Vec<String>, (Code, String)> {
        let wanted = read_new(body.as_bytes()).map_err(|e| (e.code, e.text))?;
        Ok(wanted.endpoints.iter().map(Endpoint::to_string).collect())
    }

    // accepts: 000-19, 000-20
    #[test]
    fn endpoints_keep_their_order_and_take_precedence_over_address() {
        assert_eq!(endpoints(r#"{"endpoints":["b","a:81","b:8080"]}"#).unwrap(), ["b:8080", "a:81"]);
        assert_eq!(endpoints(r#"{"address":"a"}"#).unwrap(), ["a:8080"]);
        assert_eq!(endpoints(r#"{"address":"not an address","endpoints":["b"]}"#).unwrap(), ["b:8080"]);
        assert_eq!(endpoints("{}").unwrap_err().0, Code::MissingField);
        let too_many = serde_json::json!({ "endpoints": vec!["a"; 17] }).to_string();
        for bad in
            [r#"{"endpoints":[]}"#, r#"{"endpoints":"a"}"#, r#"{"endpoints":[1]}"#, r#"{"address":""}"#, &too_many]
        {
            assert_eq!(endpoints(bad).unwrap_err().0, Code::InvalidRequest, "{bad}");
        }
    }
}
