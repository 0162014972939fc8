//! The target peer's part of the check of a new route.

use super::{NewRoute, host_in, loopback};
use crate::diagnostics::{
    doctor::gaps::Gaps,
    probe::{DROPPED_AFTER, Fate, ProbeRunner, Step},
};
use arctic_core::{
    model::{DeliveryMode, Destination, PeerId},
    routing::{Forwarding, is_credible_client, is_routable_host, is_single_address},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{Blockage, Counts, Hook, KernelError, Leg, Milestone, ProbePacket, Trace, Watched};
use arctic_reconcile::samples::{Gateway, Interfaces, Need, Traffic, passing};
use ipnet::IpNet;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};
use tokio::time::timeout;

/// The most servers of the host itself whose ports are sampled.
const SERVER_PORTS_MAX: usize = 32;

struct TargetCheck<'a> {
    runner: &'a ProbeRunner,
    gateway: Gateway,
    forwarding: Arc<Forwarding>,
    peer: PeerId,
    gaps: Gaps,
}

impl ProbeRunner {
    /// Returns the rules that this host's firewall lacks for routes of the source peer `peer`.
    pub async fn check_as_target(&self, peer: PeerId, routes: &[NewRoute]) -> Result<Gaps, KernelError> {
        let busy = |_| KernelError::new("checking the firewall", "too many tests are running at once");
        let _slot = self.watch_slots.try_acquire().map_err(busy)?;
        let forwarding = self.engines.forwarding.borrow().clone();
        let gateway = self.doctor.gateway().await?;
        let mut check = TargetCheck { runner: self, gateway, forwarding, peer, gaps: self.no_gaps().await? };

        for route in routes {
            let behind_nat = self.behind_nat(route.dest);
            if check.gateway.is_own(behind_nat) {
                check.examine_host(route, behind_nat).await?;
            } else {
                check.examine_servers(route).await?;
            }
        }
        Ok(check.gaps)
    }

    /// Returns this host's own address if `dest` is its public one, and otherwise `dest`.
    pub fn behind_nat(&self, dest: IpNet) -> IpNet {
        let own = self.status.borrow().ruleset.public_addresses.get(&dest.addr()).copied();
        own.filter(|_| is_single_address(dest)).map_or(dest, IpNet::from)
    }
}

impl TargetCheck<'_> {
    async fn examine_servers(&mut self, route: &NewRoute) -> Result<(), KernelError> {
        let traffic = route.traffic(route.clients);
        let server = host_in(traffic.dest, &self.gateway);
        let is_onward = self.forwarding.passes_on(self.peer, server);
        let [likely, _] = self.gateway.servers_of(&traffic);
        let to = if is_onward { self.gateway.tunnel.clone() } else { likely };

        let mode = if self.forwarding.asks_firewall { DeliveryMode::Forward } else { DeliveryMode::Output };
        let mut needs = self.gateway.delivery(&traffic, UDP, &to, mode);
        needs.extend(
            self.gateway
                .delivery(&traffic, TCP, &to, mode)
                .into_iter()
                .next()
                .filter(|_| mode == DeliveryMode::Forward),
        );
        needs.iter_mut().for_each(|need| need.sample.any_port = route.ports.is_any());
        if let Some(own) = self.runner.own_address_towards(server).await.filter(|_| !is_onward) {
            needs.extend(route.traffic(own.into()).returning(TCP, to.clone(), Leg::ReplyFromServer));
        }

        let Some(dest) = route.server(&self.gateway).filter(|_| !is_onward) else {
            return self.runner.read_gaps(&needs, &mut self.gaps).await;
        };
        let single = Traffic::between(route.client.into(), server.into());
        let syn = self.gateway.delivery(&single, TCP, &to, mode).into_iter().next();
        if !self.runner.obstacles(&needs).await?.is_empty() && self.is_steered(route.client, dest, syn.clone()).await? {
            return Ok(());
        }

        self.runner.read_gaps(&needs, &mut self.gaps).await?;
        self.probe(route.client, dest, syn, &to).await
    }

    /// Returns whether a probe passes although the rules drop its sample `syn`. Policy routing then sends it by another interface,
    /// such as that of a VPN, and a rule for the sampled one would disable that VPN's kill switch.
    async fn is_steered(&self, client: IpAddr, dest: SocketAddr, syn: Option<Need>) -> Result<bool, KernelError> {
        let syn = Vec::from_iter(syn.map(|syn| at_port(syn, dest.port())));
        Ok(self.forwarding.asks_firewall
            && self.may_probe(client, dest)
            && !self.runner.obstacles(&syn).await?.is_empty()
            && self.probe_delivery(client, dest).await?.is_none())
    }

    fn may_probe(&self, client: IpAddr, dest: SocketAddr) -> bool {
        let allowed = self.forwarding.check_delivery(self.peer, Some(client), Destination::tcp(dest));
        allowed.is_ok() && is_routable_host(dest.ip())
    }

    /// A host's firewall closes most of its ports on purpose, so only those count that the client reaches by plain routing.
    async fn examine_host(&mut self, route: &NewRoute, own: IpNet) -> Result<(), KernelError> {
        let kernel = &*self.runner.kernel;
        let client = route.own.unwrap_or(route.client);
        let traffic = Traffic { dest: own, ..route.traffic(client.into()) };
        let links = kernel.read_host().await?.links;
        let hop = kernel.next_hop(client).await?;
        let plain = Vec::from_iter(hop.and_then(|hop| Some((hop.link, links.get(&hop.link)?.name.clone()))));

        let mut ports = kernel.read_server_ports().await?;
        ports.retain(|port| !self.runner.own_ports.contains(port));
        ports.retain(|port| route.ports.matches(Destination::tcp((own.addr(), *port).into())));
        let by_plain = |protocol| traffic.arriving(protocol, plain.clone(), Leg::OutOfTunnel);
        let listening = ports.into_iter().take(SERVER_PORTS_MAX).filter_map(|port| Some(at_port(by_plain(TCP)?, port)));
        let flows = Vec::from_iter(listening.chain(by_plain(TCP)).chain(by_plain(UDP)).map(|need| vec![need]));
        let passes = passing(kernel, &flows).await?;

        let is_kept = self.forwarding.keeps_address(self.peer, client, route.dest.addr());
        let mut needs = vec![];
        let mut first_syn = None;
        for (mut need, _) in flows.into_iter().flatten().zip(passes).filter(|(_, passes)| *passes) {
            let is_tcp = need.sample.packet.protocol == TCP;
            need.sample.packet.enters_by.clone_from(&self.gateway.tunnel);
            if is_tcp {
                first_syn.get_or_insert_with(|| need.clone());
                let mut dial = Need { leg: Leg::Loopback, ..need.clone() };
                dial.sample.packet.enters_by = loopback();
                dial.sample.packet.source = if is_kept { traffic.source } else { own };
                needs.push(dial);
            }
            needs.extend((!is_tcp || self.forwarding.asks_firewall).then_some(need));
        }
        self.runner.read_gaps(&needs, &mut self.gaps).await?;

        let Some(syn) = first_syn else { return Ok(()) };
        self.probe(client, (own.addr(), syn.sample.packet.dest_port).into(), Some(syn), &vec![]).await
    }

    /// Probes both halves of a delivery that the policy allows. `syn` is the sample that stands for the first.
    async fn probe(
        &mut self,
        client: IpAddr,
        dest: SocketAddr,
        syn: Option<Need>,
        to: &Interfaces,
    ) -> Result<(), KernelError> {
        if !self.may_probe(client, dest) {
            return Ok(());
        }

        let mut blockages = Vec::from_iter(self.probe_dial(dest).await?);
        let syn = Vec::from_iter(syn.map(|syn| at_port(syn, dest.port())));
        if self.forwarding.asks_firewall && self.runner.obstacles(&syn).await?.is_empty() {
            blockages.extend(self.probe_delivery(client, dest).await?);
        }
        for blockage in blockages {
            self.gaps.add_blockage(blockage, dest, to.first().map(|(_, name)| name.as_str()));
        }
        Ok(())
    }

    async fn probe_delivery(&self, client: IpAddr, dest: SocketAddr) -> Result<Option<Blockage>, KernelError> {
        let engines = self.runner.engines.questions();
        let engines = engines.ok_or_else(|| KernelError::new("sending a probe", "the data plane is not running"))?;
        let starting = self.runner.start(|chains, device| Trace::at_target(chains, device, TCP, 0, dest));
        let Some(running) = starting.await? else { return Ok(None) };

        let shown = is_credible_client(&self.forwarding, self.peer, client).then_some(client);
        // A dropped probe gets no verdict, and the counts then show where it has ended.
        drop(timeout(DROPPED_AFTER, engines.probe_delivery(shown, dest)).await);
        let counts = running.tracer.read().await;
        running.tracer.close().await;
        Ok(running.blockage(&counts?, &[(Watched::Request, &Hook::ALL, Leg::OutOfTunnel)]))
    }

    /// Sends the agent's own SYN. The trace of a source peer drops it once it has passed the firewall.
    async fn probe_dial(&self, dest: SocketAddr) -> Result<Option<Blockage>, KernelError> {
        const STEPS: [Step<'static>; 2] = [
            (Watched::Request, &[Hook::Output, Hook::Postrouting], Leg::ToServer),
            (Watched::Request, &[Hook::Prerouting, Hook::Input], Leg::Loopback),
        ];
        let Some(own) = self.runner.own_address_towards(dest.ip()).await else { return Ok(None) };
        let source = SocketAddr::new(own, self.runner.next_port());
        let starting = self.runner.start(|chains, _| Trace::at_source(chains, None, TCP, [source, dest]));
        let Some(running) = starting.await? else { return Ok(None) };

        let has_passed = |counts: &Counts| {
            let passed = Trace::reached(counts, Milestone::Forwarded) + Trace::reached(counts, Milestone::Delivered);
            (passed > 0).then_some(Fate::Passed)
        };
        running.tracer.send(ProbePacket::Dial, source, dest).await?;
        let fate = running.wait(&STEPS, has_passed, DROPPED_AFTER).await;
        running.tracer.close().await;
        Ok(if let Some(Fate::Dropped(blockage)) = fate? { Some(blockage) } else { None })
    }
}

fn at_port(mut need: Need, port: u16) -> Need {
    need.sample.packet.dest_port = port;
    need
}
