//! `POST /v1/test` (api.md §6), which follows a probe from a client to a server, and `POST /v1/gossip/watch`, with which the
//! target peer takes part. `inline` tests the way to another inline server, which no route leads to.

mod inline;

use super::explain;
use crate::{
    answer::{ApiAnswer, ApiResult, invalid, text},
    request::Request,
};
use arctic_api_types::{
    requests::{self, TestConnection},
    responses::{ConnectionTest, Explanation},
};
use arctic_core::{
    model::{Endpoint, PeerId, Refused, ServiceId},
    wire::{
        ip::{TCP, UDP},
        stream::StreamRefusal,
    },
};
use arctic_node::probe::{Fate, Passage, Stop, Unwatched, WatchRequest, Watching};
use arctic_reconcile::explain::FirstPacket;
use serde::{Deserialize, Deserializer, Serialize};
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The most hubs that go on with a test, which also ends a loop of routes.
const HUBS_MAX: u8 = 2;
const BY_FIREWALL: &str = "host_firewall";
const TRANSLATED: &str =
    "this host's destination NAT sends the client's connection elsewhere, so test that address too";

/// One of the fixed values of a JSON key.
type Label = &'static str;

/// The result of a test, or of the part of it behind a target peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Outcome {
    refusal: Option<Refusal>,
    /// Whether the last gateway has delivered a datagram to which nothing has responded.
    is_unanswered: bool,
    warnings: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Refusal {
    #[serde(deserialize_with = "refuser")]
    by: Label,
    #[serde(deserialize_with = "reason")]
    reason: Option<Label>,
    message: String,
    stop: Option<Stop>,
    /// What to do about a refusal without a stop. It is never taken from a peer.
    #[serde(skip)]
    advice: Option<String>,
}

/// Reads who has refused a test behind a target peer. For this host, that is either the server or that peer.
fn refuser<'de, D: Deserializer<'de>>(from: D) -> Result<Label, D::Error> {
    Ok(if String::deserialize(from)? == "server" { "server" } else { "target" })
}

fn reason<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Label>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    Ok(StreamRefusal::ALL
        .map(StreamRefusal::label)
        .into_iter()
        .chain([BY_FIREWALL])
        .find(|label| Some(*label) == text.as_deref()))
}

impl Refusal {
    fn new(by: Label, reason: Option<Label>, message: impl Into<String>) -> Self {
        Self { by, reason, message: message.into(), stop: None, advice: None }
    }

    fn at(by: Label, stop: Stop) -> Self {
        Self { stop: Some(stop.clone()), ..Self::new(by, Some(BY_FIREWALL), stop.cause) }
    }

    fn advising(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    fn fix(&self) -> Option<String> {
        let Some(Stop { host, fix, .. }) = &self.stop else { return self.advice.clone() };
        Some(fix.clone().unwrap_or(format!(
            "If this traffic should pass, change that chain. `arctic doctor` on {host} names a missing rule."
        )))
    }

    fn is_because(&self, refusal: StreamRefusal) -> bool {
        self.reason == Some(refusal.label())
    }
}

/// A test that is under way.
struct Test<'a> {
    r: &'a Request,
    protocol: u8,
    client: SocketAddr,
    dest: SocketAddr,
    route: Explanation,
    target: Option<PeerId>,
    outcome: Outcome,
    /// How long the TCP connection took to open or fail.
    took: Option<Duration>,
}

/// Handles `POST /v1/test`. Without `src`, the client is the agent's own host. Nothing is sent unless a route would capture it,
/// or the server is an inline peer.
pub(crate) async fn test(r: Request) -> ApiResult {
    let TestConnection { dest, src, protocol } = requests::parse(&r.body)?;
    let protocol = protocol.unwrap_or(TCP);
    let protocol_name = if protocol == TCP { "tcp" } else { "udp" };
    let (source, dest) = ends(&r, src, &dest).await?;
    let Test { client, route, target, outcome, took, .. } = Test::run(&r, protocol, source, dest, HUBS_MAX).await?;
    let Outcome { refusal, is_unanswered, warnings } = outcome;
    let (result, message) = match &refusal {
        Some(refusal) => (if refusal.by == "route" { "not_carried" } else { "refused" }, refusal.message.as_str()),
        None if is_unanswered && route.inline.is_some() => {
            ("unanswered", "nothing responded to the datagram, and no error came back")
        }
        None if is_unanswered => ("unanswered", "the datagram passed every gateway, but the server did not respond"),
        None if protocol == UDP => ("open", "the server responded to the datagram"),
        None => ("open", "the server accepted the connection"),
    };
    let used = (result != "not_carried").then_some(&route);
    let stop = refusal.as_ref().and_then(|refusal| refusal.stop.as_ref());

    let test = ConnectionTest {
        source: client.ip().to_string(),
        dest: dest.to_string(),
        result: result.to_string(),
        refused_by: text(refusal.as_ref().map(|refusal| refusal.by)),
        reason: text(refusal.as_ref().and_then(|refusal| refusal.reason)),
        message: message.to_owned(),
        service_id: used.and_then(|route| route.service_id.clone()),
        service_name: used.and_then(|route| route.service_name.clone()),
        target_peer_id: used.and_then(|route| route.target_peer_id.clone()),
        target_peer_name: used.and_then(|route| route.target_peer_name.clone()),
        transport: used.and_then(|route| route.transport.clone()),
        took_ms: took.map(|time| (time.as_secs_f64() * 10_000.0).round() / 10.0),
        peer_rtt_ms: used.and(target).and_then(|target| r.node().cluster().health.peer_health(target).rtt_ms),
        protocol: protocol_name.to_string(),
        firewall_host: stop.map(|stop| stop.host.clone()),
        firewall_hook: stop.map(|stop| stop.hook.clone()),
        fix: refusal.as_ref().and_then(Refusal::fix),
        firewall_chains: stop.map(|stop| stop.chains.clone()).unwrap_or_default(),
        warnings,
        inline: route.inline.clone(),
    };
    ApiAnswer::ok(&test)
}

/// Returns the client's address and the server's address and port.
async fn ends(r: &Request, source: Option<IpAddr>, dest: &Endpoint) -> Result<(IpAddr, SocketAddr), Refused> {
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
    let dest = SocketAddr::new(ip, dest.port());
    Ok((if let Some(source) = source { source } else { own_address_towards(r, dest).await? }, dest))
}

async fn own_address_towards(r: &Request, dest: SocketAddr) -> Result<IpAddr, Refused> {
    let ip = dest.ip();
    let to = Endpoint::new(&ip.to_string(), dest.port()).map_err(|e| invalid(e.to_string()))?;
    let own = r.node().env().net.own_address_towards(&to).await;
    own.ok_or_else(|| invalid(format!("this host has no route to {ip}; set `src` to the address of a client")))
}

/// Handles `POST /v1/gossip/watch`. A hub that has passed the probe on tests the rest of the way from its own address, which is
/// what the next gateway sees of the hub's clients.
pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    let (peer, probes) = (r.peer()?, &r.node().diagnostics().probes);
    let (port, passage, hubs_left) =
        match serde_json::from_slice(&r.body).map_err(|e| invalid(format!("malformed request: {e}")))? {
            WatchRequest::Begin(of) => {
                return probes.begin_watch(peer, of).await.and_then(|()| ApiAnswer::ok(&Outcome::default()));
            }
            WatchRequest::End { port, passage, hubs_left } => (port, passage, hubs_left.min(HUBS_MAX)),
        };
    let mut outcome = Outcome::default();
    let Some(seen) = probes.end_watch(peer, port, passage).await? else { return ApiAnswer::ok(&outcome) };
    let Watching { protocol, dest, .. } = seen.of;
    if let Some(blockage) = &seen.blockage {
        outcome.refusal = Some(Refusal::at("target", probes.stop_at(&own_name(&r)?, protocol, blockage).await));
    } else if seen.was_steered {
        let message = format!(
            "{} sends this client through a VPN, a line or a proxy that the agent's own connection would bypass; update \
             the service with --tcp-as-packets",
            own_name(&r)?
        );
        outcome.refusal = Some(Refusal::new("target", Some(BY_FIREWALL), message));
    } else if seen.went_on && hubs_left > 0 {
        let source = own_address_towards(&r, dest).await?;
        outcome = Test::run(&r, protocol, source, dest, hubs_left - 1).await?.outcome;
    } else {
        outcome.is_unanswered = protocol == UDP && passage != Passage::Answered && seen.was_delivered;
    }
    ApiAnswer::ok(&outcome)
}

pub(super) fn own_name(r: &Request) -> Result<String, Refused> {
    let own = r.identity()?.peer_id;
    let peers = r.node().store().read(|v| v.peers())?;
    Ok(peers.iter().find(|peer| peer.peer_id == own).map_or_else(|| own.to_string(), |peer| peer.display_name()))
}

impl<'a> Test<'a> {
    async fn run(
        r: &'a Request,
        protocol: u8,
        source: IpAddr,
        dest: SocketAddr,
        hubs_left: u8,
    ) -> Result<Self, Refused> {
        let flow = FirstPacket { source, dest: dest.ip(), protocol, dest_port: Some(dest.port()), interface: None };
        let explain::Explained { response: route, winner, inline } = explain::explanation(r, &flow).await?;
        let target = winner.as_ref().map(|route| route.target);
        let probes = &r.node().diagnostics().probes;
        let client = SocketAddr::new(source, probes.next_port());
        let mut test = Self { r, protocol, client, dest, route, target, outcome: Outcome::default(), took: None };
        // A hub that passes another member's test on must not connect from its own address for that member.
        if let Some(packet) = inline.filter(|_| hubs_left == HUBS_MAX) {
            test.run_inline(&packet).await?;
            return Ok(test);
        }

        let captured = winner.map(|route| route.service).zip(target).filter(|_| test.route.result == "captured");
        let Some((service, target)) = captured else {
            test.outcome.refusal = Some(Refusal::new("route", None, test.route.message.clone()));
            return Ok(test);
        };
        // If a SYN that is carried as a packet gets no SYN-ACK, a connection through the proxy finds the cause.
        let mut is_syn_unanswered = false;
        if protocol == TCP && r.node().engines().carries_tcp_as_packets(service) {
            match test.probe(service).await? {
                Ok(Fate::Passed) => return Ok(test),
                Ok(Fate::Translated) => test.outcome.warnings.push(TRANSLATED.to_owned()),
                Ok(_) => is_syn_unanswered = true,
                Err(refusal) => {
                    test.outcome.refusal = Some(refusal);
                    return Ok(test);
                }
            }
        } else if protocol == TCP {
            test.outcome.refusal = test.shake_hands(service).await?;
            if test.outcome.refusal.is_some() {
                return Ok(test);
            }
        }
        let begun =
            probes.ask::<Outcome>(target, WatchRequest::Begin(Watching { service, protocol, client, dest })).await;
        let near = if protocol == TCP { test.dial().await } else { test.send_datagrams(service).await? };
        let passage = match &near {
            None => Passage::Answered,
            Some(refusal) if refusal.is_because(StreamRefusal::ForbiddenSource) => Passage::Forbidden,
            Some(_) => Passage::Failed,
        };
        let far = match begun {
            Ok(_) => probes.ask(target, WatchRequest::End { port: client.port(), passage, hubs_left }).await,
            failed => failed,
        };
        test.conclude(near, far);
        if is_syn_unanswered && test.outcome.refusal.is_none() {
            let message = "the server is reachable, but a SYN that was carried as a packet got no SYN-ACK; check the \
                           service's conditions, and the forward rules of the gateways for replies";
            test.outcome.refusal = Some(Refusal::new("target", None, message));
        }
        Ok(test)
    }

    /// Combines what this host has seen with what the target peer reports.
    fn conclude(&mut self, near: Option<Refusal>, far: Result<Outcome, Unwatched>) {
        let target = self.route.target_peer_name.as_deref().unwrap_or("the target peer");
        let is_silent = |near: &Refusal| self.protocol == UDP && near.is_because(StreamRefusal::ConnectionTimedOut);
        let far = match far {
            Ok(far) => far,
            Err(Unwatched::Unreachable(why)) if near.as_ref().is_some_and(is_silent) => {
                self.outcome.refusal = Some(Refusal::new("path", None, format!("cannot reach {target}: {why}")));
                return;
            }
            Err(why) => {
                if near
                    .as_ref()
                    .is_some_and(|near| near.by == "server" || near.is_because(StreamRefusal::ForbiddenSource))
                {
                    self.outcome
                        .warnings
                        .push(format!("{target} could not tell whether its firewall is the cause: {why}"));
                }
                self.outcome.refusal = near;
                return;
            }
        };
        self.outcome.warnings.extend(far.warnings);
        self.outcome.refusal = match near {
            Some(near) if near.stop.is_some() => Some(near),
            _ if far.refusal.is_some() => far.refusal,
            Some(near) if is_silent(&near) && far.is_unanswered => {
                self.outcome.is_unanswered = true;
                None
            }
            Some(near) if is_silent(&near) => {
                Some(Refusal::new("target", None, format!("{target} did not deliver the datagram")))
            }
            near => near,
        };
    }

    /// Sends the probe through this host. Returns its fate, or the refusal if that ends the test.
    async fn probe(&mut self, service: ServiceId) -> Result<Result<Fate, Refusal>, Refused> {
        let probes = &self.r.node().diagnostics().probes;
        Ok(match probes.send(service, self.protocol, self.client, self.dest).await {
            Ok(Fate::Dropped(blockage)) => {
                Err(Refusal::at("firewall", probes.stop_at(&own_name(self.r)?, self.protocol, &blockage).await))
            }
            Ok(Fate::NotRouted) => {
                let message = "the kernel drops the probe between the hooks prerouting and forward; check rp_filter and IP \
                               forwarding on the client's interface";
                Err(Refusal::new("agent", None, message))
            }
            Ok(Fate::Bypassed) => Err(Refusal::new("route", None, "a route matches, but the probe took plain routing")),
            Ok(Fate::Translated) if self.protocol == UDP => {
                Err(Refusal::new("route", None, "this host's destination NAT sends the datagram elsewhere"))
            }
            Ok(fate) => Ok(fate),
            Err(e) if self.protocol == UDP => Err(Refusal::new("agent", None, format!("cannot send a datagram: {e}"))),
            Err(e) => {
                self.outcome.warnings.push(format!(
                    "no probe has tested {}'s firewall, so only its nftables rules were read: {e}",
                    own_name(self.r)?
                ));
                let predicted = self.r.node().diagnostics().doctor.predict_drop(self.client.ip(), self.dest).await;
                match predicted {
                    Some(finding) => Err(Refusal::new("firewall", Some(BY_FIREWALL), finding.cause)),
                    None => Ok(Fate::Passed),
                }
            }
        })
    }

    async fn shake_hands(&mut self, service: ServiceId) -> Result<Option<Refusal>, Refused> {
        if let Some(finding) = self.r.node().diagnostics().doctor.capture_obstacle(self.client.ip(), self.dest).await {
            return Ok(Some(Refusal::new("firewall", Some(BY_FIREWALL), finding.cause)));
        }
        let fate = self.probe(service).await?;
        if matches!(fate, Ok(Fate::Translated)) {
            self.outcome.warnings.push(TRANSLATED.to_owned());
        }
        Ok(fate.err())
    }

    async fn dial(&mut self) -> Option<Refusal> {
        let Some(dialled) = self.r.node().engines().dial_as_client((self.client.ip(), 0).into(), self.dest).await
        else {
            return Some(Refusal::new("route", None, self.route.message.clone()));
        };
        self.took = Some(dialled.took);
        let refused = dialled.refused?;
        let rule = self.route.policy_refusal.clone().filter(|_| refused.reason == StreamRefusal::Policy.label());
        let mut message = rule.unwrap_or_else(|| with_name(&refused.message, &self.route));
        if refused.reason == StreamRefusal::ConnectionTimedOut.label() {
            message += "; the server is off, is behind a firewall, or has no return route to the target peer";
        }
        Some(Refusal::new(refused.by, Some(refused.reason), message))
    }

    async fn send_datagrams(&mut self, service: ServiceId) -> Result<Option<Refusal>, Refused> {
        let by_server = |refusal: StreamRefusal, message| Some(Refusal::new("server", Some(refusal.label()), message));
        Ok(match (self.probe(service).await?, self.route.policy_refusal.clone()) {
            (Err(refusal), _) => Some(refusal),
            (Ok(Fate::Passed), _) => None,
            (Ok(_), Some(rule)) => Some(Refusal::new("target", Some(StreamRefusal::Policy.label()), rule)),
            (Ok(Fate::IcmpError), None) => by_server(
                StreamRefusal::ConnectionRefused,
                "an ICMP error came back, so the port is closed or the server is off",
            ),
            (Ok(_), None) => by_server(StreamRefusal::ConnectionTimedOut, "nothing responded to the datagram"),
        })
    }
}

/// Replaces the target peer's id in `message` with its name.
fn with_name(message: &str, route: &Explanation) -> String {
    match (&route.target_peer_id, &route.target_peer_name) {
        (Some(id), Some(name)) => message.replace(id, name),
        _ => message.to_owned(),
    }
}
