//! The reconcilers' types and functions that name the released [`Ruleset`], directly or through [`Status`].

use super::{
    conversions,
    ruleset::{PolicyRouting, Ruleset},
};
use arctic_agent::{
    explain::{Explanation, FirstPacket},
    reconcile::{self as own, Condition, InterfaceFacts, Pace, Publisher, Reconciler, ReconcilerStatus, Skipped},
};
use arctic_core::{
    model::{Findings, PeerId, Rng, Service, ServiceId},
    routing::Forwarding,
};
use arctic_host::{
    env::TunnelState,
    kernel::{Capture, HostFacts, IpForwarding, MarkMask},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Compiled {
    pub ruleset: Ruleset,
    pub forwarding: Forwarding,
    pub versions: BTreeMap<ServiceId, u64>,
    pub outgoing: BTreeSet<ServiceId>,
    pub skipped: BTreeMap<(ServiceId, Reconciler), Skipped>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirewallStep {
    Shrink(Ruleset),
    Policy(PolicyRouting),
    Tables(Ruleset),
}

#[inline]
pub fn plan(applied: Option<&Ruleset>, new: &Ruleset) -> Vec<FirewallStep> {
    let key = |c: &Capture| (c.service, c.route, c.source, c.dest, c.ports.clone(), c.interface.clone());
    let wanted = BTreeMap::from_iter(new.captures.iter().map(|capture| (key(capture), capture)));
    let kept = |old: &Capture| match *wanted.get(&key(old))? {
        new if new.blocks() => Some(new.clone()),
        new => (old.blocks() || old.mark == new.mark).then(|| old.clone()),
    };

    let common = applied.map(|old| Ruleset { captures: old.captures.iter().filter_map(kept).collect(), ..old.clone() });
    let shrink = common.filter(|common| Some(common) != applied).map(FirewallStep::Shrink);
    let rest = [FirewallStep::Policy(PolicyRouting::needed_by(new)), FirewallStep::Tables(new.clone())];
    shrink.into_iter().chain(rest).collect()
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    pub network: ReconcilerStatus,
    pub firewall: ReconcilerStatus,
    pub tproxy: ReconcilerStatus,
    pub iptun: ReconcilerStatus,
    pub conditions: BTreeMap<ServiceId, Vec<Condition>>,
    pub interfaces: BTreeMap<ServiceId, InterfaceFacts>,
    pub fwmarks: BTreeMap<ServiceId, u32>,
    pub targets: BTreeMap<ServiceId, PeerId>,
    pub applied_revision: u64,
    pub ruleset: Arc<Ruleset>,
    pub ip_forwarding: IpForwarding,
}

conversions! {
    Status [network firewall tproxy iptun conditions interfaces fwmarks targets applied_revision ip_forwarding]
    ruleset: Arc::new(Ruleset::from_own(ruleset)), Arc::new(arctic_agent::reconcile::Effect::described_by(ruleset.own()))
}

impl Status {
    #[inline]
    pub fn reconcilers(&self) -> [(Reconciler, &ReconcilerStatus); 4] {
        use Reconciler::*;
        [(Network, &self.network), (Firewall, &self.firewall), (Tproxy, &self.tproxy), (Iptun, &self.iptun)]
    }
    #[inline]
    pub fn condition(&self, service: ServiceId, reconciler: Reconciler) -> Option<&Condition> {
        self.conditions.get(&service)?.iter().find(|condition| condition.reconciler == reconciler)
    }
}

#[inline]
pub fn explain(services: &[Service], status: &Status, host: &HostFacts, flow: &FirstPacket) -> Explanation {
    arctic_agent::explain::explain(services, &status.joined_with(Default::default()), host, flow)
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub mask: MarkMask,
    pub parent_interface: Option<String>,
    pub lease_rng: Rng,
    pub clear_on_stop: bool,
    pub awaits_engines: bool,
    pub hands_over: CancellationToken,
    pub findings: Findings,
    pub status: Arc<watch::Sender<Status>>,
    pub forwarding: Publisher,
    pub tunnel: watch::Receiver<TunnelState>,
    pub engine_answers: watch::Receiver<bool>,
    pub pace: Pace,
}

// The converted settings get a channel of their own for the status. `Reconcile::run` copies from one to the other.
conversions! {
    Settings [mask parent_interface lease_rng clear_on_stop awaits_engines hands_over findings forwarding tunnel
        engine_answers pace]
    status: Arc::new(watch::Sender::new(Status::from_own(&status.borrow()))),
        Arc::new(watch::Sender::new(status.borrow().joined_with(Default::default())))
}

impl Default for Settings {
    #[inline]
    fn default() -> Self {
        Self::from_own(&own::Settings::default())
    }
}
