//! Checks whether the host's firewall drops Arctic's traffic. `drops` reports what the kernel has counted. This module reads the
//! rules for the routes that no client may have tried yet, and `advice` words both. `openings` checks whether the firewall lets
//! too much through.

mod advice;
mod drops;
pub(crate) mod gaps;
mod ledger;
mod openings;

pub(crate) use ledger::{DropLedger, REPORTED_FOR, RuleChange};

use super::Doctor;
use advice::{Advisor, Dropped};
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{Check, Code, DeliveryMode, Finding, Refused, Service, TcpCapture, Verdict},
    routing::is_single_address,
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{BarrierHook, Family, KernelError, Leg, Sample};
use arctic_reconcile::{
    Status,
    samples::{Gateway, Interfaces, Need, Role, Traffic, passing},
};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

/// The checks that cannot be run if the firewall cannot be read.
const DROP_CHECKS: [&str; 2] = ["fw.input_drop", "fw.forward_drop"];

/// Why the checks run, which decides how much they may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    Command,
    /// The agent checks itself. It does not read the sets of other programs, which can have any size.
    Background,
}

/// A sample packet that the firewall must pass, on the interfaces that it most likely uses and on the other possible ones.
struct Expectation {
    likely: Need,
    /// The sample on the less likely interfaces. If the firewall passes it, the hosts are assumed to be behind those.
    other: Option<Need>,
    /// The sample on the interfaces of containers and VPNs. If the firewall passes it, their clients can use the route.
    of_virtual: Option<Need>,
}

impl Expectation {
    fn on([likely, other, of_virtual]: [Interfaces; 3], needs: impl Fn(&Interfaces) -> Vec<Need>) -> Vec<Self> {
        let [mut other, mut of_virtual] =
            [other, of_virtual].map(|on| if on.is_empty() { vec![] } else { needs(&on) }.into_iter());
        let all = needs(&likely).into_iter();
        all.map(|likely| Self { likely, other: other.next(), of_virtual: of_virtual.next() }).collect()
    }
}

impl Doctor {
    /// Runs the checks of the host's firewall, for the services of which this agent is the source and a target.
    pub(crate) async fn firewall_checks(
        &self,
        status: &Status,
        ours: &[&Service],
        incoming: &[&Service],
        occasion: Occasion,
    ) -> Result<Vec<Check>, Refused> {
        let active = status.ruleset.captures.iter().filter(|capture| !capture.blocks());
        let active: BTreeSet<_> = active.map(|capture| capture.service).collect();
        let outgoing = Traffic::of(ours.iter().copied().filter(|service| active.contains(&service.id)));
        let is_target = !incoming.is_empty();
        let incoming = Traffic::of(incoming.iter().copied().filter(|_| status.ruleset.tunnel.is_some()));
        let (capture, delivery) = (self.capture.get()?, self.delivery_mode()?);
        let mut found = match self.drop_checks(&outgoing, &incoming, capture, delivery, occasion).await {
            Ok(checks) => checks,
            Err(e) => DROP_CHECKS.map(|id| Check::skipped(id, e.to_string())).into(),
        };
        // The rules give the better advice, because they tell where a new rule belongs.
        let counted = self.counted_checks().await;
        let is_explained = |id| found.iter().any(|check: &Check| check.id == id && check.status == Verdict::Fail);
        found.extend(Vec::from_iter(counted.into_iter().filter(|check| !is_explained(check.id))));
        found.extend(self.capture_check(&outgoing, capture).await);
        if is_target {
            found.extend(self.delivery_check(delivery).await);
            found.extend(self.hidden_clients_check().await?);
        }
        Ok(found)
    }

    /// Returns a finding if this host cannot capture the TCP connections from `client` to `dest`, whatever its firewall says.
    pub async fn capture_obstacle(&self, client: IpAddr, dest: SocketAddr) -> Option<Finding> {
        let (gateway, capture) = (self.gateway().await.ok()?, self.capture.get().ok()?);
        let traffic = Traffic::between(client.into(), dest.ip().into());
        if !gateway.is_own(traffic.source) {
            let from = gateway.clients_of(&traffic).unwrap_or_default();
            let hidden = self.hidden_bridges(capture).await.ok()?.into_iter().find(|bridge| from.contains(bridge));
            if let Some((_, bridge)) = hidden {
                return Some(Finding::new("bridge.netfilter", bypass_warning(&bridge), "arctic capture set forward"));
            }
            if let Some(reason) = self.capture.tunnel_failure().filter(|_| capture == TcpCapture::Forward) {
                let cause = format!("new TCP connections of clients are dropped, because {reason}");
                return Some(Finding::new("service.state", cause, "arctic doctor"));
            }
        }
        None
    }

    /// Returns a finding if the rules of nftables are certain to drop a connection. This serves a host that cannot send a probe.
    pub async fn predict_drop(&self, client: IpAddr, dest: SocketAddr) -> Option<Finding> {
        let (gateway, capture) = (self.gateway().await.ok()?, self.capture.get().ok()?);
        let traffic = Traffic::between(client.into(), dest.ip().into());
        let expected = Expectation::on(client_interfaces(&gateway, &traffic), |from| {
            let mut needs = gateway.connection(&traffic, from, capture);
            needs.iter_mut().for_each(|need| need.sample.packet.dest_port = dest.port());
            needs
        });
        let Check { id, cause, fix, .. } = self.unmet(&gateway, &expected).await.ok()?.pop()?;
        Some(Finding::new(id, cause?, fix?))
    }

    /// Returns a warning for each rule that the firewall lacks for the routes of `service`, which need not be applied yet.
    pub async fn missing_rules_for(&self, service: &Service) -> Result<Vec<String>, Refused> {
        Ok(self.warnings(&Traffic::of([service]), &[], self.capture.get()?, self.delivery_mode()?).await)
    }

    /// Returns whether the rules of nftables are certain to drop every connection of this traffic. Anything less may be deliberate,
    /// and would then fail both gateways of a pair for good.
    pub(crate) async fn stops_all_tcp(&self, outgoing: &[Traffic], incoming: &[Traffic]) -> Result<bool, KernelError> {
        let (Ok(capture), Ok(delivery)) = (self.capture.get(), self.delivery_mode()) else { return Ok(false) };
        let gateway = self.gateway().await?;

        let mut flows = vec![];
        for traffic in outgoing {
            let [likely, ..] = client_interfaces(&gateway, traffic);
            flows.push(gateway.connection(traffic, &likely, capture));
        }
        for traffic in incoming.iter().filter(|_| delivery == DeliveryMode::Forward) {
            let [likely, _] = gateway.servers_of(traffic);
            flows.push(gateway.delivery(traffic, TCP, &likely, delivery).into_iter().take(1).collect());
        }
        flows.retain(|flow| !flow.is_empty());
        for need in flows.iter_mut().flatten() {
            need.sample.any_port = true;
            need.sample.reads_sets = false;
        }
        Ok(!flows.is_empty() && !passing(&*self.kernel, &flows).await?.contains(&true))
    }

    pub fn tcp_capture(&self) -> Result<TcpCapture, Refused> {
        Ok(self.capture.get()?)
    }

    pub fn delivery_mode(&self) -> Result<DeliveryMode, Refused> {
        Ok(self.capture.delivery()?.unwrap_or(DeliveryMode::Forward))
    }

    /// Refuses a delivery mode in which this host could deliver no TCP, whatever its firewall says.
    pub async fn check_delivery_mode(&self, mode: DeliveryMode) -> Result<(), Refused> {
        match self.capture.why_not_judged(&*self.kernel).await.filter(|_| mode == DeliveryMode::Forward) {
            Some(reason) => {
                Err(Refused::new(Code::Conflict, format!("this host cannot ask its firewall, because {reason}")))
            }
            None => Ok(()),
        }
    }

    /// Refuses a capture mode in which this host could carry no TCP of its clients, whatever its firewall says.
    pub async fn check_capture(&self, capture: TcpCapture) -> Result<(), Refused> {
        match self.capture.why_not_forward(&*self.kernel).await.filter(|_| capture == TcpCapture::Forward) {
            Some(reason) => {
                Err(Refused::new(Code::Conflict, format!("this host cannot forward TCP, because {reason}")))
            }
            None => Ok(()),
        }
    }

    /// Returns a warning for each rule that the firewall lacks in these modes. A host without routes is judged by
    /// those that it is likely to get.
    pub async fn missing_rules(&self, capture: TcpCapture, delivery: DeliveryMode) -> Result<Vec<String>, Refused> {
        let Some(own) = self.local.identity().map(|own| own.peer_id) else { return Ok(vec![]) };
        let (services, site) = self.store.read::<_, Refused>(|v| Ok((v.services()?, site_record(v, own)?.site)))?;
        let mut outgoing = Traffic::of(services.iter().filter(|s| s.body.source_peer_id == own));
        let mut incoming = Traffic::of(services.iter().filter(|s| s.body.targets().any(|target| target == own)));
        incoming.extend(site.advertise.into_iter().map(Traffic::to));
        let has_lan = self.gateway().await.map_err(Refused::internal)?.has_lan();
        if outgoing.is_empty()
            && self.server_addresses().is_empty()
            && (site.accept_routes || has_lan && incoming.is_empty())
        {
            outgoing.push(Traffic::to(Family::V4.everything()));
        }
        let mut found = self.warnings(&outgoing, &incoming, capture, delivery).await;
        let hidden = self.hidden_bridges(capture).await.map_err(Refused::internal)?;
        found.extend(hidden.iter().map(|(_, bridge)| bypass_warning(bridge)));
        Ok(found)
    }

    /// Returns the bridges whose TCP is not captured in this mode.
    async fn hidden_bridges(&self, capture: TcpCapture) -> Result<Interfaces, KernelError> {
        if capture == TcpCapture::Forward {
            return Ok(vec![]);
        }
        let bridged = self.kernel.read_neighbours().await?.bridged;
        let links = self.kernel.read_host().await?.links.into_iter().filter(|(_, link)| {
            link.up && link.is_bridge() && link.set_addresses().any(|net| bridged.contains(&Family::of(net.addr())))
        });
        Ok(links.map(|(index, link)| (index, link.name)).collect())
    }

    /// Returns the offers of a host that is set up as by `up --host-to-host`, and nothing for a gateway.
    fn server_addresses(&self) -> Vec<ipnet::IpNet> {
        let record = self.local.identity().and_then(|own| self.store.read(|v| site_record(v, own.peer_id)).ok());
        let offers = record.filter(|record| record.keep_addresses).map(|record| record.site.advertise);
        offers.filter(|offers| offers.iter().copied().all(is_single_address)).unwrap_or_default()
    }

    pub async fn gateway(&self) -> Result<Gateway, KernelError> {
        Gateway::read(&*self.kernel, self.config.fwmark_mask).await
    }

    async fn drop_checks(
        &self,
        outgoing: &[Traffic],
        incoming: &[Traffic],
        capture: TcpCapture,
        delivery: DeliveryMode,
        occasion: Occasion,
    ) -> Result<Vec<Check>, KernelError> {
        if outgoing.is_empty() && incoming.is_empty() {
            return Ok(vec![]);
        }
        let (gateway, has_tunnel) = (self.gateway().await?, self.capture.has_tunnel());
        let mut expected = vec![];
        // A server's own traffic passes no forward rule, and Docker and ufw drop everything there.
        let served = self.server_addresses();
        let is_forwarded = |traffic: &&Traffic| served.is_empty() || !is_single_address(traffic.dest);
        for traffic in outgoing.iter().filter(is_forwarded) {
            expected.extend(Expectation::on(client_interfaces(&gateway, traffic), |from| {
                let mut needs = gateway.connection(traffic, from, capture);
                // Do not report a forward chain that admits only some TCP ports, because that is deliberate filtering.
                needs.iter_mut().for_each(|need| need.sample.any_port = need.leg == Leg::IntoTunnel);
                needs.extend(gateway.datagrams(traffic, from).into_iter().filter(|_| has_tunnel));
                needs
            }));
        }
        for traffic in outgoing.iter().filter(|traffic| has_tunnel && !is_forwarded(traffic)) {
            let own = served.iter().find(|own| Family::of(own.addr()) == traffic.family());
            let reply = own.and_then(|&source| {
                Traffic { source, ..traffic.clone() }.returning(UDP, gateway.tunnel.clone(), Leg::ReplyFromTunnel)
            });
            expected.extend(reply.map(|likely| Expectation { likely, other: None, of_virtual: None }));
        }
        for traffic in incoming.iter().filter(|traffic| has_tunnel && !served.contains(&traffic.dest)) {
            // A hub passes the traffic on through one of its own routes, so it leaves by the tunnel again.
            let is_onward = gateway.towards(traffic.dest).is_none()
                && outgoing.iter().any(|own| own.source.prefix_len() == 0 && own.dest.contains(&traffic.dest));
            let [likely, other] =
                if is_onward { [gateway.tunnel.clone(), vec![]] } else { gateway.servers_of(traffic) };
            expected.extend(Expectation::on([likely, other, vec![]], |to| {
                let syn = gateway.delivery(traffic, TCP, to, delivery).into_iter().next();
                let mut needs = Vec::from_iter(syn.filter(|_| delivery == DeliveryMode::Forward));
                needs.iter_mut().for_each(|need| need.sample.any_port = true);
                needs.extend(gateway.delivery(traffic, UDP, to, delivery));
                needs
            }));
        }
        for Expectation { likely, other, of_virtual } in &mut expected {
            for need in [likely].into_iter().chain(other).chain(of_virtual) {
                need.sample.reads_sets = occasion == Occasion::Command;
            }
        }
        self.unmet(&gateway, &expected).await
    }

    /// Returns a warning for each rule that the firewall lacks for this traffic, or one that its rules cannot be read.
    async fn warnings(
        &self,
        outgoing: &[Traffic],
        incoming: &[Traffic],
        capture: TcpCapture,
        delivery: DeliveryMode,
    ) -> Vec<String> {
        let checked = match self.drop_checks(outgoing, incoming, capture, delivery, Occasion::Command).await {
            Ok(checks) if checks.is_empty() && outgoing.len() + incoming.len() > 0 => {
                self.kernel.check_firewall_is_readable().await.map(|()| checks)
            }
            checked => checked,
        };
        let warning = |check: Check| Some(format!("{}. {}", check.cause?, Finding::labelled(&check.fix?)));
        match checked {
            Ok(checks) => checks.into_iter().filter_map(warning).collect(),
            Err(e) => vec![format!("{e}; make sure that the firewall forwards between the clients and arctic-tun*")],
        }
    }

    async fn unmet(&self, gateway: &Gateway, expected: &[Expectation]) -> Result<Vec<Check>, KernelError> {
        let samples: Vec<Sample> = expected.iter().map(|expected| expected.likely.sample.clone()).collect();
        let obstacles = self.kernel.read_obstacles(&samples).await?;
        if obstacles.is_empty() {
            return Ok(vec![]);
        }
        let others = obstacles.iter().map(|found| &expected[found.barrier.packet]);
        let others: Vec<_> = others.flat_map(|e| [e.other.clone(), e.of_virtual.clone()]).map(Vec::from_iter).collect();
        let passes = passing(&*self.kernel, &others).await?;
        let mut dropped = vec![];
        for (obstacle, &[other_passes, virtual_passes]) in obstacles.into_iter().zip(passes.as_chunks().0) {
            let Expectation { likely: need, other, of_virtual } = &expected[obstacle.barrier.packet];
            // A server's input rules may admit only some replies on purpose, whereas a reverse-path check drops all.
            let is_own_reply = need.leg == Leg::ReplyFromTunnel && obstacle.barrier.hook == BarrierHook::Input;
            if is_own_reply
                || other.is_some() && other_passes
                || obstacle.barrier.hook == BarrierHook::Prerouting && self.has_reverse_path_into_tunnel(need).await?
            {
                continue;
            }
            let cuts_lan = gateway.has_lan() && need.leg == Leg::IntoTunnel && need.sample.packet.protocol == TCP;
            let verdict =
                if of_virtual.is_some() && virtual_passes && !cuts_lan { Verdict::Warn } else { Verdict::Fail };
            dropped.push(Dropped { obstacle, need, verdict });
        }
        // A failed read is harmless. Without the offers, the advice just asks the operator to name the clients' interfaces.
        let record = self.local.identity().and_then(|own| self.store.read(|v| site_record(v, own.peer_id)).ok());
        let offers = record.into_iter().flat_map(|record| record.site.advertise).collect();
        Ok(Advisor { gateway, has_ufw: self.kernel.has_ufw().await?, offers }.checks(dropped))
    }

    /// Returns whether a reply from the tunnel passes a strict reverse-path check, as it does on a host that has no
    /// other route to its source.
    async fn has_reverse_path_into_tunnel(&self, need: &Need) -> Result<bool, KernelError> {
        let packet = &need.sample.packet;
        let (Leg::ReplyFromTunnel, [(tunnel, _)]) = (need.leg, &packet.enters_by[..]) else { return Ok(false) };
        Ok(self.kernel.next_hop(packet.source.addr()).await?.is_some_and(|hop| hop.link == *tunnel))
    }
}

/// Returns the interfaces of a route's clients for each field of an [`Expectation`].
fn client_interfaces(gateway: &Gateway, traffic: &Traffic) -> [Interfaces; 3] {
    let roles: [&[Role]; 3] = match gateway.clients_of(traffic) {
        Some(known) => return [known, vec![], vec![]],
        None if gateway.has_lan() => [&[Role::Lan, Role::Service], &[Role::Uplink], &[Role::Virtual]],
        None => [&[Role::Uplink, Role::Service], &[], &[Role::Virtual]],
    };
    roles.map(|roles| gateway.interfaces(roles))
}

fn bypass_warning(bridge: &str) -> String {
    format!("in the capture mode input, TCP from the bridge {bridge} bypasses Arctic, because br_netfilter is on")
}
