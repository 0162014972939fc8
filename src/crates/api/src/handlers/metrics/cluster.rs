//! Lets Prometheus scrape every member through one administrator, including the members behind NAT.

use super::{MEDIA_TYPE, Page, host, own_page, uplinks};
use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found},
    request::Request,
};
use arctic_api_types::responses::ScrapeTarget;
use arctic_core::model::{Code, PeerId, PeerStatus, Refused};
use arctic_node::PeerRequest;
use arctic_store::PeerRow;
use flate2::{
    Compression,
    read::{GzDecoder, GzEncoder},
};
use hyper::header::{CONTENT_ENCODING, HOST, HeaderValue};
use std::{io::Read, time::Duration};
use tokio::time::timeout;

/// This is below Prometheus's default timeout, so that Prometheus gets an error that says why a scrape failed.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);
const PAGE_MAX_BYTES: u64 = 4 << 20;

pub(crate) async fn targets(r: Request) -> ApiResult {
    r.query.only(&[])?;
    let address = r.headers.get(HOST).and_then(|host| host.to_str().ok());
    let address =
        address.ok_or_else(|| invalid("the request needs a Host header, which becomes the address of the targets"))?;
    let peers = r.node().store().read(|v| v.trusted_peers())?;
    let names: Vec<String> = peers.iter().map(PeerRow::display_name).collect();
    let target = |(PeerRow { peer_id: id, created_at, .. }, name): (&PeerRow, &String)| {
        // Two targets with the same labels would write to the same series. Of peers with one name, only the oldest keeps it as
        // its `instance` label, with administrators before restricted members. The others are labelled with their ids.
        let precedes = |other: &PeerRow| {
            (other.peer_id.is_restricted(), other.created_at, other.peer_id) < (id.is_restricted(), *created_at, *id)
        };
        let is_ambiguous = peers.iter().zip(&names).any(|(other, its)| its == name && precedes(other))
            || name.parse::<PeerId>().is_ok();
        let instance = if is_ambiguous { id.to_string() } else { name.clone() };
        let labels =
            [("__metrics_path__".to_owned(), format!("/metrics/peers/{id}")), ("instance".to_owned(), instance)];
        ScrapeTarget { targets: vec![address.to_owned()], labels: labels.into() }
    };
    ApiAnswer::ok(&peers.iter().zip(&names).map(target).collect::<Vec<_>>())
}

pub(crate) async fn scrape_peer(r: Request) -> ApiResult {
    r.query.only(&[])?;
    fetch(&r, r.param("id").parse().map_err(|_| unknown(r.param("id")))?).await
}

fn unknown(id: &str) -> Refused {
    not_found(format!("peer `{}` not found", clip(id)))
}

pub(super) async fn fetch(r: &Request, peer: PeerId) -> ApiResult {
    if r.node().peer_id() == Some(peer) {
        return Ok(ApiAnswer::of_type(MEDIA_TYPE, own_page(r)?));
    }
    let name = r.node().store().read(|v| v.peer(peer))?.ok_or_else(|| unknown(&peer.to_string()))?.display_name();
    let failed = |why: &str| {
        Refused::new(Code::PeerUnreachable, format!("cannot get the metrics of {name}: {why}"))
            .with_hint("arctic doctor --all")
    };
    if r.node().cluster().health.peer_health(peer).status != PeerStatus::Healthy {
        return Err(failed("it is not healthy"));
    }
    let request = PeerRequest { answer_timeout: FETCH_TIMEOUT, ..PeerRequest::get("/metrics") };
    let answer = timeout(FETCH_TIMEOUT, r.node().reachability().send_request(peer, &request, None))
        .await
        .map_err(|_| failed("it does not respond"))??;
    if answer.status != 200 {
        let body: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        return Err(failed(&format!(
            "HTTP status {}: {}",
            answer.status,
            clip(body["error"].as_str().unwrap_or_default())
        )));
    }
    let mut page = String::new();
    // A peer compresses the page only for a request that arrives on a channel.
    let read = match answer.headers.contains_key(CONTENT_ENCODING) {
        true => GzDecoder::new(&answer.body[..]).take(PAGE_MAX_BYTES).read_to_string(&mut page),
        false => (&answer.body[..]).read_to_string(&mut page),
    };
    let is_arctic = page.lines().all(|line| line.starts_with("arctic_") || line.starts_with("# "));
    match read {
        Ok(bytes) if (bytes as u64) < PAGE_MAX_BYTES && is_arctic => Ok(ApiAnswer::of_type(MEDIA_TYPE, page)),
        _ => Err(failed("its response is damaged or too large")),
    }
}

/// Returns this host's metrics to an administrator peer, compressed because they may cross a metered uplink. While this host is
/// reached through an uplink that has used up its allowance, only the metrics of the host and its uplinks are sent.
pub(super) fn for_peer(r: &Request) -> ApiResult {
    let page = if r.node().reachability().is_on_reserve() {
        let mut page = Page::default();
        host::add(&mut page, r.node())?;
        uplinks::add(&mut page, &r.node().uplinks().statuses());
        page.0
    } else {
        own_page(r)?
    };
    let mut compressed = vec![];
    GzEncoder::new(page.as_bytes(), Compression::default()).read_to_end(&mut compressed).map_err(Refused::internal)?;
    Ok(ApiAnswer::of_type(MEDIA_TYPE, compressed).with(CONTENT_ENCODING, HeaderValue::from_static("gzip")))
}
