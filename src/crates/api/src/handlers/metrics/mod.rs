//! `GET /metrics` (operations.md §4), in the Prometheus text format version 0.0.4.

pub(crate) mod cluster;
mod host;
mod inline;
mod rows;
mod uplinks;

use super::services::ViewContext;
use crate::{
    answer::{ApiAnswer, ApiResult},
    request::Request,
};
use arctic_cluster::license::{IP_TUNNEL, State};
use arctic_core::model::{CollectMap, PeerId, PeerStatus, Refused, Service, VERSION, lock};
use arctic_node::{Node, PeerFigures, PeerHealth};
use arctic_reconcile::Reconciler;
use arctic_waits::{WaitTimes, own_waits};
use hyper::StatusCode;
use rows::{Row, labels};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The counters that the API server keeps about its own requests, for `/metrics`.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    by_status: BTreeMap<u16, u64>,
    events_dropped: u64,
}

/// The HTTP status codes whose counters are exported as 0 from the start, so that Prometheus sees the first such
/// response as an increase.
const COUNTED_FROM_THE_START: [StatusCode; 3] =
    [StatusCode::OK, StatusCode::UNAUTHORIZED, StatusCode::INTERNAL_SERVER_ERROR];

impl Counts {
    pub(crate) fn request(&mut self, status: StatusCode) {
        *self.by_status.entry(status.as_u16()).or_default() += 1;
    }
    pub(crate) fn event_dropped(&mut self) {
        self.events_dropped += 1;
    }
}

/// The text of a `/metrics` response while it is being built. Each metric is written with its Prometheus HELP and TYPE
/// lines.
#[derive(Default)]
struct Page(String);

/// The labels and the value of one Prometheus sample.
type Sample<'a> = (Vec<(&'static str, &'a str)>, f64);

impl Page {
    fn add<'a>(&mut self, name: &str, kind: &str, help: &str, samples: impl IntoIterator<Item = Sample<'a>>) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_none() {
            return;
        }
        let page = &mut self.0;
        // Writing to a `String` cannot fail.
        let _ = writeln!(page, "# HELP arctic_{name} {help}\n# TYPE arctic_{name} {kind}");
        for (labels, value) in samples {
            let labels: Vec<String> = labels.iter().map(|(k, v)| format!("{k}=\"{}\"", escaped(v))).collect();
            let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
            let _ = writeln!(page, "arctic_{name}{labels} {value}");
        }
    }

    fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, "gauge", help, [(vec![], value)]);
    }
}

fn escaped(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

pub(crate) async fn scrape(r: Request) -> ApiResult {
    r.query.only(&[])?;
    match r.target {
        Some(peer) => cluster::fetch(&r, peer).await,
        None if r.channel_key.is_some() => cluster::for_peer(&r),
        None => Ok(ApiAnswer::of_type(MEDIA_TYPE, own_page(&r)?)),
    }
}

fn own_page(r: &Request) -> Result<String, Refused> {
    let mut page = Page::default();
    page.add("build_info", "gauge", "Version of the agent.", [(vec![("version", VERSION)], 1.0)]);
    let up = r.node().env().clock.mono() - r.api.started_at;
    page.gauge("up_seconds", "Seconds since the agent started.", up.as_secs_f64());
    peers(&mut page, r)?;
    host::add(&mut page, r.node())?;
    inline::add(&mut page, r.node())?;
    services(&mut page, r)?;
    let refusals = r.node().engines().policy_refusals();
    let by_rule = refusals.iter().map(|(rule, count)| (vec![("rule", rule.as_str())], *count as f64));
    page.add("policy_refusals_total", "counter", "Flows that the policy of this host refused, by rule.", by_rule);
    uplinks::add(&mut page, &r.node().uplinks().statuses());
    reconcilers(&mut page, r.node());
    license(&mut page, r.node());
    let mut counts = lock(&r.api.counts);
    for status in COUNTED_FROM_THE_START {
        counts.by_status.entry(status.as_u16()).or_default();
    }
    let codes: Vec<(String, u64)> = counts.by_status.iter().map(|(code, n)| (code.to_string(), *n)).collect();
    page.add(
        "api_requests_total",
        "counter",
        "API responses by HTTP status code.",
        codes.iter().map(|(code, n)| (vec![("code", code.as_str())], *n as f64)),
    );
    let failures = counts.by_status.get(&StatusCode::UNAUTHORIZED.as_u16()).copied().unwrap_or(0);
    page.add("auth_failures_total", "counter", "API requests that failed authentication.", [(vec![], failures as f64)]);
    let dropped = counts.events_dropped as f64;
    page.add(
        "events_dropped_total",
        "counter",
        "Event and log streams that were closed because the client stopped reading.",
        [(vec![], dropped)],
    );
    Ok(page.0)
}

fn peers(page: &mut Page, r: &Request) -> Result<(), Refused> {
    let (node, own) = (r.node(), r.node().peer_id());
    let peers = node.store().read(|v| v.trusted_peers())?;
    let others = peers.iter().filter(|p| Some(p.peer_id) != own);
    let rows: Vec<(String, String, PeerId, PeerHealth)> = others
        .map(|p| (p.peer_id.to_string(), p.display_name(), p.peer_id, node.cluster().health.peer_health(p.peer_id)))
        .collect();
    // Builds one sample for each peer that has a value.
    let samples = |value: fn(&Node, PeerId, &PeerHealth) -> Option<f64>| {
        rows.iter().filter_map(move |(id, name, peer, health)| {
            Some((vec![("peer", id.as_str()), ("name", name.as_str())], value(node, *peer, health)?))
        })
    };
    let up = samples(|_, _, h| Some(f64::from(u8::from(h.status == PeerStatus::Healthy))));
    page.add("peer_up", "gauge", "Whether a trusted peer is healthy (1) or not (0).", up);
    let seen = samples(|_, _, h| Some(h.last_seen?.as_ms() as f64 / 1000.0));
    let help = "Unix time at which a peer was last known to be alive.";
    page.add("peer_last_seen_timestamp_seconds", "gauge", help, seen);
    let rtt = samples(|_, _, h| Some(h.rtt_ms? / 1000.0));
    page.add("peer_rtt_seconds", "gauge", "RTT of the last request to a peer, in seconds.", rtt);
    let offsets = samples(|node, peer, _| node.cluster().health.clock_offset(peer));
    let help = "How far a peer's clock is ahead of this host's, in seconds.";
    page.add("peer_clock_offset_seconds", "gauge", help, offsets);
    let delays = samples(|node, peer, _| Some(node.engines().session(peer)?.queue_delay()?.as_secs_f64()));
    let help = "Delay under load: how far the RTT of the session with a peer is above its minimum, in seconds.";
    page.add("peer_queue_delay_seconds", "gauge", help, delays);
    let measured = Vec::from_iter(rows.iter().filter_map(|(id, name, peer, _)| {
        Some(([("peer", id.as_str()), ("name", name.as_str())], node.diagnostics().figures.of(*peer)?))
    }));
    let loss = measured.iter().filter_map(|(labels, figures)| Some((labels.to_vec(), figures.loss_percent? / 100.0)));
    let help = "Share of the packets on the path to a peer that were lost in the last minute.";
    page.add("peer_loss_ratio", "gauge", help, loss);
    let directed = |values: fn(PeerFigures) -> [u64; 2]| {
        measured.iter().copied().flat_map(move |(labels, figures)| {
            let sample = move |(direction, n)| ([&labels[..], &[("direction", direction)]].concat(), n as f64);
            ["sent", "received"].into_iter().zip(values(figures)).map(sample)
        })
    };
    let help = "Bytes on the wire to and from a peer, with headers, retransmissions and parity.";
    page.add("peer_wire_bytes_total", "counter", help, directed(|f| [f.bytes_sent, f.bytes_received]));
    let help = "Current rate on the wire to and from a peer, in bits per second.";
    page.add("peer_wire_bps", "gauge", help, directed(|f| [f.bps_sent, f.bps_received]));
    if own.is_some() {
        let converged = f64::from(u8::from(r.node().cluster().health.cluster_view().converged));
        page.gauge(
            "gossip_converged",
            "Whether this agent is in sync with every healthy peer (1) or not (0).",
            converged,
        );
    }
    Ok(())
}

/// Adds what the flows of each service wait for, once the service has had a TCP flow.
fn waits(page: &mut Page, node: &Node, own: PeerId, services: &[Service], rows: &[Row]) {
    let observed = node.engines().waits_by_service();
    let mut sums = rows.iter().map(|((id, _), ..)| (id.clone(), WaitTimes::default())).collect_map();
    for (service, times) in services.iter().filter_map(|service| Some((service, observed.get(&service.id)?))) {
        // A service without a row of its own counts in the row of its source peer.
        let id = Some(service.id.to_string()).filter(|id| sums.contains_key(id));
        *sums.entry(id.unwrap_or_else(|| service.body.source_peer_id.to_string())).or_default() += *times;
    }
    let mut samples = vec![];
    // A flow that has outlasted a reload waits without having been opened by this process.
    let has_had_flow = |((id, _), _, traffic): &&Row| traffic.opened > 0 || !sums[id].total().is_zero();
    for row @ ((id, _), service, _) in rows.iter().filter(has_had_flow) {
        for (cause, time) in own_waits(&sums[id], service.body.source_peer_id == own) {
            samples.push(([labels(row), vec![("cause", cause.text())]].concat(), time.as_secs_f64()));
        }
    }
    let help = "Time that the TCP flows of a service have waited, by the cause that this host has seen.";
    page.add("service_wait_seconds_total", "counter", help, samples);
}

fn services(page: &mut Page, r: &Request) -> Result<(), Refused> {
    let Some(own) = r.node().identity().map(|i| i.peer_id) else { return Ok(()) };
    let (services, peers) = r.node().store().read::<_, Refused>(|v| Ok((v.services()?, v.peers()?)))?;
    let rows = rows::rows(own, &services, r.node().engines().traffic());
    // Builds one sample per service.
    let one =
        |value: &dyn Fn(&Row) -> f64| -> Vec<Sample<'_>> { rows.iter().map(|row| (labels(row), value(row))).collect() };
    // Builds one sample per service for each value of an additional label.
    let split = |label: &'static str, values: &dyn Fn(&Row) -> Vec<(&'static str, u64)>| -> Vec<Sample<'_>> {
        let sample = |row, (word, n)| ([labels(row), vec![(label, word)]].concat(), n as f64);
        rows.iter().flat_map(|row| values(row).into_iter().map(move |value| sample(row, value))).collect()
    };
    let counts = |by_reason: &BTreeMap<&'static str, u64>| by_reason.iter().map(|(reason, n)| (*reason, *n)).collect();

    let bytes = split("direction", &|(_, _, t)| {
        vec![("to_target", t.carried.bytes_to_target), ("to_source", t.carried.bytes_to_source)]
    });
    page.add("service_bytes_total", "counter", "Payload bytes carried for a service, by direction.", bytes);
    let active = one(&|(_, _, t)| t.active as f64);
    page.add("service_connections", "gauge", "Open TCP connections of a service.", active);
    let results = split("result", &|(_, _, t)| [vec![("opened", t.opened)], counts(&t.refused)].concat());
    page.add(
        "service_connections_total",
        "counter",
        "TCP connections of a service, by result: opened, or the reason for refusal.",
        results,
    );
    // This total has no reason label and starts at 0, so that Prometheus sees the first refusal as an increase.
    let refusals = one(&|(_, _, t)| t.refused.values().sum::<u64>() as f64);
    page.add("service_refusals_total", "counter", "Refused connections of a service.", refusals);
    waits(page, r.node(), own, &services, &rows);
    if r.entitlement()?.document.features().allows(IP_TUNNEL) {
        let packets = one(&|(_, _, t)| t.tunnel_packets as f64);
        page.add("tunnel_packets_total", "counter", "Packets that the IP tunnel carried for a service.", packets);
        let repaired = one(&|(_, _, t)| t.tunnel_repaired as f64);
        let help = "Lost packets of a service that the IP tunnel recovered on this host.";
        page.add("tunnel_repaired_packets_total", "counter", help, repaired);
        let parity = one(&|(_, _, t)| t.tunnel_parity_bytes as f64);
        let help = "Parity bytes that this host sent so that lost packets of a service can be recovered.";
        page.add("tunnel_parity_bytes_total", "counter", help, parity);
        let dropped = one(&|(_, _, t)| t.tunnel_drops.values().sum::<u64>() as f64);
        let help = "Packets of a service that the IP tunnel dropped.";
        page.add("tunnel_dropped_packets_total", "counter", help, dropped);
    }
    let drops = split("reason", &|(_, _, t)| counts(&t.tunnel_drops));
    page.add("tunnel_drops_total", "counter", "Packets of a service that the IP tunnel dropped, by reason.", drops);
    let unshaped: BTreeSet<PeerId> = peers.iter().filter(|p| !p.qos_enabled).map(|p| p.peer_id).collect();
    let limits =
        one(&|(_, s, _)| f64::from(s.body.limit_towards(!unshaped.contains(&s.body.target_peer_id))) * 1_000_000.0);
    page.add(
        "service_limit_bps",
        "gauge",
        "Bandwidth limit of a service in bits per second; 0 means unlimited.",
        limits,
    );
    let classes = r.node().store().read(|v| v.service_options())?;
    let class = |service: &Service| classes.get(&service.id)?.class;
    let transports = ViewContext::with(r, |context| {
        Ok(split("transport", &|(_, s, _)| vec![(context.effective_transport(s, class(s)).text(), 1)]))
    })?;
    page.add(
        "service_effective_transport",
        "gauge",
        "The transport that new connections of a service use, given by the transport label.",
        transports,
    );
    Ok(())
}

fn reconcilers(page: &mut Page, node: &Node) {
    let status = node.reconcile_status();
    let all = status.reconcilers().map(|(reconciler, status)| (reconciler.text(), status));
    let results = all.iter().flat_map(|(name, s)| {
        let counts = [("success", s.passes - s.failures), ("failure", s.failures)];
        counts.map(|(result, n)| (vec![("reconciler", *name), ("result", result)], n as f64))
    });
    page.add("reconcile_total", "counter", "Reconciler passes, by result.", results);
    let took = all.iter().map(|(name, s)| (vec![("reconciler", *name)], s.last_pass_ms as f64 / 1000.0));
    page.add("reconcile_seconds", "gauge", "Duration of a reconciler's last pass, in seconds.", took);
    let successes =
        all.iter().filter_map(|(name, s)| Some((vec![("reconciler", *name)], s.last_success?.as_ms() as f64 / 1000.0)));
    page.add(
        "reconcile_last_success_timestamp_seconds",
        "gauge",
        "Unix time of a reconciler's last successful pass.",
        successes,
    );
    let repairs = all.iter().filter(|(name, _)| *name != Reconciler::Tproxy.text());
    let repairs = repairs.map(|(name, s)| (vec![("kind", *name)], s.drift_repairs as f64));
    page.add(
        "drift_repairs_total",
        "counter",
        "Number of times that the agent restored its kernel state after something else changed it.",
        repairs,
    );
}

fn license(page: &mut Page, node: &Node) {
    let Some(entitlement) = node.entitlement() else { return };
    let (now, end) = (entitlement.effective_time.as_ms() as f64, entitlement.document.expires_at().as_ms() as f64);
    page.gauge(
        "license_expires_seconds",
        "Seconds until the license expires; negative once it has expired.",
        (end - now) / 1000.0,
    );
    let samples = State::ALL.map(|s| (vec![("state", s.text())], f64::from(u8::from(s == entitlement.state))));
    page.add(
        "license_state",
        "gauge",
        "The current license state, given by the state label of the sample whose value is 1.",
        samples,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_label_values_and_omits_metrics_without_samples() {
        let mut page = Page::default();
        page.add("x", "gauge", "Help.", [(vec![("name", "a\"b\\c\nd")], 1.5)]);
        page.add("none", "gauge", "Help.", []);
        let expected = "# HELP arctic_x Help.\n# TYPE arctic_x gauge\narctic_x{name=\"a\\\"b\\\\c\\nd\"} 1.5\n";
        assert_eq!(page.0, expected);
    }
}
