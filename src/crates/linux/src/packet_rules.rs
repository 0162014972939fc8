//! Finds the rules of the host's firewall that a proxied connection would escape, because they count its bytes, count open
//! connections or answer its handshake (dataplane.md §7).

use super::{netlink::Netlink, nft, since_boot};
use arctic_core::{
    model::{Family, lock},
    wire::ip::TCP,
};
use arctic_host::kernel::{BarrierHook, KernelError, Sample, SamplePacket};
use ipnet::IpNet;
use libc::NETLINK_NETFILTER;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

const CLIENT_PORT: u16 = 54_317;
const VERDICTS_MAX: usize = 4096;
/// After a reading that takes longer than this, the rules are not read again for `REST_FACTOR` times as long.
const SLOW_READING: Duration = Duration::from_millis(50);
const REST_FACTOR: u32 = 100;

/// A connection that this host delivers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivered {
    /// The index and the name of the tunnel's device.
    pub device: (u32, String),
    pub client: Option<IpAddr>,
    pub dest: SocketAddr,
    pub is_for_host: bool,
}

#[derive(Default)]
pub struct PacketRules {
    known: Mutex<Known>,
    /// Serialises the readings, so that a burst of connections causes only one.
    reading: Mutex<()>,
}

#[derive(Default)]
struct Known {
    netlink: Option<Netlink>,
    /// The generation of the ruleset that was read last.
    generation: Option<u32>,
    rests_until: Duration,
    has_any: bool,
    verdicts: BTreeMap<Delivered, Option<String>>,
}

impl Known {
    fn read_generation(&mut self) -> Result<u32, KernelError> {
        let netlink = self.netlink.take().map_or_else(open, Ok)?;
        nft::generation(self.netlink.insert(netlink))
    }

    fn is_current(&mut self) -> bool {
        since_boot() < self.rests_until || self.generation.is_some() && self.read_generation().ok() == self.generation
    }
}

impl PacketRules {
    /// This costs one request to the kernel, and does not block.
    pub fn are_known_to_be_absent(&self) -> bool {
        let mut known = lock(&self.known);
        !known.has_any && known.is_current()
    }

    /// Describes a rule that may apply to the connection in either direction. This blocks while it reads the firewall.
    pub fn find(&self, connection: &Delivered) -> Result<Option<String>, KernelError> {
        let _reading = lock(&self.reading);
        let netlink = open()?;
        if !lock(&self.known).is_current() {
            let (began, generation) = (since_boot(), nft::generation(&netlink)?);
            let has_any = nft::has_packet_rules(&netlink)?;
            let took = since_boot() - began;

            let mut known = lock(&self.known);
            (known.generation, known.has_any) = (Some(generation), has_any);
            known.rests_until = if took > SLOW_READING { began + REST_FACTOR * took } else { Duration::ZERO };
            known.verdicts.clear();
        }

        let known = lock(&self.known);
        if !known.has_any || known.verdicts.contains_key(connection) {
            return Ok(known.verdicts.get(connection).cloned().flatten());
        }
        drop(known);

        let found = nft::find_packet_rule(&netlink, &connection.samples())?;
        let verdicts = &mut lock(&self.known).verdicts;
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }
        verdicts.insert(connection.clone(), found.clone());
        Ok(found)
    }
}

impl Delivered {
    /// Returns a segment of each direction.
    fn samples(&self) -> [Sample; 2] {
        let server = IpNet::from(self.dest.ip());
        let client = self.client.map_or(Family::of(self.dest.ip()).everything(), IpNet::from);
        let request = SamplePacket {
            hook: if self.is_for_host { BarrierHook::Input } else { BarrierHook::Forward },
            protocol: TCP,
            source: client,
            dest: server,
            source_port: CLIENT_PORT,
            dest_port: self.dest.port(),
            is_reply: false,
            mark: 0,
            enters_by: vec![self.device.clone()],
            leaves_by: vec![],
        };
        let reply = SamplePacket {
            source: server,
            dest: client,
            source_port: request.dest_port,
            dest_port: request.source_port,
            is_reply: true,
            enters_by: vec![],
            leaves_by: request.enters_by.clone(),
            ..request.clone()
        };
        [request, reply].map(Sample::from)
    }
}

fn open() -> Result<Netlink, KernelError> {
    Netlink::open(NETLINK_NETFILTER).map_err(|e| super::failed("reading the host's firewall", &e))
}
