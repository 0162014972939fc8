//! Checks whether the firewalls of both gateways pass a new route's traffic, without sending anything to a server
//! (operations.md §4). This module is the source peer's part.
//!
//! The rules are read first, which covers replies and all ports, and finds every missing rule at once. A probe then finds what
//! cannot be read. It is left out if the rules are known to drop it, because they may well admit other servers or ports.

mod target;

use super::{Fate, ProbeRunner};
use crate::diagnostics::doctor::gaps::Gaps;
use arctic_core::{
    model::{Destination, Endpoint, Finding, Ports, ServiceId},
    routing::{PublicSource, is_default_route},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{BarrierHook, Blockage, Hook, KernelError, LOOPBACK, Leg, Obstacle};
use arctic_reconcile::samples::{Gateway, Interfaces, Need, Role, Traffic};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// The port of a probe for a route that names none. A firewall that admits only some ports most likely admits this one.
const USUAL_PORT: u16 = 443;

/// A new route with its likely clients.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewRoute {
    pub dest: IpNet,
    #[serde(default, skip_serializing_if = "Ports::is_any")]
    ports: Ports,
    clients: IpNet,
    /// The address that stands for the clients in a probe.
    client: IpAddr,
    /// The source peer's own address, if the route carries that host's traffic.
    own: Option<IpAddr>,
}

impl NewRoute {
    /// Returns whether all addresses are of one family, which a peer's request need not ensure.
    pub fn is_valid(&self) -> bool {
        [self.clients.addr(), self.client]
            .into_iter()
            .chain(self.own)
            .all(|ip| ip.is_ipv4() == self.dest.addr().is_ipv4())
    }

    fn traffic(&self, source: IpNet) -> Traffic {
        let dest = Traffic::to(self.dest).remote_dest();
        Traffic { ports: self.ports.clone(), ..Traffic::between(source, dest) }
    }

    /// Returns the destination of a probe, unless the route carries no TCP.
    fn server(&self, gateway: &Gateway) -> Option<SocketAddr> {
        let range = if self.ports.is_any() { None } else { self.ports.entries().find(|(of, _)| *of == TCP)?.1 };
        let ip = host_in(Traffic::to(self.dest).remote_dest(), gateway);
        Some(SocketAddr::new(ip, range.map_or(USUAL_PORT, |range| *range.start())))
    }
}

/// Returns an address in `network`, and if possible none of this host.
fn host_in(network: IpNet, gateway: &Gateway) -> IpAddr {
    network.hosts().skip(1).find(|ip| !gateway.addresses.contains(ip)).unwrap_or(network.addr())
}

fn loopback() -> Interfaces {
    vec![(1, LOOPBACK.to_owned())]
}

impl ProbeRunner {
    /// Returns whether another program has, or may have, a chain that could drop anything.
    pub async fn has_firewall(&self) -> Result<bool, KernelError> {
        let Some(observer) = self.kernel.observer() else { return Ok(false) };
        Ok(!observer.read_chains().await?.is_empty())
    }

    /// Returns whether the host has, or may have, rules that only a probe can test.
    pub async fn has_unread_rules(&self) -> Result<bool, KernelError> {
        let Some(observer) = self.kernel.observer() else { return Ok(false) };
        Ok(observer.read_chains().await?.iter().any(|chain| chain.is_legacy && chain.table == "filter"))
    }

    /// Guesses who will use a route: the clients that it names, or else the host's LAN, or else the host itself.
    pub async fn describe_route(&self, traffic: &Traffic) -> Result<NewRoute, KernelError> {
        let gateway = self.doctor.gateway().await?;
        let own = self.own_address_towards(host_in(traffic.remote_dest(), &gateway)).await;
        let own = own.filter(|own| traffic.source.contains(own));
        let attached = gateway.with_role(Role::Lan).flat_map(|lan| &lan.attached);
        let lans = Vec::from_iter(attached.copied().filter(|lan| traffic.source.contains(lan)));

        let clients = match (&lans[..], own) {
            _ if !is_default_route(traffic.source) => traffic.source,
            ([only], _) => *only,
            ([], Some(own)) => own.into(),
            _ => traffic.source,
        };
        let client = host_in(lans.first().copied().unwrap_or(Traffic::to(clients).remote_dest()), &gateway);
        Ok(NewRoute { dest: traffic.dest, ports: traffic.ports.clone(), clients, client, own })
    }

    /// Returns the route as its target peer sees it, which differs behind 1:1 NAT.
    pub fn as_delivered(&self, route: &NewRoute) -> NewRoute {
        let own = route.own.map(|own| PublicSource::of(&self.engines.forwarding.borrow(), own, route.dest.addr()));
        NewRoute { own, ..route.clone() }
    }

    /// Returns warnings about the firewall of this source peer, whose name is `host`. `Doctor::missing_rules_for` reads its rules
    /// for forwarded traffic.
    pub async fn check_as_source(
        &self,
        host: &str,
        service: ServiceId,
        routes: &[NewRoute],
    ) -> Result<Vec<String>, KernelError> {
        let gateway = self.doctor.gateway().await?;
        let mut gaps = self.no_gaps().await?;
        for own in Vec::from_iter(routes.iter().filter_map(|route| Some(route.traffic(route.own?.into())))) {
            let mut needs = Vec::from_iter(own.arriving(TCP, loopback(), Leg::Loopback));
            needs.iter_mut().for_each(|need| need.sample.packet.mark = self.mask.service(1));
            needs.extend(own.returning(TCP, loopback(), Leg::Loopback));
            needs.extend(own.returning(UDP, gateway.tunnel.clone(), Leg::ReplyFromTunnel));
            self.read_gaps(&needs, &mut gaps).await?;
        }

        let mut warnings = gaps.warnings(host);
        for route in routes {
            let Some(dest) = route.server(&gateway) else { continue };
            let forwarding = self.engines.forwarding.borrow().clone();
            let wins =
                forwarding.route_for(route.client, Destination::tcp(dest), None).is_some_and(|r| r.service == service);
            // A SYN that is carried as a packet would reach the server.
            if !wins
                || forwarding.tcp_as_packets.contains(&service)
                || self.doctor.predict_drop(route.client, dest).await.is_some()
            {
                continue;
            }
            match self.send(service, TCP, (route.client, self.next_port()).into(), dest).await {
                Ok(Fate::Dropped(blockage)) if !blockage.chains.is_empty() => {
                    let Finding { cause, fix, .. } = self.finding(&format!("{host}'s firewall"), TCP, &blockage).await;
                    warnings.push(format!(
                        "{cause}, as a probe from {} to {dest} shows. {}",
                        route.client,
                        Finding::labelled(&fix)
                    ));
                    // No reply can be probed without a server, and a chain that drops the request may drop that too.
                    if blockage.hook == Hook::Forward {
                        let replies = Blockage { leg: Leg::ReplyFromTunnel, ..blockage };
                        let fix = self.finding(host, UDP, &replies).await.fix;
                        warnings.push(format!("that chain may drop the replies too. {fix}"));
                    }
                }
                Ok(_) => {}
                Err(e) => warnings
                    .push(format!("no probe has tested {host}'s firewall, so only its nftables rules were read: {e}")),
            }
        }
        Ok(warnings)
    }

    async fn own_address_towards(&self, ip: IpAddr) -> Option<IpAddr> {
        self.net.own_address_towards(&Endpoint::new(&ip.to_string(), USUAL_PORT).ok()?).await
    }

    async fn no_gaps(&self) -> Result<Gaps, KernelError> {
        Ok(Gaps::new(self.mask.bits(), self.kernel.has_ufw().await?))
    }

    /// The hook prerouting is left to the probes, because it sees aliases, and its reverse-path checks depend on routing.
    async fn obstacles(&self, needs: &[Need]) -> Result<Vec<Obstacle>, KernelError> {
        let samples = Vec::from_iter(needs.iter().map(|need| need.sample.clone()));
        let mut obstacles = self.kernel.read_obstacles(&samples).await?;
        obstacles.retain(|found| found.barrier.hook != BarrierHook::Prerouting);
        Ok(obstacles)
    }

    async fn read_gaps(&self, needs: &[Need], gaps: &mut Gaps) -> Result<(), KernelError> {
        for obstacle in self.obstacles(needs).await? {
            let need = &needs[obstacle.barrier.packet];
            gaps.add_obstacle(obstacle, need);
        }
        Ok(())
    }
}
