//! The response types for the state of all hosts, for the capture mode, for pauses, and for webhooks.

use super::view;
use crate::{
    api::schema::{nullable, one_of},
    node::Severity,
};
use arctic_core::model::{DeliveryMode, PeerId, TcpCapture, UnixTime};

view! {
    pub struct HostView => Host {
        id: PeerId,
        name: String,
        is_local: bool,
        /// Whether the host is healthy; if not, its problems and uplinks are the last known ones
        reachable: bool,
        /// Last time at which the host's report was known to hold; none if the host has not reported to this agent
        as_of: Option<UnixTime>,
        /// Seconds since then
        age_s: Option<u64>,
        /// Whether the host is reached only through the reserve of an exhausted uplink
        on_reserve: bool,
        problems: Vec<ProblemView>,
        uplinks: Vec<HostUplinkView>,
        ;
        /// Endpoints of this agent that the host is not known to have stored
        missing_endpoints: Vec<String>,
    }

    pub struct ProblemView => Problem {
        id: String,
        severity: &'static str = one_of(Severity::ALL.map(Severity::text)),
        cause: String,
        fix: String,
    }

    pub struct HostUplinkView => HostUplink {
        name: String,
        role: String,
        state: String,
        degradation: Option<String>,
        metered: bool,
    }

    pub struct HostListView => HostList {
        hosts: Vec<HostView>,
    }

    pub struct CaptureModeView => CaptureMode {
        /// Hook at which the host's firewall judges a client's new TCP connection
        mode: &'static str = one_of(TcpCapture::ALL.map(TcpCapture::text)),
        /// Hook at which it judges the TCP connections that the host delivers for other peers
        delivery: Option<&'static str> = nullable(one_of(DeliveryMode::ALL.map(DeliveryMode::text))),
        /// Rules that the host's firewall lacks in these modes
        warnings: Vec<String>,
        /// Number of open TCP connections that take plain routing although a route covers them, or null if that is unknown
        unencrypted_connections: Option<usize>,
    }

    pub struct PauseView => Pause {
        /// Whether all routes of the host are paused
        paused: bool,
        /// Names of the services that were paused one by one
        services: Vec<String>,
        /// Names of the paused services that fail closed, whose traffic is dropped
        blocked: Vec<String>,
    }

    pub struct WebhookView => Webhook {
        id: String,
        /// Scheme and host of the URL; the rest is never shown
        origin: String,
        /// Name of the administrator that posts
        posted_by: Option<String>,
        /// Reason why its posts fail
        failure: Option<String>,
    }

    pub struct WebhookListView => WebhookList {
        webhooks: Vec<WebhookView>,
    }
}
