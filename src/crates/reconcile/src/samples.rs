//! Sample packets that stand for the traffic of routes, with which the agent examines the host's firewall.

use arctic_core::{
    model::{DeliveryMode, Ports, Service, TcpCapture},
    routing::{CompiledRoute, is_default_route},
    wire::ip::{TCP, UDP},
};
use arctic_host::kernel::{
    BarrierHook, Family, Kernel, KernelError, LOOPBACK, Leg, MarkMask, Sample, SamplePacket, SampleStage, UplinkFacts,
    alias_network,
};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// No firewall is likely to name these two ports, so rules for specific ports do not affect a sample.
const SOURCE_PORT: u16 = 54_317;
const DEST_PORT: u16 = 47_113;
/// The most routes that are sampled, so that a check stays fast.
pub const ROUTES_MAX: usize = 64;
/// The most networks of one interface that are sampled.
pub const NETWORKS_MAX: usize = 8;
/// The most interfaces of containers and VPNs that are sampled. A host may have one for each container.
const VIRTUAL_MAX: usize = 16;
pub const TUNNEL_PREFIX: &str = "arctic-tun";
/// How other managers of containers and virtual machines name their interfaces.
const VIRTUAL_PREFIXES: [&str; 7] = ["cni", "virbr", "lxc", "lxdbr", "incusbr", "cali", "flannel"];

/// Returns whether an interface has the name of a network of Docker or Podman.
pub fn is_container_bridge(name: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    name.starts_with("docker") || name.starts_with("podman") || name.strip_prefix("br-").is_some_and(is_network_id)
}

/// Returns whether an interface has a name that a manager of containers or virtual machines gives to its networks.
pub fn leads_to_containers(name: &str) -> bool {
    is_container_bridge(name) || VIRTUAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// A list of interfaces, each as its index and its name.
pub type Interfaces = Vec<(u32, String)>;

/// What an interface leads to, as far as its routes and its name tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Lan,
    /// The interface of one of Arctic's services.
    Service,
    /// An interface with a default route.
    Uplink,
    /// Containers, virtual machines or another VPN, whose software adds accept rules of its own.
    Virtual,
}

/// An interface that leads to other hosts.
#[derive(Debug, Clone)]
pub struct Attachment {
    pub id: (u32, String),
    pub role: Role,
    /// The networks on the link.
    pub attached: Vec<IpNet>,
    /// The networks on the link, followed by those that are routed through the interface.
    pub networks: Vec<IpNet>,
}

impl Attachment {
    fn of(facts: &UplinkFacts) -> Option<Self> {
        let (link, name) = (&facts.link, facts.link.name.as_str());
        let attached: Vec<_> = link.set_addresses().map(|net| net.trunc()).collect();
        let is_link_local = |net: &IpNet| matches!(net.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        let routed = facts.networks.iter().filter(|net| !is_link_local(net) && !attached.contains(net));
        let networks: Vec<_> = attached.iter().chain(routed).copied().collect();
        let role = if !link.up || name == LOOPBACK || name.starts_with(TUNNEL_PREFIX) {
            return None;
        } else if link.is_ours() {
            Role::Service
        } else if !facts.default_routes.is_empty() {
            Role::Uplink
        } else if networks.is_empty() {
            // An interface without networks is skipped. It may be a port of a bridge or a bond, which the firewall does not see.
            return None;
        } else if link.mac.is_none() || leads_to_containers(name) {
            Role::Virtual
        } else {
            Role::Lan
        };
        Some(Self { id: (facts.index, link.name.clone()), role, attached, networks })
    }
}

/// The traffic of one route in one address family.
#[derive(Debug, Clone)]
pub struct Traffic {
    pub source: IpNet,
    pub dest: IpNet,
    pub ports: Ports,
    /// The interface of a service that captures everything that arrives on it.
    pub interface: Option<String>,
}

impl Traffic {
    pub fn between(source: IpNet, dest: IpNet) -> Self {
        Self { source, dest, ports: Ports::ANY, interface: None }
    }

    pub fn to(dest: IpNet) -> Self {
        Self::between(Family::of(dest.addr()).everything(), dest)
    }

    pub fn of<'a>(services: impl IntoIterator<Item = &'a Service>) -> Vec<Self> {
        let routes = services.into_iter().flat_map(CompiledRoute::of);
        let mut found = vec![];
        for route in routes.filter(|route| route.route.is_none() || route.interface.is_none()).take(ROUTES_MAX) {
            let named = route.source.or(route.dest).map(|net| Family::of(net.addr()));
            for family in Family::BOTH.into_iter().filter(|family| named.is_none_or(|named| named == *family)) {
                let [source, dest] = [route.source, route.dest].map(|net| net.unwrap_or(family.everything()));
                found.push(Self { source, dest, ports: route.ports.clone(), interface: route.interface.clone() });
            }
        }
        found
    }

    pub fn family(&self) -> Family {
        Family::of(self.dest.addr())
    }

    /// Returns the destination to sample. For a default route it is one remote address, because the firewall's rules for local
    /// servers and reserved networks would otherwise distort the result.
    pub fn remote_dest(&self) -> IpNet {
        if is_default_route(self.dest) { stranger(self.family()) } else { self.dest }
    }

    /// Returns the first packet of a flow as it arrives for this host on `from`.
    pub fn arriving(&self, protocol: u8, from: Interfaces, leg: Leg) -> Option<Need> {
        let packet = SamplePacket { hook: BarrierHook::Input, ..self.packet(protocol, from, vec![])? };
        Some(Need { leg, sample: packet.into() })
    }

    /// Returns the reply to this host's own flow as it arrives on `from`.
    pub fn returning(&self, protocol: u8, from: Interfaces, leg: Leg) -> Option<Need> {
        let mut need = self.arriving(protocol, from, leg)?;
        let packet = &mut need.sample.packet;
        std::mem::swap(&mut packet.source, &mut packet.dest);
        std::mem::swap(&mut packet.source_port, &mut packet.dest_port);
        packet.is_reply = true;
        Some(need)
    }

    /// Returns the first packet of a forwarded flow, or `None` if the route does not carry that protocol.
    pub fn packet(&self, protocol: u8, enters_by: Interfaces, leaves_by: Interfaces) -> Option<SamplePacket> {
        let range = if self.ports.is_any() { None } else { self.ports.entries().find(|(of, _)| *of == protocol)?.1 };
        Some(SamplePacket {
            hook: BarrierHook::Forward,
            protocol,
            source: self.source,
            dest: self.dest,
            source_port: SOURCE_PORT,
            dest_port: range.map_or(DEST_PORT, |range| *range.start()),
            is_reply: false,
            mark: 0,
            enters_by,
            leaves_by,
        })
    }
}

/// Returns an address that is reserved for documentation, so that no firewall has a reason to trust it.
pub fn stranger(family: Family) -> IpNet {
    match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::new(198, 51, 100, 77)).into(),
        Family::V6 => IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0x77)).into(),
    }
}

/// A sample that must pass the firewall.
#[derive(Debug, Clone)]
pub struct Need {
    pub leg: Leg,
    pub sample: Sample,
}

impl Need {
    fn new(leg: Leg, stage: SampleStage, packet: SamplePacket) -> Self {
        let mut sample = Sample::from(packet);
        sample.stage = stage;
        Self { leg, sample }
    }

    fn with_reply(legs: [Leg; 2], packet: SamplePacket) -> [Self; 2] {
        let reply = SamplePacket {
            source: packet.dest,
            dest: packet.source,
            source_port: packet.dest_port,
            dest_port: packet.source_port,
            is_reply: true,
            mark: 0,
            enters_by: packet.leaves_by.clone(),
            leaves_by: packet.enters_by.clone(),
            ..packet
        };
        [Self::new(legs[0], SampleStage::First, packet), Self::new(legs[1], SampleStage::First, reply)]
    }
}

/// The interfaces of this host, as its firewall sees them.
#[derive(Debug, Clone)]
pub struct Gateway {
    pub mask: MarkMask,
    pub attachments: Vec<Attachment>,
    pub addresses: Vec<IpAddr>,
    pub tunnel: Interfaces,
}

impl Gateway {
    pub async fn read(kernel: &dyn Kernel, mask: MarkMask) -> Result<Self, KernelError> {
        let links = kernel.read_uplinks().await?;
        let (virtual_ones, mut attachments): (Vec<_>, Vec<_>) =
            links.iter().filter_map(Attachment::of).partition(|found| found.role == Role::Virtual);
        attachments.extend(virtual_ones.into_iter().take(VIRTUAL_MAX));
        let tunnel = links.iter().rfind(|facts| facts.link.name.starts_with(TUNNEL_PREFIX));
        let tunnel = tunnel.map_or((0, format!("{TUNNEL_PREFIX}0")), |facts| (facts.index, facts.link.name.clone()));
        let addresses = links.iter().flat_map(|facts| &facts.link.addresses).map(IpNet::addr).collect();
        Ok(Self { mask, attachments, addresses, tunnel: vec![tunnel] })
    }

    pub fn with_role(&self, role: Role) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter().filter(move |found| found.role == role)
    }

    pub fn interfaces(&self, roles: &[Role]) -> Interfaces {
        roles.iter().flat_map(|role| self.with_role(*role)).map(|found| found.id.clone()).collect()
    }

    pub fn has_lan(&self) -> bool {
        self.with_role(Role::Lan).next().is_some()
    }

    pub fn is_own(&self, net: IpNet) -> bool {
        self.addresses.iter().any(|own| IpNet::from(*own) == net)
    }

    /// Returns the interfaces with the most specific route to all of `net`, unless that is a default route.
    pub fn towards(&self, net: IpNet) -> Option<Interfaces> {
        let fit = |found: &Attachment| found.networks.iter().filter(|n| n.contains(&net)).map(IpNet::prefix_len).max();
        let best = self.attachments.iter().filter_map(fit).max()?;
        Some(self.attachments.iter().filter(|found| fit(found) == Some(best)).map(|found| found.id.clone()).collect())
    }

    /// Returns the interfaces of a route's clients, if the route says where they are.
    pub fn clients_of(&self, traffic: &Traffic) -> Option<Interfaces> {
        let Some(name) = &traffic.interface else { return self.towards(traffic.source) };
        let known = self.attachments.iter().find(|found| found.id.1 == *name);
        Some(vec![known.map_or((0, name.clone()), |found| found.id.clone())])
    }

    /// Returns the sample packets that the firewall must accept for a TCP connection from clients on the interfaces `from`.
    pub fn connection(&self, traffic: &Traffic, from: &Interfaces, capture: TcpCapture) -> Vec<Need> {
        let Some(syn) = traffic.packet(TCP, from.clone(), self.tunnel.clone()) else { return vec![] };
        let input = |mark| SamplePacket { hook: BarrierHook::Input, mark, leaves_by: vec![], ..syn.clone() };
        let loopback = || vec![(1, LOOPBACK.to_owned())];
        let looped = |mark| SamplePacket { enters_by: loopback(), leaves_by: loopback(), ..input(mark) };
        let mask = self.mask;
        match capture {
            _ if self.is_own(traffic.source) => {
                vec![Need::new(Leg::Loopback, SampleStage::First, looped(mask.service(1)))]
            }
            TcpCapture::Input => vec![Need::new(Leg::ToProxy, SampleStage::First, input(mask.service(1)))],
            TcpCapture::Forward => vec![
                Need::new(Leg::IntoTunnel, SampleStage::First, SamplePacket { mark: mask.tunnel(1), ..syn.clone() }),
                Need::new(Leg::Loopback, SampleStage::Reinjected, looped(mask.established())),
                Need::new(Leg::Established, SampleStage::Established, input(mask.established())),
            ],
        }
    }

    /// Returns the SYN of a client on `from` whose TCP travels as packets.
    pub(crate) fn connection_as_packets(&self, traffic: &Traffic, from: &Interfaces) -> Vec<Need> {
        let syn = traffic.packet(TCP, from.clone(), self.tunnel.clone());
        let marked = syn.map(|syn| SamplePacket { mark: self.mask.tunnel(1), ..syn });
        Vec::from_iter(marked.map(|syn| Need::new(Leg::IntoTunnel, SampleStage::First, syn)))
    }

    /// Returns the SYN of a client on `from` as the firewall would see it under plain routing, leaving by an uplink.
    pub(crate) fn plain_connection(&self, traffic: &Traffic, from: &Interfaces) -> Vec<Need> {
        let syn = traffic.packet(TCP, from.clone(), self.interfaces(&[Role::Uplink]));
        Vec::from_iter(syn.map(|syn| Need::new(Leg::IntoTunnel, SampleStage::First, syn)))
    }

    /// Returns a datagram of the clients on `from`, and its reply.
    pub fn datagrams(&self, traffic: &Traffic, from: &Interfaces) -> Vec<Need> {
        let packet = traffic.packet(UDP, from.clone(), self.tunnel.clone()).filter(|_| !self.is_own(traffic.source));
        let marked = packet.map(|packet| SamplePacket { mark: self.mask.tunnel(1), ..packet });
        marked
            .into_iter()
            .flat_map(|packet| Need::with_reply([Leg::IntoTunnel, Leg::ReplyFromTunnel], packet))
            .collect()
    }

    /// Returns the interfaces that a route's servers are most likely behind, and then the other possible ones.
    pub fn servers_of(&self, traffic: &Traffic) -> [Interfaces; 2] {
        if let Some(known) = self.towards(traffic.dest) {
            return [known, vec![]];
        }
        let within =
            self.attachments.iter().filter(|a| a.networks.iter().any(|net| traffic.remote_dest().contains(net)));
        let within: Interfaces = within.map(|found| found.id.clone()).collect();
        let likely = if within.is_empty() { self.interfaces(&[Role::Uplink]) } else { within };
        [likely, self.interfaces(&[Role::Lan, Role::Uplink, Role::Virtual])]
    }

    /// Returns a packet from the tunnel to a server on `to`, and its reply.
    pub fn delivery(&self, traffic: &Traffic, protocol: u8, to: &Interfaces, mode: DeliveryMode) -> Vec<Need> {
        let packet = traffic.packet(protocol, self.tunnel.clone(), to.clone()).filter(|_| !self.is_own(traffic.dest));
        let Some(packet) = packet else { return vec![] };
        let aliased = SamplePacket { source: alias_network(traffic.family()), ..packet };
        let [mut request, reply] = Need::with_reply([Leg::OutOfTunnel, Leg::ReplyIntoTunnel], aliased);
        if mode == DeliveryMode::Forward {
            request.sample.packet.source = traffic.source;
        }
        vec![request, reply]
    }
}

/// Returns for each flow whether the firewall passes all of its samples.
pub async fn passing(kernel: &dyn Kernel, flows: &[Vec<Need>]) -> Result<Vec<bool>, KernelError> {
    let numbered = flows.iter().enumerate().flat_map(|(at, flow)| flow.iter().map(move |n| (at, n.sample.clone())));
    let (flow_of, samples): (Vec<usize>, Vec<Sample>) = numbered.unzip();
    let mut passes = vec![true; flows.len()];
    for obstacle in kernel.read_obstacles(&samples).await? {
        passes[flow_of[obstacle.barrier.packet]] = false;
    }
    Ok(passes)
}
