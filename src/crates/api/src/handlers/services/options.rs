//! Checks the options of a service and its routes, and says where they have no effect.

use crate::{
    answer::{ApiAnswer, invalid},
    request::Request,
};
use arctic_api_types::responses::Notices;
use arctic_cluster::license::{IP_TUNNEL, KCP, LicenseDocument};
use arctic_core::model::{InlineState, Refused, Service, ServiceRecord, Transport, shell_word};

pub(crate) fn check_options(record: &ServiceRecord) -> Result<(), Refused> {
    let ServiceRecord { service: Service { body, .. }, options } = record;
    options.contradiction(body.fail_closed, body.requires_interface).map_or(Ok(()), |reason| Err(invalid(reason)))
}

/// Checks that the license lets a service carry TCP as packets. What `old` already has is not checked again.
pub(crate) fn check_tcp_as_packets(
    license: &LicenseDocument,
    old: Option<&ServiceRecord>,
    new: &ServiceRecord,
) -> Result<(), Refused> {
    let old = old.filter(|old| old.options.tcp_as_packets);
    if new.options.tcp_as_packets && new.body.targets().any(|target| old.is_none_or(|old| !old.body.has_end(target))) {
        license.check_feature(IP_TUNNEL)?;
    }
    Ok(())
}

/// Returns a notice if a class or a limit of a service has no effect.
pub(crate) fn effect_notice(r: &Request, record: &ServiceRecord) -> Result<Option<String>, Refused> {
    wire_notice(r, record)?.map_or_else(|| class_notice(r, record), |notice| Ok(Some(notice)))
}

/// Returns a notice if a service between inline servers has a class or a limit, but their traffic stays on the wire by design.
fn wire_notice(r: &Request, record: &ServiceRecord) -> Result<Option<String>, Refused> {
    let ServiceRecord { service: Service { body, .. }, options } = record;
    let has_class = options.needs_kcp(body.routes.iter().map(|route| (route.id, &route.ports)));
    if !has_class && body.bandwidth_limit_mbps == 0 {
        return Ok(None);
    }

    let own = r.identity()?.peer_id;
    let inline = r.node().store().read(|v| v.inline_table(own, &[]))?;
    let is_inline = |route| arctic_reconcile::is_between_servers(&inline, own, body, route);
    if body.routes.is_empty() || !body.routes.iter().all(is_inline) {
        return Ok(None);
    }

    let (peer, report) = (body.target_peer_id, r.node().cluster().sites.inline_report()?);
    let bypassed = report.of_peer(peer).filter(|traffic| traffic.state() == InlineState::Bypassed);
    let Some(cause) = bypassed.and_then(|traffic| traffic.cause.as_ref()) else { return Ok(None) };
    let name = r.node().store().read(|v| v.peer(peer))?.map_or_else(|| peer.to_string(), |row| row.display_name());
    Ok(Some(format!(
        "classes and limits have no effect while the traffic with {name} stays on the wire, which it does because {}",
        cause.reason
    )))
}

/// Returns a notice if TCP connections have a class but never use `kcp`.
fn class_notice(r: &Request, record: &ServiceRecord) -> Result<Option<String>, Refused> {
    let ServiceRecord { service: Service { body, .. }, options } = record;
    let cause =
        if options.tcp_as_packets || !options.needs_kcp(body.routes.iter().map(|route| (route.id, &route.ports))) {
            return Ok(None);
        } else if body.fully_transparent {
            "a fully transparent service always uses the transport tcp".to_owned()
        } else if !r.entitlement()?.document.features().allows(KCP) {
            "the license does not include kcp".to_owned()
        } else if body.transport_type == Transport::Tcp {
            format!("its transport is tcp; run `arctic services update {} --transport auto`", shell_word(&body.name))
        } else {
            return Ok(None);
        };
    Ok(Some(format!("a class has no effect on the TCP connections of service {}, because {cause}", body.name)))
}

pub(crate) fn with_notices(answer: ApiAnswer, notices: impl IntoIterator<Item = String>) -> ApiAnswer {
    let notices = Vec::from_iter(notices);
    if notices.is_empty() { answer } else { answer.with_fields(serde_json::json!(Notices { notices })) }
}
