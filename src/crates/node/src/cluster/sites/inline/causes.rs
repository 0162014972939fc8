//! Tells the operator which traffic of an inline server is carried, and why the rest travels in clear (sites.md §4).

use super::{OfferStatus, SeenOffer, Sites};
use crate::{
    cluster::reinstalled::{reinstall_advice, succeeds},
    events::kinds::{InlineChange, NewEvent},
};
use arctic_cluster::{license::IP_TUNNEL, membership};
use arctic_core::{
    model::{CollectMap, Finding, INLINE_ADDRESSES_MAX, OnWire, PeerId, Refused, shell_word},
    routing::Offer,
    wire::ip::{TCP, UDP},
};
use arctic_host::inline::{InlineStatus, WIRE_CHECK};
use arctic_store::{InlineBar, InlineOffers, PeerOffers, PeerRow, StoreError};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::time::{sleep, timeout};

const CHECK: &str = "inline.clear";
const CARRY_ANYWAY: &str = "To have it encrypted all the same, run `arctic sites update --carry-near`.";
/// How long `arctic up` waits for the first result of each address.
const SETTLED_WITHIN: Duration = Duration::from_secs(6);

/// Why an address stays on the wire.
#[derive(Clone)]
struct Cause {
    /// A clause that follows "because".
    reason: String,
    /// A command or a sentence, as in [`Finding::fix`].
    fix: String,
    weight: Weight,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Weight {
    /// It will pass by itself in a moment.
    Transient,
    /// It is a problem only if none of the peer's addresses is carried, because servers often have addresses that others cannot reach.
    Minor,
    Problem,
    /// The wire is the better way, or the operator has chosen it.
    Intended,
}

/// Returns the finding of a server that has more addresses than it can offer.
pub(super) fn too_many_addresses(left_out: usize) -> Option<Finding> {
    let cause = format!(
        "traffic for {left_out} of this host's addresses is left out, because it offers at most {INLINE_ADDRESSES_MAX}"
    );
    (left_out > 0).then(|| Finding::new(CHECK, cause, "To see those that it offers, run `arctic sites list`."))
}

fn cause(weight: Weight, reason: impl Into<String>, fix: impl Into<String>) -> Cause {
    Cause { reason: reason.into(), fix: fix.into(), weight }
}

/// The state of all addresses that other servers offer.
#[derive(Default)]
pub(super) struct InlineReport {
    own: Vec<IpAddr>,
    is_inline: bool,
    /// Whether the operator wants the encryption, and so must hear of all that takes the wire.
    carries_near: bool,
    faults: Vec<Finding>,
    unproven: Vec<Finding>,
    addresses: BTreeMap<(PeerId, IpAddr), Option<Cause>>,
    names: BTreeMap<PeerId, String>,
    members: Vec<PeerRow>,
}

fn describe_flow(protocol: u8, to: SocketAddr) -> String {
    match protocol {
        TCP => format!("TCP to {to}"),
        UDP => format!("UDP to {to}"),
        _ => format!("IP protocol {protocol} to {}", to.ip()),
    }
}

impl InlineReport {
    fn name(&self, peer: PeerId) -> String {
        self.names.get(&peer).cloned().unwrap_or_else(|| peer.to_string())
    }

    fn judge(
        &self,
        peer: PeerId,
        offers: &PeerOffers,
        address: IpAddr,
        bar: Option<&InlineBar>,
        status: &InlineStatus,
    ) -> Option<Cause> {
        let name = self.name(peer);
        if let Some(bar) = bar {
            return Some(self.explain_bar(peer, address, bar));
        }
        match status.addresses.get(&(peer, address)) {
            Some(state) => state.map(|state| self.explain(&name, state)),
            None if offers.outgoing.is_none() => Some(cause(
                Weight::Transient,
                format!("this host has no service to {name} yet"),
                "arctic license status",
            )),
            None if offers.incoming.is_none() => {
                let fix = format!("If this lasts, run `arctic sites list` on {name}.");
                Some(cause(Weight::Transient, format!("{name} has no service to this host yet"), fix))
            }
            None => Some(self.explain(&name, OnWire::Starting)),
        }
    }

    /// Says what to do if two members that offer the same address are identities of one host.
    fn explain_reinstall(&self, one: PeerId, other: PeerId) -> Option<Cause> {
        let row = |id| self.members.iter().find(|member| member.peer_id == id);
        let (one, other) = (row(one)?, row(other)?);
        let (new, old) = [(one, other), (other, one)].into_iter().find(|(new, old)| succeeds(new, old))?;
        let name = new.display_name();
        Some(cause(Weight::Minor, format!("two identities of {name} offer it"), reinstall_advice(&name, old.peer_id)))
    }

    fn explain_bar(&self, peer: PeerId, address: IpAddr, bar: &InlineBar) -> Cause {
        let name = &self.name(peer);
        let (reason, fix) = match bar {
            InlineBar::NotGranted => (
                format!("{name} is a restricted member without a grant for it"),
                format!(
                    "Name it with that member's other networks: `arctic sites grant {} {address}`.",
                    shell_word(name)
                ),
            ),
            InlineBar::Shared(other) => {
                let reason = format!("{} offers it too", self.name(*other));
                let shared = cause(Weight::Minor, reason, "Remove the address from one of the two servers.");
                return self.explain_reinstall(peer, *other).unwrap_or(shared);
            }
            InlineBar::FailClosed(service) => (
                format!("the fail-closed service {service} covers it"),
                "Delete that route, or run `arctic up --host-to-host` on both servers.".to_owned(),
            ),
        };
        cause(Weight::Problem, reason, fix)
    }

    fn explain(&self, name: &str, state: OnWire) -> Cause {
        let problem = |reason: String, fix: String| cause(Weight::Problem, reason, fix);
        match state {
            OnWire::Starting => cause(Weight::Transient, "its first test is under way", "arctic sites list"),
            OnWire::Paused => problem("this host has paused it".to_owned(), "arctic up".to_owned()),
            OnWire::PeerPaused => problem(format!("{name} is paused"), format!("Run `arctic up` on {name}.")),
            OnWire::PeerStopped => problem(format!("the agent of {name} has stopped"), format!("Start the agent on {name}.")),
            OnWire::Silent => problem(
                format!("the agent of {name} has stopped responding there"),
                format!("Check that the agent of {name} runs, and that its UDP port is open."),
            ),
            OnWire::HoldDown => problem(
                format!("{name} has only just begun to respond again"),
                "Wait 10 s, after which Arctic carries it again.".to_owned(),
            ),
            OnWire::Unproven => cause(
                Weight::Minor,
                format!("the agent of {name} does not respond there"),
                format!("Open the UDP port of that agent. If {name} is behind 1:1 NAT, give it `--public-address`."),
            ),
            OnWire::NoDirectPath => problem(
                format!("the session with {name} does not use UDP on an inline interface"),
                "Open the agents' UDP port between the two servers, or name the interface between them with `--inline=INTERFACE`."
                    .to_owned(),
            ),
            OnWire::NotCaptured => match self.faults.first() {
                Some(fault) => problem("this host cannot capture packets".to_owned(), fault.fix.clone()),
                None => cause(
                    Weight::Minor,
                    "its route leaves by another interface, or IPsec or another program's tc filter takes its packets first",
                    "Name that interface with `--inline=INTERFACE`, or end that filter's action with `continue`.",
                ),
            },
            OnWire::NotAccepted => cause(
                Weight::Minor,
                format!("{name} does not take this host's matching address"),
                format!("Run `arctic sites list` on {name} for the reason."),
            ),
            OnWire::PeerTooOld => problem(
                format!("{name} runs 0.7.0, which would pass the provider's firewall"),
                format!("Upgrade {name}, or accept that with `arctic sites update --carry-near`."),
            ),
            OnWire::SmallMtu => cause(
                if self.carries_near { Weight::Problem } else { Weight::Intended },
                format!("the path to {name} drops packets of 1,280 bytes"),
                "Arctic carries it once the path passes them.",
            ),
            OnWire::Near => cause(Weight::Intended, format!("{name} is near, and the path loses nothing"), CARRY_ANYWAY),
            OnWire::Throttled => cause(Weight::Intended, format!("the path to {name} throttles UDP"), CARRY_ANYWAY),
            OnWire::Direct => cause(Weight::Intended, "a direct route covers it", "arctic routes list"),
        }
    }

    fn carried(&self) -> BTreeSet<(PeerId, IpAddr)> {
        self.addresses.iter().filter(|(_, cause)| cause.is_none()).map(|(offer, _)| *offer).collect()
    }

    fn is_settled(&self) -> bool {
        self.addresses.values().flatten().all(|cause| cause.weight != Weight::Transient)
    }

    /// Returns the faults of this host, and one finding for each peer and cause.
    fn findings(&self) -> Vec<Finding> {
        let is_well = |cause: &Option<Cause>| cause.as_ref().is_none_or(|cause| cause.weight == Weight::Intended);
        let served =
            BTreeSet::from_iter(self.addresses.iter().filter(|(_, cause)| is_well(cause)).map(|((peer, _), _)| *peer));
        let mut grouped = BTreeMap::<_, Vec<String>>::new();
        for ((peer, address), cause) in &self.addresses {
            let counts = |cause: &&Cause| {
                cause.weight == Weight::Problem || cause.weight == Weight::Minor && !served.contains(peer)
            };
            if let Some(Cause { reason, fix, .. }) = cause.as_ref().filter(counts) {
                grouped.entry((*peer, reason, fix)).or_default().push(address.to_string());
            }
        }

        let in_clear = grouped.into_iter().map(|((peer, reason, fix), addresses)| {
            let (name, addresses) = (self.name(peer), addresses.join(", "));
            Finding::new(CHECK, format!("traffic with {name} ({addresses}) travels in clear, because {reason}"), fix)
        });
        self.faults.iter().chain(&self.unproven).cloned().chain(in_clear).collect()
    }

    /// Adds the inline offers to a list, and explains those of servers with a tunnel.
    pub(crate) fn add_to(&self, seen: &mut Vec<SeenOffer>, own: PeerId) {
        let offer = |peer, address: IpAddr, status, reason| SeenOffer {
            offer: Offer { network: address.into(), peer },
            peer_name: self.name(peer),
            status,
            reason,
        };
        let mut added = Vec::from_iter(self.own.iter().map(|address| offer(own, *address, OfferStatus::Local, None)));
        for (&(peer, address), cause) in &self.addresses {
            let reason = cause.as_ref().map(|cause| {
                format!("it stays on the wire, because {}. {}", cause.reason, Finding::labelled(&cause.fix))
            });
            let status = match cause {
                None => OfferStatus::Routed,
                Some(_) if self.is_inline => OfferStatus::Declined,
                Some(_) => OfferStatus::Ignored,
            };
            added.push(offer(peer, address, status, reason));
        }

        seen.retain(|known| added.iter().all(|new| new.offer != known.offer));
        seen.extend(added);
        seen.sort_by_key(|seen| seen.offer);
    }

    /// Returns the events for what has changed since `before` was carried.
    fn changes_since(
        &self,
        before: &BTreeSet<(PeerId, IpAddr)>,
        earlier_names: &BTreeMap<PeerId, String>,
    ) -> Vec<NewEvent> {
        let now = self.carried();
        let mut grouped = BTreeMap::<_, Vec<IpAddr>>::new();
        for offer in before.symmetric_difference(&now) {
            let cause = self.addresses.get(offer).and_then(Option::as_ref);
            let reason = cause.map_or("it is no longer offered inline", |cause| &cause.reason);
            grouped.entry((offer.0, Some(reason).filter(|_| !now.contains(offer)))).or_default().push(offer.1);
        }

        let event = |((peer_id, reason), addresses): ((PeerId, Option<&str>), _)| {
            let name = earlier_names.get(&peer_id).cloned().unwrap_or_else(|| self.name(peer_id));
            let change = InlineChange { peer_id, name, addresses, reason: reason.map(str::to_owned) };
            if reason.is_some() { NewEvent::InlineInClear(change) } else { NewEvent::InlineCarried(change) }
        };
        grouped.into_iter().map(event).collect()
    }
}

impl Sites {
    pub(super) fn inline_report(&self) -> Result<InlineReport, Refused> {
        let participant = self.local.participant()?;
        let (own, license) = (participant.identity.peer_id, &participant.entitlement.document);
        let (offers, members, services) = self
            .store
            .read::<_, StoreError>(|v| Ok((v.inline_offers(own)?, v.trusted_peers()?, v.service_records()?.len())))?;
        let InlineOffers { own: settings, peers } = offers;
        let status = self.inline_status.borrow().clone();

        let mut report = InlineReport {
            own: settings.iter().flat_map(|settings| settings.offered()).collect(),
            is_inline: settings.is_some(),
            carries_near: settings.as_ref().is_some_and(|settings| settings.carry_near),
            faults: status.faults.clone().unwrap_or_default(),
            unproven: vec![],
            addresses: BTreeMap::new(),
            names: members.iter().map(|member| (member.peer_id, member.display_name())).collect_map(),
            members: members.to_vec(),
        };
        for (peer, (protocol, to)) in &status.unproven {
            let (name, flow) = (report.name(*peer), describe_flow(*protocol, *to));
            let cause = format!("{flow} has taken the wire in clear, because its probe has not reached {name}");
            report.unproven.push(Finding::new(
                CHECK,
                cause,
                format!("If {name} should get it, open the provider's firewall for it."),
            ));
        }
        let problem = |reason: &str, fix| Some(cause(Weight::Problem, reason, fix));
        let unlicensed = format!("the license does not include the feature {IP_TUNNEL}");
        let grants = self.store.read(|v| membership::grants(v))?;
        let is_granted = |address| {
            grants.get(&own).is_some_and(|all| all.iter().any(|network| network.contains::<&IpAddr>(&address)))
        };
        let obstacle = match &settings {
            None => problem(
                "this host is not inline",
                "Give both servers the same flag of `arctic up`, either --inline or --host-to-host.",
            ),
            Some(_) if !license.features().allows(IP_TUNNEL) => {
                report.faults.push(Finding::new(
                    WIRE_CHECK,
                    format!("inline traffic takes plain routing: {unlicensed}"),
                    "arctic license status",
                ));
                problem(&unlicensed, "arctic license status")
            }
            Some(_) if !participant.entitlement.data_plane_runs() => {
                problem("the license is suspended", "arctic license status")
            }
            Some(settings) if own.is_restricted() && !settings.offered().any(is_granted) => problem(
                "this host is a restricted member without a grant for its addresses",
                "On an administrator, run `arctic sites grant` with this host's name and addresses.",
            ),
            Some(_) => None,
        };
        let is_full = services >= license.max_services() as usize;

        for (&peer, offers) in &peers {
            let lacks_service = is_full && offers.deserves_service && offers.outgoing.and(offers.incoming).is_none();
            let no_room = lacks_service
                .then(|| problem("the license allows no further service", "arctic license status"))
                .flatten();
            for (address, bar) in &offers.addresses {
                let cause = obstacle
                    .clone()
                    .or(no_room.clone())
                    .or_else(|| report.judge(peer, offers, *address, bar.as_ref(), &status));
                report.addresses.insert((peer, *address), cause);
            }
        }

        for member in members
            .iter()
            .filter(|member| report.is_inline && member.peer_id != own && !peers.contains_key(&member.peer_id))
        {
            let record = self.store.read(|v| membership::site_record(v, member.peer_id))?;
            let name = member.display_name();
            let fix = format!("Run `arctic up --inline` on {name}, which needs version 0.7.0 or later.");
            let not_inline = cause(Weight::Problem, format!("{name} uses --host-to-host"), fix);
            let addresses = record.tunnel_server_offers().iter().map(|offer| (member.peer_id, offer.addr()));
            report.addresses.extend(addresses.map(|offer| (offer, Some(not_inline.clone()))));
        }
        Ok(report)
    }

    fn is_inline(&self) -> bool {
        let settings = self.local.identity().map(|own| self.store.read(|v| v.inline_settings(own.peer_id)));
        matches!(settings, Some(Ok(Some(_))))
    }

    /// Keeps the findings up to date, and records an event whenever traffic moves between Arctic and the wire.
    pub(super) async fn report_inline(&self) -> Infallible {
        let (mut status, mut revision) = (self.inline_status.subscribe(), self.store.revision());
        let mut license = self.local.entitlement_watch();
        let mut last = InlineReport::default();
        loop {
            let report = if self.is_inline() { self.inline_report() } else { Ok(InlineReport::default()) };
            match report {
                Ok(report) => {
                    self.findings.set("inline", report.findings());
                    let changes = report.changes_since(&last.carried(), &last.names);
                    if !changes.is_empty() {
                        self.events.record(&changes);
                    }
                    last = report;
                }
                Err(e) => tracing::debug!("cannot read the state of the inline servers: {e}"),
            }

            tokio::select! {
                biased;
                Ok(()) = status.changed() => {}
                Ok(()) = license.changed() => {}
                Ok(()) = revision.changed() => sleep(super::COALESCE).await,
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
