//! Says whether an inline server's traffic with each peer is carried, since when, and otherwise why not (sites.md §4).
//!
//! [`Sites::inline_report`] is the only source of that answer, so the API, the findings, the events and the metrics cannot
//! disagree. `report` holds the answer, `causes` words its reasons, and `packet` applies it to one packet.

mod causes;
mod packet;
mod report;

pub use packet::InlinePacket;
pub use report::{InlineReport, InlineTraffic};

use super::{SeenOffer, Sites};
use arctic_cluster::{license::IP_TUNNEL, membership};
use arctic_core::{
    model::{CollectMap, Finding, INLINE_ADDRESSES_MAX, InlineSettings, PeerId, Refused, lock},
    wire::ip::{TCP, UDP},
};
use arctic_host::inline::WIRE_CHECK;
use arctic_store::{InlineOffers, StoreError};
use causes::{Cause, Judge, Weight, cause};
use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

const CHECK: &str = "inline.clear";
const LICENSE_STATUS: &str = "arctic license status";
/// How long `arctic up` waits for the first result of each address.
const SETTLED_WITHIN: Duration = Duration::from_secs(6);

/// Returns the finding of a server that has more addresses than it can offer.
pub(super) fn too_many_addresses(left_out: usize) -> Option<Finding> {
    let cause = format!(
        "traffic for {left_out} of this host's addresses is left out, because it offers at most {INLINE_ADDRESSES_MAX}"
    );
    (left_out > 0).then(|| Finding::new(CHECK, cause, "To see those that it offers, run `arctic sites list`."))
}

/// Returns the finding of a flow that has taken the wire although the operator wants it encrypted.
fn unproven_flow(name: &str, protocol: u8, to: SocketAddr) -> Finding {
    let flow = match protocol {
        TCP => format!("TCP to {to}"),
        UDP => format!("UDP to {to}"),
        _ => format!("IP protocol {protocol} to {}", to.ip()),
    };
    let cause = format!("{flow} has taken the wire in clear, because its probe has not reached {name}");
    Finding::new(CHECK, cause, format!("If {name} should get it, open the provider's firewall for it."))
}

fn unlicensed() -> String {
    format!("the license does not include the feature {IP_TUNNEL}")
}

impl Sites {
    /// Returns the present answer, which is empty unless this host is inline. It also brings the findings and the events up to
    /// date, so that they never lag behind what a caller has seen.
    pub fn inline_report(&self) -> Result<Arc<InlineReport>, Refused> {
        let mut last = lock(&self.last_inline);
        let report = if self.is_inline()? { self.judge_inline(&last)? } else { InlineReport::default() };

        self.findings.set("inline", report.findings());
        let changes = report.changes_since(&last);
        if !changes.is_empty() {
            self.events.record(&changes);
        }

        *last = Arc::new(report);
        Ok(last.clone())
    }

    /// Adds the addresses of the inline servers to a list of offers. Any other host lists them too, and says why it takes none.
    pub(super) fn add_inline_offers(&self, seen: &mut Vec<SeenOffer>, own: PeerId) -> Result<(), Refused> {
        let mut report = self.inline_report()?;
        if !report.is_inline {
            report = Arc::new(self.judge_inline(&report)?);
        }
        report.add_to(seen, own);
        Ok(())
    }

    fn is_inline(&self) -> Result<bool, StoreError> {
        let Ok(participant) = self.local.participant() else { return Ok(false) };
        Ok(self.store.read(|v| v.inline_settings(participant.identity.peer_id))?.is_some())
    }

    fn judge_inline(&self, earlier: &InlineReport) -> Result<InlineReport, Refused> {
        let participant = self.local.participant()?;
        let (own, license) = (participant.identity.peer_id, &participant.entitlement.document);
        let (offers, members, services, pause) = self.store.read::<_, StoreError>(|v| {
            Ok((v.inline_offers(own)?, v.trusted_peers()?, v.service_records()?, v.pause()?))
        })?;
        let InlineOffers { own: settings, peers } = offers;
        let status = self.inline_status.borrow().clone();
        let now = self.env.clock.unix();

        let paused = services.iter().filter(|service| !pause.host && pause.covers(service.id));
        let judge = Judge {
            own,
            own_addresses: settings.iter().flat_map(|settings| settings.offered()).collect(),
            members: &members,
            status: &status,
            carries_near: settings.as_ref().is_some_and(|settings| settings.carry_near),
            paused_services: paused.map(|service| (service.id, service.body.name.clone())).collect_map(),
        };
        let unproven = status.unproven.iter().filter(|(peer, _)| peers.contains_key(peer));
        let unproven = unproven.map(|(peer, (protocol, to))| unproven_flow(&judge.name(*peer), *protocol, *to));
        let mut report = InlineReport {
            is_inline: settings.is_some(),
            carries_near: judge.carries_near,
            own: judge.own_addresses.clone(),
            names: members.iter().map(|member| (member.peer_id, member.display_name())).collect_map(),
            faults: status.faults.clone().unwrap_or_default(),
            unproven: unproven.collect(),
            ..InlineReport::default()
        };
        if report.is_inline && !license.features().allows(IP_TUNNEL) {
            let cause = format!("inline traffic takes plain routing: {}", unlicensed());
            report.faults.push(Finding::new(WIRE_CHECK, cause, LICENSE_STATUS));
        }

        let of_host = self.inline_obstacle(settings.as_ref())?;
        let is_full = services.len() >= license.max_services() as usize;
        for (&peer, offers) in &peers {
            let lacks_service = is_full && offers.deserves_service && offers.outgoing.and(offers.incoming).is_none();
            let no_room = || cause(Weight::Problem, "the license allows no further service", LICENSE_STATUS);
            let obstacle = of_host.clone().or_else(|| lacks_service.then(no_room));

            let causes = offers.addresses.iter().map(|(address, bar)| {
                (*address, obstacle.clone().or_else(|| judge.judge(peer, offers, *address, bar.as_ref())))
            });
            report.add_peer(peer, causes.collect(), earlier, now);
        }

        let others = members.iter().filter(|member| member.peer_id != own && !peers.contains_key(&member.peer_id));
        for member in others.filter(|_| settings.is_some()) {
            let record = self.store.read(|v| membership::site_record(v, member.peer_id))?;
            let name = member.display_name();
            let fix = format!("Run `arctic up --inline` on {name}, which needs version 0.7.0 or later.");
            let not_inline = cause(Weight::Problem, format!("{name} uses --host-to-host"), fix);

            let causes = Vec::from_iter(
                record.tunnel_server_offers().iter().map(|offer| (offer.addr(), Some(not_inline.clone()))),
            );
            if !causes.is_empty() {
                report.add_peer(member.peer_id, causes, earlier, now);
            }
        }
        Ok(report)
    }

    /// Returns what keeps this host from carrying the traffic with any peer.
    fn inline_obstacle(&self, settings: Option<&InlineSettings>) -> Result<Option<Cause>, Refused> {
        let participant = self.local.participant()?;
        let own = participant.identity.peer_id;
        let grants = self.store.read(|v| membership::grants(v))?;
        let is_granted = |address| {
            grants.get(&own).is_some_and(|all| all.iter().any(|network| network.contains::<&IpAddr>(&address)))
        };

        let problem = |reason: &str, fix| Some(cause(Weight::Problem, reason, fix));
        Ok(match settings {
            None => problem(
                "this host is not inline",
                "Give both servers the same flag of `arctic up`, either --inline or --host-to-host.",
            ),
            Some(_) if !participant.entitlement.document.features().allows(IP_TUNNEL) => {
                problem(&unlicensed(), LICENSE_STATUS)
            }
            Some(_) if !participant.entitlement.data_plane_runs() => {
                problem("the license is suspended", LICENSE_STATUS)
            }
            Some(settings) if own.is_restricted() && !settings.offered().any(is_granted) => problem(
                "this host is a restricted member without a grant for its addresses",
                "On an administrator, run `arctic sites grant` with this host's name and addresses.",
            ),
            Some(_) => None,
        })
    }

    /// Renews the answer after each change, so that its times, its findings and its events need no caller.
    pub(super) async fn report_inline(&self) -> Infallible {
        let (mut status, mut revision) = (self.inline_status.subscribe(), self.store.revision());
        let mut license = self.local.entitlement_watch();
        loop {
            let report = self.inline_report();
            let report = report.inspect_err(|e| tracing::debug!("cannot read the state of the inline servers: {e}"));
            let is_starting = report.is_ok_and(|report| !report.is_settled());

            tokio::select! {
                biased;
                Ok(()) = status.changed() => {}
                Ok(()) = license.changed() => {}
                Ok(()) = revision.changed() => sleep(super::COALESCE).await,
                () = sleep(report::STARTING_MAX / 4), if is_starting => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Waits until this host has set up the wire and tested each address once, and returns what keeps traffic on the wire.
    pub async fn inline_problems(&self) -> Result<Vec<Finding>, Refused> {
        let (mut status, mut revision) = (self.inline_status.subscribe(), self.store.revision());
        let settling = async {
            loop {
                let report = self.inline_report()?;
                let has_wire = status.borrow_and_update().faults.is_some() || !report.faults.is_empty();
                if has_wire && report.is_settled() {
                    return Ok::<_, Refused>(());
                }
                tokio::select! {
                    biased;
                    _ = status.changed() => {}
                    _ = revision.changed() => {}
                }
            }
        };
        timeout(SETTLED_WITHIN, settling).await.unwrap_or(Ok(()))?;
        Ok(self.inline_report()?.findings())
    }
}
