//! The probes. A probe states no expected outcome, because plain routing supplies it.

use anyhow::{Context, Result, ensure};

use super::flow::{Probe, REQUEST_BYTES, Sender};
use super::generator::{Server, Settings};
use super::network::Site;
use super::pair::{Pair, Twins};
use super::plan::*;
use crate::comparison::client::Kind::{self, Ping, Raw, Tcp, Udp, UnfragmentedUdp};
use crate::comparison::client::{Persistence, RAW_PROTOCOLS};
use crate::comparison::drops::{DROP, syn_retransmits};
use crate::comparison::pair::in_parallel;
use crate::comparison::plan::FAMILIES;
use crate::deadline::SHORT;

/// Returns the probes of one subject from the first server, its guest or the stranger to the second server.
type Step = fn(&Settings, &Server, &Server) -> Vec<Probe>;

const STEPS: [(&str, Step); 9] = [
    ("a filter rule", filter_rules),
    ("a closed port", closed_ports),
    ("`notrack`, `tproxy` or `synproxy`", special_rules),
    ("a port forward", port_forwards),
    ("NAT of a server's own program", own_nat),
    ("a socket option", socket_options),
    ("a protocol without ports", other_protocols),
    ("a large payload", large_payloads),
    ("another address", other_addresses),
];

const LARGE_STREAM_BYTES: usize = 100_000;
/// This exceeds every MTU, so the client fragments it.
const LARGE_DATAGRAM_BYTES: usize = 10_000;

/// Returns a probe of each kind from each sender to each port, for both address families.
pub(crate) fn probes(kinds: &[Kind], senders: &[Sender], to: Address, ports: &[u16]) -> Vec<Probe> {
    let mut all = vec![];
    for &kind in kinds {
        for &from in senders {
            for &port in ports {
                all.extend(FAMILIES.map(|family| Probe { kind, family, from, to, port, padding_bytes: 0 }));
            }
        }
    }
    all
}

pub(crate) fn in_both_directions(settings: &Settings, probes: impl Fn(&Server, &Server) -> Vec<Probe>) -> Vec<Probe> {
    let [london, tokyo] = &settings.servers;
    [probes(london, tokyo), probes(tokyo, london)].concat()
}

/// Returns probes between the servers' own programs.
pub(crate) fn between_servers(settings: &Settings, kinds: &[Kind], ports: &[u16]) -> Vec<Probe> {
    in_both_directions(settings, |from, to| probes(kinds, &[Sender::Server(from.side)], to.public, ports))
}

/// Returns a program of the server, and one of its guest if it has one.
pub(crate) fn programs(server: &Server) -> Vec<Sender> {
    [Sender::Server(server.side)].into_iter().chain(server.guests.map(|_| Sender::Guest(server.side))).collect()
}

/// Runs every probe as a new flow. Returns the connection attempts that have not opened, which may still be retransmitting.
pub(crate) fn compare_all<'a>(pair: &Pair<'a>) -> Result<Vec<Twins<'a>>> {
    let flows = in_parallel(STEPS, |(what, step)| {
        pair.compare(what, &in_both_directions(pair.settings, |from, to| step(pair.settings, from, to)))
    })?;
    compare_accepted(pair);

    let is_unopened = |twins: &Twins| twins.iter().all(|flow| flow.probe.kind == Tcp && !flow.client.is_connected());
    Ok(flows.into_iter().flatten().filter(is_unopened).collect())
}

/// A server must accept the connections of its clients, and no trial of Arctic's.
pub(crate) fn compare_accepted(pair: &Pair) {
    for side in SIDES {
        let [plain, arctic] = pair.networks().map(|network| network.sites[side].services.take_accepted());
        if plain != arctic {
            let name = NAMES[side];
            pair.report(format!("{name} accepts {plain} connections by plain routing, but {arctic} with Arctic"));
        }
    }
}

fn filter_rules(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let by_interface = [port::CLOSED_ON_UPLINK, port::OPEN_ONLY_ON_UPLINK, port::BLOCKED_IN_OUTPUT];
    let all = [
        probes(&[Tcp, Udp], &programs(from), to.public, &[port::OPEN, port::FILTERED[0], port::FILTERED[1]]),
        probes(&[Tcp, Udp], &[Sender::Server(from.side)], to.public, &by_interface),
        probes(&[Tcp], &[Sender::Stranger], to.public, &port::FILTERED),
    ];
    all.concat()
}

fn closed_ports(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let loopback = probes(&[Tcp], &[Sender::Server(from.side)], to.public, &[port::BOUND_TO_LOOPBACK]);
    [probes(&[Tcp, Udp], &programs(from), to.public, &[port::CLOSED]), loopback].concat()
}

fn special_rules(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    // Without conntrack, a guest would not be masqueraded.
    let untracked = probes(&[Tcp, Udp], &[Sender::Server(from.side)], to.public, &[port::UNTRACKED]);
    [untracked, probes(&[Tcp], &programs(from), to.public, &[port::TPROXIED, port::SYNPROXIED])].concat()
}

fn port_forwards(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let of_stranger = probes(&[Tcp, Udp], &[Sender::Stranger], from.public, &[port::RELAYED]);
    [probes(&[Tcp, Udp], &programs(from), to.public, &[port::REDIRECTED, port::PUBLISHED]), of_stranger].concat()
}

fn own_nat(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let program = [Sender::Server(from.side)];
    let mut all =
        probes(&[Tcp, Udp], &program, to.public, &[port::LOCAL_DNAT, port::LOCAL_SNAT, port::LOCAL_PORT_SNAT]);
    if from.has_firewall {
        all.extend(probes(&[Tcp, Udp], &program, VIRTUAL, &[port::LOCAL_DNAT]));
    }
    all
}

fn socket_options(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let program = [Sender::Server(from.side)];
    let mut all = probes(&[Tcp, Udp, Ping], &[Sender::BoundToUplink(from.side)], to.public, &[port::OPEN]);
    all.extend(probes(&[Tcp, Udp], &program, to.public, &[port::BOUND_TO_UPLINK, port::WITH_DSCP]));
    // The signature covers the addresses.
    if !from.is_behind_nat() && !to.is_behind_nat() {
        all.extend(probes(&[Tcp], &program, to.public, &[port::WITH_MD5]));
    }
    all
}

fn other_protocols(_: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let mut all = probes(&[Ping], &programs(from), to.public, &[0]);
    // Conntrack tells flows without ports apart only by their addresses, so each sender has its own protocol.
    for (sender, &number) in programs(from).into_iter().zip(&RAW_PROTOCOLS[2 * from.side..]) {
        all.extend(probes(&[Raw(number)], &[sender], to.public, &[0]));
    }
    all
}

fn large_payloads(settings: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let mut all = probes(&[Tcp, Udp, UnfragmentedUdp, Ping], &programs(from), to.public, &[port::OPEN]);
    for probe in &mut all {
        let ip_and_udp_header_bytes = probe.family.select(28, 48);
        probe.padding_bytes = match probe.kind {
            Tcp => LARGE_STREAM_BYTES,
            UnfragmentedUdp => usize::from(settings.mtu) - ip_and_udp_header_bytes - REQUEST_BYTES,
            _ => LARGE_DATAGRAM_BYTES,
        };
    }
    all
}

fn other_addresses(settings: &Settings, from: &Server, to: &Server) -> Vec<Probe> {
    let mut senders: Vec<_> = from.uplink_addresses().into_iter().map(|own| Sender::BoundTo(from.side, own)).collect();
    let mut all = probes(&[Tcp, Udp], &senders, to.public, &[port::OPEN]);

    senders = vec![Sender::Server(from.side)];
    let routed_guest = to.guests.filter(|guests| !guests.are_masqueraded).map(|_| GUESTS[to.side]);
    let in_vxlan = settings.has_vxlan.then_some(IN_VXLAN[to.side]);
    for address in [to.second_address, routed_guest, in_vxlan].into_iter().flatten() {
        all.extend(probes(&[Tcp, Udp], &senders, address, &[port::OPEN]));
    }
    all
}

/// Each firewall must count one new connection for each of a client's, and one more for each retransmitted SYN.
pub(crate) fn compare_counters(pair: &Pair) -> Result<()> {
    let retransmits = || -> Result<u64> {
        let sites = pair.networks().into_iter().flat_map(|network| &network.sites);
        sites.map(|site| syn_retransmits(&site.server)).sum()
    };
    let before = retransmits()?;
    pair.compare("a counted connection", &between_servers(pair.settings, &[Tcp], &[port::COUNTED]))?;
    let retransmitted = retransmits()? - before;

    for server in pair.settings.servers.iter().filter(|server| server.has_firewall) {
        for chain in ["input", "output"] {
            let [plain, arctic] = pair.networks().map(|network| counter(&network.sites[server.side], chain));
            let (plain, arctic) = (plain?, arctic?);
            if plain.abs_diff(arctic) > retransmitted {
                let place = format!("the {chain} chain of {}", NAMES[server.side]);
                pair.report(format!(
                    "{place} counts {plain} new connections by plain routing, but {arctic} with Arctic"
                ));
            }
        }
    }
    Ok(())
}

fn counter(site: &Site, chain: &str) -> Result<u64> {
    let rules = site.server.sh(&format!("nft list chain inet host {chain}"))?;
    let (_, rest) = rules.split_once("counter packets ").context("the chain has no counter")?;
    Ok(rest.split(' ').next().unwrap_or_default().parse()?)
}

/// A rule that drops a client's packets on the uplink must stop its open connections, as a ban of fail2ban does.
pub(crate) fn ban_open_connections(pair: &Pair) -> Result<()> {
    let mut flows = pair.compare("before a ban", &between_servers(pair.settings, &[Tcp], &[port::OPEN]))?;
    let ports: Vec<_> = flows.iter().map(|[plain, _]| plain.source_port.to_string()).collect();
    for server in &pair.settings.servers {
        let rule = format!("iifname {} tcp sport {{ {} }} {DROP}", server.uplink, ports.join(", "));
        let table = format!("table inet ban {{ chain input {{ type filter hook input priority -1; {rule}; }}; }}");
        for network in pair.networks() {
            network.sites[server.side].server.sh(&format!("nft '{table}'"))?;
        }
    }

    in_parallel(flows.as_flattened_mut(), |flow| {
        pair.expect(|| {
            let outcome = flow.ask(Persistence::DespiteDrops, || SHORT)?;
            ensure!(!outcome.is_answered(), "a ban: {}: the open connection still gets responses", flow.probe);
            Ok(())
        });
        Ok(())
    })?;

    for site in pair.networks().into_iter().flat_map(|network| &network.sites) {
        site.server.sh("nft delete table inet ban")?;
    }
    Ok(())
}

/// Arctic must leave IP forwarding as it was.
pub(crate) fn compare_forwarding(pair: &Pair) -> Result<()> {
    for side in SIDES {
        let read = "cd /proc/sys/net && grep . ipv4/ip_forward ipv6/conf/all/forwarding | xargs";
        let [plain, arctic] = pair.networks().map(|network| network.sites[side].server.sh(read));
        let (plain, arctic) = (plain?, arctic?);
        if plain != arctic {
            let (name, plain, arctic) = (NAMES[side], plain.trim(), arctic.trim());
            pair.report(format!("{name} has {plain} by plain routing, but {arctic} with Arctic"));
        }
    }
    Ok(())
}
