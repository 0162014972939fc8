//! Remembers which flows of remote clients have just had a response. The host's firewall evidently accepts those.

use arctic_transport::iptun::packet::{Header, Part};
use std::{collections::BTreeSet, net::IpAddr};

/// Further flows count as unanswered, which only makes their packets a little more expensive.
const FLOWS_MAX: usize = 4096;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    /// The ports of the client and of the server.
    ports: u32,
    protocol: u8,
    alias: IpAddr,
    server: IpAddr,
}

#[derive(Default)]
pub(super) struct AnsweredFlows(BTreeSet<Flow>);

impl AnsweredFlows {
    pub(crate) fn note_response(&mut self, packet: &[u8], header: &Header) {
        if let Some(ports) = ports_of(packet, header).filter(|_| self.0.len() < FLOWS_MAX) {
            let ports = ports.rotate_left(u16::BITS);
            self.0.insert(Flow { ports, protocol: header.protocol, alias: header.dest, server: header.source });
        }
    }

    pub(crate) fn covers_request(&self, packet: &[u8], header: &Header) -> bool {
        let flow = |ports| Flow { ports, protocol: header.protocol, alias: header.source, server: header.dest };
        ports_of(packet, header).is_some_and(|ports| self.0.contains(&flow(ports)))
    }
}

fn ports_of(packet: &[u8], header: &Header) -> Option<u32> {
    let transport = packet.get(header.transport..).filter(|_| header.part != Part::Later)?;
    transport.first_chunk().copied().map(u32::from_be_bytes)
}
