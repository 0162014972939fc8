//! Warns where Arctic lets traffic pass that the host's firewall is probably meant to stop.

use super::{Doctor, Occasion};
use crate::is_public_address;
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{Check, DeliveryMode, Finding, Refused, TcpCapture, Verdict},
    routing::{is_default_route, is_single_address, overlap},
    wire::ip::TCP,
};
use arctic_host::kernel::{Family, Hook, HostSetting, KernelError, Leg, Sample};
use arctic_reconcile::{
    ESSENTIAL_FEATURE,
    samples::{NETWORKS_MAX, ROUTES_MAX, Role, Traffic, passing, stranger},
};
use ipnet::IpNet;
use std::collections::BTreeSet;

impl Doctor {
    pub(super) async fn opening_checks(
        &self,
        outgoing: &[Traffic],
        capture: TcpCapture,
        occasion: Occasion,
    ) -> Result<Vec<Check>, Refused> {
        let Some(own) = self.local.identity().map(|own| own.peer_id) else { return Ok(vec![]) };
        let offers = self.store.read(|v| site_record(v, own))?.site.advertise;
        let results = [
            ("fw.forward_open", self.open_forwarding(occasion).await),
            ("fw.uplink_open", self.open_uplink(outgoing, &offers, capture, occasion).await),
        ];
        let check = |(id, result): (_, Result<Option<Finding>, KernelError>)| match result {
            Ok(finding) => finding.map(Check::from),
            Err(e) => Some(Check::skipped(id, e.to_string())),
        };
        let mut found: Vec<Check> = results.into_iter().filter_map(check).collect();
        if capture == TcpCapture::Input && !outgoing.is_empty() {
            found.push(self.bypassed_forward_rules().await.into());
        }
        Ok(found)
    }

    async fn bypassed_forward_rules(&self) -> Finding {
        let cause = "the capture mode is input, so the host's forward rules do not apply to captured TCP, and a client \
                     that they block can still connect through Arctic";
        let steps = "`arctic capture set forward --dry-run`, add the firewall rules that it names, and run it again \
                     without --dry-run.";
        let fix = match self.capture.why_not_forward(&*self.kernel).await {
            Some(reason) => format!("This host cannot forward TCP, because {reason}. Fix that, then run {steps}"),
            None => format!("Run {steps}"),
        };
        Finding::new("fw.capture", cause, fix)
    }

    /// Reports an uplink whose neighbours can use a route. They count as clients if the route or an offer names their
    /// network, or if this host has no LAN and their network is not a public IPv4 network.
    async fn open_uplink(
        &self,
        outgoing: &[Traffic],
        offers: &[IpNet],
        capture: TcpCapture,
        occasion: Occasion,
    ) -> Result<Option<Finding>, KernelError> {
        let (gateway, has_tunnel) = (self.gateway().await?, self.capture.has_tunnel());
        let is_foreign = |net: &&IpNet| {
            (gateway.has_lan() || net.addr().is_ipv4() && is_public_address(net.addr()))
                && !offers
                    .iter()
                    .any(|offer| !is_default_route(*offer) && !is_single_address(*offer) && overlap(*offer, **net))
        };
        let (mut flows, mut subjects) = (vec![], vec![]);
        for uplink in gateway.with_role(Role::Uplink) {
            for net in uplink.attached.iter().filter(is_foreign).take(NETWORKS_MAX) {
                let neighbour = if gateway.is_own(*net) { stranger(Family::of(net.addr())) } else { *net };
                let covers = |route: &&Traffic| route.source.contains(&neighbour) && route.source != neighbour;
                for route in outgoing.iter().filter(|route| route.interface.is_none()).filter(covers) {
                    let traffic =
                        Traffic { source: neighbour, dest: route.remote_dest().addr().into(), ..route.clone() };
                    let from = vec![uplink.id.clone()];
                    let mut datagram = gateway.datagrams(&traffic, &from);
                    datagram.retain(|need| has_tunnel && need.leg == Leg::IntoTunnel);
                    for flow in [gateway.connection(&traffic, &from, capture), datagram] {
                        subjects.push((!flow.is_empty()).then_some((&uplink.id.1, route.dest)));
                        flows.push(flow);
                    }
                }
            }
        }
        for need in flows.iter_mut().flatten() {
            need.sample.any_drop = true;
            limit_reading(&mut need.sample, occasion);
        }
        let passes = passing(&*self.kernel, &flows).await?;
        let open = subjects.into_iter().zip(passes).find_map(|(subject, passes)| subject.filter(|_| passes));
        let Some((uplink, dest)) = open else { return Ok(None) };
        self.kernel.check_firewall_is_readable().await?;
        let cause = format!(
            "the host's firewall lets machines in the network of the uplink {uplink} reach {dest} through Arctic"
        );
        let also = if capture == TcpCapture::Input { ", and accept captured TCP only from them" } else { "" };
        let fix = format!(
            "Check whether those machines are your clients. If not, let the firewall forward to arctic-tun* only from \
             the interfaces of your clients{also}."
        );
        Ok(Some(Finding::new("fw.uplink_open", cause, fix)))
    }

    /// Reports a target peer whose firewall's forward and input rules do not or cannot apply to the TCP that it delivers.
    pub(super) async fn delivery_check(&self, mode: DeliveryMode) -> Option<Check> {
        let obstacle = self.capture.why_not_judged(&*self.kernel).await;
        if mode == DeliveryMode::Forward {
            let cause = format!("this host delivers no TCP, because it cannot ask its firewall: {}", obstacle?);
            let fix = "Fix that, or run `arctic capture set --delivery output`.";
            return Some(Finding::new("fw.forward_drop", cause, fix).into());
        }
        let cause = "the delivery mode is output, so the host's forward and input rules do not apply to TCP from other sites, \
                     which can also reach the closed ports of this host unless a policy refuses that";
        let steps = "`arctic capture set --delivery forward --dry-run`, add the firewall rules that it names, and run it \
                     again without --dry-run.";
        let fix = match obstacle {
            Some(reason) => format!("This host cannot ask its firewall, because {reason}. Fix that, then run {steps}"),
            None => format!("Run {steps}"),
        };
        Some(Finding::new("fw.delivery_open", cause, fix).into())
    }

    /// Reports a target peer that has only its firewall to block remote clients, although that cannot see their addresses.
    pub(super) async fn hidden_clients_check(&self) -> Result<Option<Check>, Refused> {
        let (Some(own), Some(observer)) = (self.local.identity(), self.kernel.observer()) else { return Ok(None) };
        let sees_aliases = self.kernel.delivery_support().await.is_ok_and(|support| !support.can_rewrite);
        if !sees_aliases
            || self.store.read(|v| v.policy(own.peer_id))?.or(self.store.read(|v| v.cluster_policy())?).is_some()
        {
            return Ok(None);
        }

        let chains = match observer.read_chains().await {
            Ok(chains) => chains,
            Err(e) => return Ok(Some(Check::skipped(ESSENTIAL_FEATURE, e.to_string()))),
        };
        let filter =
            chains.iter().find(|chain| matches!(chain.hook, Hook::Forward | Hook::Input) && !chain.is_presumed);
        Ok(filter.map(|chain| {
            let cause = format!(
                "{chain} cannot block a remote client by its address in this container, and this host has no policy"
            );
            let fix = "Decide with `arctic policy` which remote clients may reach this site.";
            Check::from(Finding::new(ESSENTIAL_FEATURE, cause, fix)).as_bad_as(Verdict::Warn)
        }))
    }

    /// Reports a host that outsiders can use as a router because Arctic enabled IP forwarding. A host that already had
    /// forwarding enabled is a router on purpose. Without a default route, each interface is tried as the uplink.
    async fn open_forwarding(&self, occasion: Occasion) -> Result<Option<Finding>, KernelError> {
        let kernel = &self.kernel;
        let families = kernel.read_ip_forwarding().await?.turned_on;
        if families.is_empty() {
            return Ok(None);
        }
        let (uplink, links) =
            (kernel.default_route().await?.map(|route| route.link), self.gateway().await?.attachments);
        let mut samples = vec![];
        for from in links.iter().filter(|from| uplink.is_none_or(|uplink| uplink == from.id.0)) {
            for to in links.iter().filter(|to| to.id != from.id) {
                for dest in to.attached.iter().filter(|net| families.contains(&Family::of(net.addr()))) {
                    let traffic = Traffic::between(stranger(Family::of(dest.addr())), *dest);
                    samples.extend(traffic.packet(TCP, vec![from.id.clone()], vec![to.id.clone()]).map(Sample::from));
                }
            }
        }
        samples.truncate(ROUTES_MAX);
        samples.iter_mut().for_each(|sample| limit_reading(sample, occasion));
        let dropped: BTreeSet<usize> =
            kernel.read_obstacles(&samples).await?.iter().map(|found| found.barrier.packet).collect();
        if dropped.is_empty() {
            kernel.check_firewall_is_readable().await?;
        }
        let open = samples.iter().enumerate().find(|(index, _)| !dropped.contains(index));
        Ok(open.map(|(_, Sample { packet, .. })| {
            let setting = HostSetting::forwarding(Family::of(packet.dest.addr())).assignment();
            let cause = format!(
                "Arctic turned on IP forwarding ({setting}), and the host's firewall lets anyone who can send packets \
                 to {} reach {} through this host",
                packet.enters_by[0].1, packet.dest
            );
            let fix = "Check whether this host should be a router. If not, give its firewall a forward chain with \
                       policy drop that accepts only traffic between the interfaces of your clients and arctic-tun*.";
            Finding::new("fw.forward_open", cause, fix)
        }))
    }
}

/// Keeps a background check from reading sets, and from reporting an opening that one of them may close.
fn limit_reading(sample: &mut Sample, occasion: Occasion) {
    sample.reads_sets = occasion == Occasion::Command;
    sample.unread_set_drops = true;
}
