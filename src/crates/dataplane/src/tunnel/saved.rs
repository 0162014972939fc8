//! The file in which a process tells the next one what conntrack cannot: whom each alias represents, and the flows whose
//! entries a stop deletes.

use arctic_core::{
    model::{PeerId, UnixTime},
    wire::ip::{ICMP, ICMP_V6},
};
use arctic_linux::conntrack::{Entry, Tuple};
use arctic_transport::iptun::{
    aliases::{Owner, number_of},
    flows::FlowKey,
    gate::tables::Inherited,
    packet::has_ports,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

pub(super) const FILE_NAME: &str = "tunnel.json";
/// The most flows that are saved, which keeps the file small for a router's flash. After a reload, conntrack supplies the rest.
const FLOWS_MAX: usize = 4096;
/// Saved flows are ignored if the file is older than this, because conntrack would have forgotten them too.
const FLOWS_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Saved {
    saved_at_ms: u64,
    aliases: Vec<(u16, Owner)>,
    /// The IDs of the conntrack entries that the aliases had.
    entries: BTreeSet<u32>,
    flows: Vec<SavedFlow>,
}

#[derive(Serialize, Deserialize)]
struct SavedFlow {
    protocol: u8,
    client: SocketAddr,
    server: SocketAddr,
    /// The client's peer, or `None` for a local client.
    from: Option<PeerId>,
}

impl SavedFlow {
    fn new(flow: &Inherited) -> Option<Self> {
        let (FlowKey { client, server, protocol, numbers }, from) = match *flow {
            Inherited::Local(key) => (key, None),
            Inherited::Remote(key, peer) => (key, Some(peer?)),
        };
        Some(Self { protocol, client: (client, numbers?.0).into(), server: (server, numbers?.1).into(), from })
    }

    fn key(&self) -> FlowKey {
        let Self { protocol, client, server, .. } = *self;
        FlowKey { client: client.ip(), server: server.ip(), protocol, numbers: Some((client.port(), server.port())) }
    }
}

impl Saved {
    pub(crate) fn new(aliases: Vec<(u16, Owner)>, flows: &[Inherited], entries: &[Entry], now: UnixTime) -> Self {
        let entries = entries.iter().filter(|entry| alias_of(entry).is_some()).map(|entry| entry.id).collect();
        let flows = flows.iter().filter_map(SavedFlow::new).take(FLOWS_MAX).collect();
        Self { saved_at_ms: now.as_ms(), aliases, entries, flows }
    }

    /// Reads the file and removes it, because it is out of date as soon as this process assigns an alias.
    pub(crate) fn take(file: &Path) -> io::Result<Self> {
        let text = match fs::read(file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read?,
        };
        fs::remove_file(file)?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Writes the file without a rename or a sync. A truncated file does not parse, and a power loss ends all flows anyway.
    pub(crate) fn write(&self, file: &Path) -> io::Result<()> {
        fs::write(file, serde_json::to_vec(self)?)
    }

    /// Returns the saved aliases, except those with a conntrack entry that the file does not list. Such an entry means that an
    /// agent has run in between without saving the file, and may have given the alias to another client.
    pub(crate) fn aliases(&self, entries: &[Entry]) -> Vec<(u16, Owner)> {
        let unknown = entries.iter().filter(|entry| !self.entries.contains(&entry.id));
        let reused: BTreeSet<_> = unknown.filter_map(alias_of).collect();
        self.aliases.iter().filter(|(number, _)| !reused.contains(number)).copied().collect()
    }

    /// Returns the saved flows and those of the `entries`. The file decides who began a flow, because after a restart
    /// conntrack may have seen the server first.
    pub(crate) fn flows(&self, entries: &[Entry], now: UnixTime) -> Vec<Inherited> {
        let age = Duration::from_millis(now.as_ms().abs_diff(self.saved_at_ms));
        let (mut flows, mut known) = (vec![], BTreeSet::new());
        for flow in self.flows.iter().filter(|_| age < FLOWS_LIFETIME) {
            let key = flow.key();
            flows.push(if flow.from.is_some() { Inherited::Remote(key, flow.from) } else { Inherited::Local(key) });
            known.extend([key, reversed(key)]);
        }
        // Skip ICMP: a ping need not be restored, because each reply follows a new request.
        for entry in entries.iter().filter(|entry| ![ICMP, ICMP_V6].contains(&entry.protocol)) {
            // The gate sees the packets of a remote client before NAT, and those of a local client after it. The routes
            // tell which of the two an entry describes. A flow that is passed on to another peer is both.
            let (remote, local) = (key_of(entry, entry.original), reversed(key_of(entry, entry.reply)));
            let has_alias = alias_of(entry).is_some();
            let is_unknown = !known.contains(&remote) && !known.contains(&local);
            flows.extend((has_alias || is_unknown).then_some(Inherited::Remote(remote, None)));
            flows.extend((entry.is_carried && is_unknown).then_some(Inherited::Local(local)));
        }
        flows
    }
}

/// Returns the number of the alias to which an entry leads packets. The alias is the destination if a conntrack helper,
/// such as the one for SIP, has expected the flow.
pub(super) fn alias_of(entry: &Entry) -> Option<u16> {
    number_of(entry.original.source.ip()).or(number_of(entry.reply.source.ip()))
}

/// Returns the server and the protocol of an entry if NAT cannot tell two clients of that server apart, as with ESP.
pub(super) fn exclusive_use(entry: &Entry) -> Option<(IpAddr, u8)> {
    let is_shared = has_ports(entry.protocol) || [ICMP, ICMP_V6].contains(&entry.protocol);
    number_of(entry.original.source.ip()).filter(|_| !is_shared).map(|_| (entry.original.dest.ip(), entry.protocol))
}

fn key_of(entry: &Entry, Tuple { source, dest }: Tuple) -> FlowKey {
    // Conntrack reports the keys of GRE as ports, but the gate does not read them.
    let numbers = Some(if has_ports(entry.protocol) { (source.port(), dest.port()) } else { (0, 0) });
    FlowKey { client: source.ip(), server: dest.ip(), protocol: entry.protocol, numbers }
}

fn reversed(key: FlowKey) -> FlowKey {
    FlowKey { client: key.server, server: key.client, numbers: key.numbers.map(|(from, to)| (to, from)), ..key }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{model::Rng, wire::ip::UDP};

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn entry(id: u32, source: &str, dest: &str) -> Entry {
        let (source, dest) = (source.parse().unwrap(), dest.parse().unwrap());
        let (original, reply) = (Tuple { source, dest }, Tuple { source: dest, dest: source });
        Entry { id, protocol: UDP, original, reply, is_carried: true }
    }

    fn aliases() -> Vec<(u16, Owner)> {
        vec![(1, Owner { peer: PeerId::mint(NOW, &mut Rng::from_seed([1; 32])), client: [10, 1, 0, 2].into() })]
    }

    #[test]
    fn an_alias_that_another_process_has_used_is_not_restored() {
        let own = entry(7, "251.97.0.1:5060", "10.9.0.2:5060");
        let saved = Saved::new(aliases(), &[], &[own], NOW);
        assert_eq!(saved.aliases(&[own, entry(8, "251.97.0.2:5060", "10.9.0.2:5060")]), aliases());
        assert_eq!(saved.aliases(&[own, entry(8, "251.97.128.1:123", "10.9.0.2:123")]), []);
    }

    #[test]
    fn a_recent_file_decides_who_began_a_flow() {
        let by_server = entry(7, "10.9.0.2:6000", "10.1.0.2:5000");
        let kept = Inherited::Remote(key_of(&by_server, by_server.reply), Some(aliases()[0].1.peer));
        let saved = Saved::new(vec![], &[kept], &[], NOW);
        assert_eq!(saved.flows(&[by_server], NOW), [kept]);
        assert!(!saved.flows(&[by_server], NOW.plus(FLOWS_LIFETIME)).contains(&kept));
    }

    #[test]
    fn the_file_is_read_only_once_even_if_it_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE_NAME);
        Saved::new(aliases(), &[], &[], NOW).write(&file).unwrap();
        assert_eq!(Saved::take(&file).unwrap().aliases(&[]), aliases());
        assert_eq!(Saved::take(&file).unwrap().aliases(&[]), []);
        fs::write(&file, "{\"aliases\":").unwrap();
        assert!(Saved::take(&file).is_err() && !file.exists());
    }
}
