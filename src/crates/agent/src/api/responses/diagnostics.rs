//! The results of `doctor`, `ping`, `routes explain` and `test`.

use super::{received, view};
use crate::api::schema::{nullable, one_of};
use arctic_core::{
    model::{self, PeerId, RouteId, ServiceId, Transport, Verdict},
    routing::Mismatch,
};
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

view! {
    pub struct CheckView => Check {
        id: &'static str,
        status: Verdict = one_of(["fail", "warn", "skip", "pass"]),
        summary: &'static str,
        cause: Option<String>,
        fix: Option<String>,
    }

    /// The results of the `doctor` checks, worst first.
    pub struct CheckListView => CheckList {
        checks: Vec<CheckView>,
        +
        /// Ids of the warnings that are only advice about how the host was set up
        advice: Vec<&'static str>,
    }

    pub struct PingView => Ping {
        peer_id: PeerId,
        peer_name: String,
        planes: Vec<PlaneView>,
    }

    /// The result of pinging a peer over one transport.
    pub struct PlaneView => Plane {
        plane: &'static str = one_of(["api", "tcp", "kcp", "tunnel"]),
        status: &'static str = one_of(["ok", "silent", "off"]),
        asked: u32,
        answered: u32,
        /// Packet loss in percent
        loss: Option<f64>,
        rtt_min_ms: Option<f64>,
        rtt_avg_ms: Option<f64>,
        rtt_p99_ms: Option<f64>,
        endpoint: Option<String>,
        mtu: Option<u32>,
        reason: Option<String>,
    }

    /// An explanation of what this agent would do with a packet, and why.
    pub struct ExplanationView => Explanation {
        result: &'static str = one_of(["captured", "excluded", "not_captured"]),
        message: String,
        plane: Option<&'static str> = nullable(one_of(["tproxy", "iptun"])),
        service_id: Option<ServiceId>,
        service_name: Option<String>,
        route_id: Option<RouteId>,
        target_peer_id: Option<PeerId>,
        target_peer_name: Option<String>,
        transport: Option<Transport>,
        mark: Option<u32>,
        limit_mbps: Option<u32>,
        candidates: Vec<CandidateView>,
        candidates_total: usize,
        +
        /// What the policies of the delivering peer and of the cluster do with the packet, and by which rule
        policy_decisions: Vec<String>,
        ;
        /// Reason why the policy of the target peer refuses the traffic
        policy_refusal: String,
    }

    /// A candidate route that `routes explain` evaluated for the packet.
    pub struct CandidateView => Candidate {
        service_id: ServiceId,
        service_name: Option<String>,
        route_id: Option<RouteId>,
        source_cidr: Option<IpNet>,
        dest_cidr: Option<IpNet>,
        priority: u16,
        interface: Option<String>,
        outcome: &'static str = one_of(["wins", "loses"]),
        reason: &'static str = one_of(candidate_reasons()),
        message: String,
        ;
        ports: String,
        automatic: bool,
    }

    pub struct ConnectionTestView => ConnectionTest {
        source: IpAddr,
        dest: SocketAddr,
        result: &'static str = one_of(["open", "refused", "not_carried", "unanswered"]),
        refused_by: Option<&'static str> = nullable(one_of(["route", "firewall", "agent", "path", "target", "server"])),
        reason: Option<&'static str>,
        message: String,
        service_id: Option<ServiceId>,
        service_name: Option<String>,
        target_peer_id: Option<PeerId>,
        target_peer_name: Option<String>,
        transport: Option<Transport>,
        took_ms: Option<f64>,
        peer_rtt_ms: Option<f64>,
        +
        protocol: &'static str = one_of(["tcp", "udp"]),
        /// Name of the host whose firewall has dropped the probe
        firewall_host: Option<String>,
        /// Netfilter hook in which the probe was dropped
        firewall_hook: Option<String>,
        /// Chains of which one has dropped the probe, if they are known
        firewall_chains: Vec<String>,
        /// Command to run on the agent's host, or a sentence that says what to do
        fix: Option<String>,
        /// Parts of the way that could not be tested, and why
        warnings: Vec<String>,
    }
}

fn candidate_reasons() -> impl Iterator<Item = &'static str> {
    let reasons = ["WINS", "LESS_PREFERRED"].into_iter().chain(Mismatch::ALL.map(Mismatch::label));
    reasons.chain(["EXCLUDED", "NOT_CARRIED", "INACTIVE"])
}

impl From<model::Check> for CheckView {
    fn from(model::Check { id, status, summary, cause, fix }: model::Check) -> Self {
        Self { id, status, summary, cause, fix }
    }
}

/// Lets the CLI list the checks that it runs itself together with those of an agent.
impl From<model::Check> for Check {
    fn from(check: model::Check) -> Self {
        received(&CheckView::from(check))
    }
}
