//! Says what an inline server does with one packet, for `routes explain` and `test`.

use super::{
    InlineTraffic,
    causes::{Weight, cause, direct_route},
};
use crate::cluster::sites::Sites;
use arctic_core::{
    model::{PeerId, Refused, ServiceId},
    routing::{InlineTable, agent_ports},
    wire::inline::Flow,
};
use arctic_reconcile::explain::FirstPacket;
use std::net::IpAddr;

/// The first packet of a flow with another inline server.
pub struct InlinePacket {
    pub peer: PeerId,
    /// Whether the client is on this side.
    pub is_leaving: bool,
    /// This host's end of the packet as its interface has it, unless NAT has yet to give the packet such an address.
    pub local: Option<IpAddr>,
    /// The service of its flow, unless the servers have none yet.
    pub service: Option<ServiceId>,
    pub traffic: InlineTraffic,
}

impl Sites {
    /// Returns `None` unless a packet leads from this side to another inline server, or from one to this host. `table` is that
    /// of the engines, which has the routes.
    pub fn inline_packet(&self, table: &InlineTable, packet: &FirstPacket) -> Result<Option<InlinePacket>, Refused> {
        let (report, own) = (self.inline_report()?, self.local.participant()?.identity.peer_id);
        let addresses = self.store.read(|v| v.inline_settings(own))?.unwrap_or_default().addresses;
        let of_own = |ip| addresses.iter().find(|own| own.local == ip || own.offered == ip);
        let of_peer = |ip| report.addresses.iter().find(|((_, address), _)| *address == ip && of_own(ip).is_none());

        let (is_leaving, near_end, (&(peer, remote), traffic)) = match (of_peer(packet.source), of_peer(packet.dest)) {
            (None, Some(found)) => (true, of_own(packet.source), found),
            (Some(found), None) if of_own(packet.dest).is_some() => (false, of_own(packet.dest), found),
            _ => return Ok(None),
        };

        // NAT gives a container's packet the first address of its family.
        let of_family = || addresses.iter().find(|own| own.local.is_ipv4() == remote.is_ipv4());
        let offered = near_end.or_else(of_family).map_or(packet.source, |own| own.offered);
        let port = packet.dest_port.unwrap_or(0);
        let [local_port, remote_port] = if is_leaving { [0, port] } else { [port, 0] };
        let flow = Flow {
            protocol: packet.protocol,
            local: (offered, local_port).into(),
            remote: (remote, remote_port).into(),
        };

        let known = table.peers.get(&peer);
        let mut traffic = traffic.clone();
        if traffic.cause.is_none() {
            let server = if is_leaving { peer } else { own };
            if self.is_agent_port(server, packet.protocol, port)? {
                let reason = format!("port {port} belongs to the agent of {}", report.name(server));
                traffic.cause = Some(cause(Weight::Intended, reason, "The agents need the wire to reach each other."));
            } else if let Some(route) = known.and_then(|known| known.direct_route(flow)) {
                traffic.cause = Some(direct_route());
                // Until the route was made, this traffic was carried like the rest. The peer's clock may be ahead.
                let changed_at = self.store.read(|v| v.service(route.service))?.map(|service| service.body.updated_at);
                traffic.since = changed_at.map_or(traffic.since, |at| at.min(self.env.clock.unix()).max(traffic.since));
            }
        }

        let service = known.map(|known| known.service_of(flow, is_leaving));
        Ok(Some(InlinePacket { peer, is_leaving, local: near_end.map(|own| own.local), service, traffic }))
    }

    fn is_agent_port(&self, member: PeerId, protocol: u8, port: u16) -> Result<bool, Refused> {
        let Some(row) = self.store.read(|v| v.peer(member))? else { return Ok(false) };
        let data_ports = row.body.as_ref().map(|body| body.data_ports).unwrap_or_default();
        Ok(agent_ports(&row.all_endpoints(), data_ports).any(|own| own == (protocol, port)))
    }
}
