//! Checks whether the host's firewall drops Arctic's traffic, and whether it lets outsiders use the host as a router.

mod advice;

use super::Doctor;
use crate::reconcile::Status;
use advice::Advisor;
use arctic_core::{
    model::{Check, Finding, Service, ServiceId},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{
    BarrierHook, Family, HostFacts, HostSetting, KernelError, LOOPBACK, Link, SamplePacket, Taken, alias_network,
};
use ipnet::IpNet;
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

/// The source port of the sample packets against which `doctor` evaluates the host's firewall rules. No firewall is
/// likely to name this port, so rules for specific ports do not affect the result.
const SOURCE_PORT: u16 = 54_317;
/// The destination port of the sample packets against which `doctor` evaluates the host's firewall rules. No firewall
/// is likely to name this port.
const DEST_PORT: u16 = 47_113;
/// The maximum number of routes for which the firewall check of `doctor` evaluates sample packets, so that it stays
/// fast.
const ROUTES_MAX: usize = 64;
/// The maximum number of network interfaces through which the firewall check of `doctor` assumes that one sample packet
/// may enter or leave. If more interfaces are possible, the packet's interface is treated as unknown.
const INTERFACES_MAX: usize = 16;
/// The IPv4 source address of the sample packets with which the firewall check of `doctor` imitates an outsider. The
/// address is reserved for documentation, so no firewall has a reason to trust it.
const STRANGER_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
/// The IPv6 source address of the sample packets with which the firewall check of `doctor` imitates an outsider. The
/// address is reserved for documentation.
const STRANGER_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x77);

type Interfaces = Vec<(u32, String)>;

impl Doctor {
    /// Runs the `doctor` checks of the host's firewall. `incoming` are the services for which this agent is a target
    /// peer.
    pub async fn firewall_checks(&self, status: &Status, incoming: &[&Service]) -> Vec<Check> {
        let checked = async {
            let host = self.kernel.read_host().await?;
            self.findings_for(packets_of_services(status, incoming, &host)).await
        };
        let mut found: Vec<Check> = match checked.await {
            Ok(findings) => findings.into_iter().map(Check::from).collect(),
            Err(e) => ["fw.input_drop", "fw.forward_drop"].map(|id| Check::skipped(id, e.to_string())).into(),
        };
        match self.open_forwarding().await {
            Ok(finding) => found.extend(finding.map(Check::from)),
            Err(e) => found.push(Check::skipped("fw.forward_open", e.to_string())),
        }
        found
    }

    /// Returns a finding if the host's firewall would drop a connection from `client` to `dest` that `service`
    /// captures.
    pub async fn firewall_against(&self, service: ServiceId, client: IpAddr, dest: SocketAddr) -> Option<Finding> {
        let mark = self.status.borrow().fwmarks.get(&service).copied()?;
        let host = self.kernel.read_host().await.ok()?;
        let packet = SamplePacket { dest_port: dest.port(), ..captured(client.into(), dest.ip().into(), mark, &host) };
        self.findings_for(vec![packet]).await.ok()?.pop()
    }

    async fn findings_for(&self, packets: Vec<SamplePacket>) -> Result<Vec<Finding>, KernelError> {
        if packets.is_empty() {
            return Ok(vec![]);
        }
        let taken = Taken { packets };
        let mut dropped = vec![];
        for barrier in self.kernel.read_barriers(&taken).await? {
            let packet = &taken.packets[barrier.packet];
            if barrier.hook != BarrierHook::Prerouting || !self.has_reverse_path_into_tunnel(packet).await? {
                dropped.push((barrier, packet));
            }
        }
        if dropped.is_empty() {
            return Ok(vec![]);
        }
        let captured = dropped.iter().filter(|(barrier, _)| barrier.hook == BarrierHook::Input);
        let advisor = Advisor {
            mask: self.config.fwmark_mask.bits(),
            has_ufw: self.kernel.has_ufw().await?,
            destinations: IpNet::aggregate(&captured.map(|(_, packet)| packet.dest).collect()),
            own_addresses: self.kernel.read_host().await?.addresses().collect(),
        };
        let findings = dropped.iter().map(|(barrier, packet)| advisor.finding(barrier, packet));
        Ok(findings.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Returns whether a reply from the tunnel passes a strict reverse-path check, as it does on a host that has no
    /// other route to its source.
    async fn has_reverse_path_into_tunnel(&self, packet: &SamplePacket) -> Result<bool, KernelError> {
        let tunnel = packet.enters_by.iter().find(|(_, name)| packet.is_reply && name.starts_with("arctic-tun"));
        let Some((tunnel, _)) = tunnel else { return Ok(false) };
        Ok(self.kernel.next_hop(packet.source.addr()).await?.is_some_and(|hop| hop.link == *tunnel))
    }

    /// Reports a host that outsiders can use as a router because Arctic enabled IP forwarding. A host that already had
    /// forwarding enabled is a router on purpose, and is not reported.
    async fn open_forwarding(&self) -> Result<Option<Finding>, KernelError> {
        let kernel = &self.kernel;
        let families = kernel.read_ip_forwarding().await?.turned_on;
        if families.is_empty() {
            return Ok(None);
        }
        let uplink = kernel.default_route().await?.map(|route| route.link);
        let taken = Taken { packets: packets_of_strangers(&families, uplink, &kernel.read_host().await?) };
        let dropped: BTreeSet<usize> = kernel.read_barriers(&taken).await?.iter().map(|b| b.packet).collect();
        let passing = taken.packets.iter().enumerate().find(|(index, _)| !dropped.contains(index));
        Ok(passing.map(|(_, packet)| {
            let setting = HostSetting::forwarding(Family::of(packet.dest.addr())).assignment();
            let cause = format!(
                "Arctic turned on IP forwarding ({setting}), and the host's firewall lets anyone who can send packets \
                 to {} reach {} through this host",
                packet.enters_by[0].1, packet.dest
            );
            let fix = "Check whether this host should be a router. If not, give its firewall a forward chain with \
                       policy drop that accepts only the interfaces arctic-tun*.";
            Finding::new("fw.forward_open", cause, fix)
        }))
    }
}

/// Returns this host's network interfaces that are up and lead to other hosts, which excludes loopback and Arctic's
/// tunnel devices.
fn outer_links(host: &HostFacts) -> impl Iterator<Item = (u32, &Link)> {
    let is_outer = |link: &Link| link.up && link.name != LOOPBACK && !link.name.starts_with("arctic-tun");
    host.links.iter().filter(move |(_, link)| is_outer(link)).map(|(index, link)| (*index, link))
}

/// Returns the interfaces through which this host may reach the network `net`: those that are attached to it, or else
/// every interface that leads to other hosts. The list is empty if there are too many to check.
fn interfaces_towards(net: IpNet, host: &HostFacts) -> Interfaces {
    let is_attached = |link: &Link| link.set_addresses().any(|own| own.contains(&net));
    let any_is_attached = outer_links(host).any(|(_, link)| is_attached(link));
    let links = outer_links(host).filter(|(_, link)| !any_is_attached || is_attached(link));
    let found: Interfaces = links.map(|(index, link)| (index, link.name.clone())).collect();
    if found.len() > INTERFACES_MAX { vec![] } else { found }
}

fn is_own_address(net: IpNet, host: &HostFacts) -> bool {
    host.addresses().any(|own| IpNet::from(own) == net)
}

fn forwarded(source: IpNet, dest: IpNet, enters_by: Interfaces, leaves_by: Interfaces) -> SamplePacket {
    SamplePacket {
        hook: BarrierHook::Forward,
        protocol: UDP,
        source,
        dest,
        source_port: SOURCE_PORT,
        dest_port: DEST_PORT,
        is_reply: false,
        mark: 0,
        enters_by,
        leaves_by,
    }
}

/// Returns a sample SYN of a captured connection, against which `doctor` evaluates the host's firewall rules. If the
/// client is this host itself, the SYN enters through the loopback interface.
fn captured(source: IpNet, dest: IpNet, mark: u32, host: &HostFacts) -> SamplePacket {
    let enters_by =
        if is_own_address(source, host) { vec![(1, LOOPBACK.to_owned())] } else { interfaces_towards(source, host) };
    SamplePacket { hook: BarrierHook::Input, protocol: TCP, mark, ..forwarded(source, dest, enters_by, vec![]) }
}

fn with_reply(packet: SamplePacket) -> [SamplePacket; 2] {
    let reply = SamplePacket {
        source_port: packet.dest_port,
        dest_port: packet.source_port,
        is_reply: true,
        ..forwarded(packet.dest, packet.source, packet.leaves_by.clone(), packet.enters_by.clone())
    };
    [packet, reply]
}

/// Returns the source and destination networks of a route, for each address family that the route covers.
fn networks(source: Option<IpNet>, dest: Option<IpNet>) -> impl Iterator<Item = (IpNet, IpNet)> {
    let covers = move |family: &Family| [source, dest].iter().flatten().all(|net| Family::of(net.addr()) == *family);
    let whole = move |family: Family| (source.unwrap_or(family.everything()), dest.unwrap_or(family.everything()));
    Family::BOTH.into_iter().filter(covers).map(whole)
}

/// Returns sample packets that must pass this host's firewall for the routes of its services to work.
fn packets_of_services(status: &Status, incoming: &[&Service], host: &HostFacts) -> Vec<SamplePacket> {
    let ruleset = &status.ruleset;
    let tunnel = ruleset.tunnel.as_ref().map(|tunnel| vec![(tunnel.index, tunnel.device.clone())]);
    let mut packets = vec![];
    for capture in ruleset.captures.iter().filter(|capture| !capture.blocks()).take(ROUTES_MAX) {
        for (source, dest) in networks(capture.source, capture.dest) {
            packets.push(captured(source, dest, ruleset.mask.service(capture.mark), host));
            if let Some(tunnel) = tunnel.clone().filter(|_| !is_own_address(source, host)) {
                let packet = forwarded(source, dest, interfaces_towards(source, host), tunnel);
                packets.extend(with_reply(SamplePacket { mark: ruleset.mask.tunnel(capture.mark), ..packet }));
            }
        }
    }
    let Some(tunnel) = tunnel else { return packets };
    let routes = incoming.iter().flat_map(|service| {
        let whole_interface =
            (service.body.requires_interface && service.body.routes.is_empty()).then_some((None, None));
        service.body.routes.iter().map(|route| (route.source_cidr, route.dest_cidr)).chain(whole_interface)
    });
    for (_, dest) in routes.take(ROUTES_MAX).flat_map(|(source, dest)| networks(source, dest)) {
        if !is_own_address(dest, host) {
            let client = alias_network(Family::of(dest.addr()));
            packets.extend(with_reply(forwarded(client, dest, tunnel.clone(), interfaces_towards(dest, host))));
        }
    }
    packets
}

/// Returns sample SYN packets from an outsider on the uplink interface to the host's other networks, with which
/// `doctor` checks whether the firewall lets outsiders use the host as a router. If the kernel has no default route,
/// each interface is tried as the uplink.
fn packets_of_strangers(families: &BTreeSet<Family>, uplink: Option<u32>, host: &HostFacts) -> Vec<SamplePacket> {
    let named = |(index, link): (u32, &Link)| vec![(index, link.name.clone())];
    let mut packets = vec![];
    for from in outer_links(host).filter(|(index, _)| uplink.is_none_or(|uplink| uplink == *index)) {
        for to in outer_links(host).filter(|(index, _)| *index != from.0) {
            for dest in to.1.set_addresses().filter(|net| families.contains(&Family::of(net.addr()))) {
                let stranger = if dest.addr().is_ipv4() { IpAddr::V4(STRANGER_V4) } else { IpAddr::V6(STRANGER_V6) };
                let packet = forwarded(stranger.into(), dest.trunc(), named(from), named(to));
                packets.push(SamplePacket { protocol: TCP, ..packet });
            }
        }
    }
    packets.truncate(ROUTES_MAX);
    packets
}
