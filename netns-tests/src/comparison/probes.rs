//! The probes and their order. A probe states no expected outcome, because plain routing supplies it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{slice, thread};

use anyhow::{Context, Result, bail, ensure};

use super::client::Kind::{self, Ping, Tcp, Udp, UnfragmentedUdp};
use super::diagnosis::{agree_with_test, explain_failures};
use super::drops::{DROP, reverse_path_drops};
use super::flow::{Flow, Outcome, Probe};
use super::generator::RATE_LIMIT_BURST;
use super::known::Situation::{FirstAttempt, Ordinary, ReplyBlocked};
use super::pair::{NETWORK_NAMES, Pair, Twins, alongside, in_parallel};
use super::plan::*;
use super::tftp;
use crate::agent::Agent;
use crate::deadline::{DEADLINE, SHORT, poll};

type Step = fn(&mut Pair) -> Result<()>;

/// These steps run at the start, and again after each change of a host.
const REPEATED: &[Step] = &[access, special_rules, large_payloads, unreachable_servers, dscp, reply_from_another_port];
/// These steps run once, because they are costly or use up a limit.
const ONCE: &[Step] = &[diagnosis, burst, limits, misplaced_source, later_block_rules, later_rule_at_far_end];

const CLIENTS: [Address; 5] = [LAPTOP, CAMERA, GUEST, STRANGER, GATEWAY_WAN];
pub(crate) const LARGE_STREAM_BYTES: usize = 100_000;
/// This exceeds every MTU, so the client fragments it whether or not it has learned the path's MTU.
const LARGE_DATAGRAM_BYTES: usize = 10_000;
/// So many requests take a connection past its first segments, which the forward chains always see.
const REQUESTS_BEFORE_BLOCK: usize = 12;
/// The pause between the probes of one client during a reload.
pub(crate) const RELOAD_PROBE_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn run(pair: &mut Pair, agents: &mut [Agent; 2]) -> Result<()> {
    wait_for_tunnel(pair)?;
    let mut phones = phones(pair)?;
    let mut open = pair.flows(&probes(&[Tcp, Udp], &[LAPTOP, GATEWAY_WAN], SERVER, port::OPEN))?;
    let mut round = |pair: &mut Pair| {
        call_phones(pair, &mut phones)?;
        pair.ask("an open flow", Ordinary, &mut open)?;
        REPEATED.iter().try_for_each(|step| step(pair))
    };
    round(pair)?;
    ONCE.iter().try_for_each(|step| step(pair))?;

    if pair.settings.far_end_reloads_first {
        agents.reverse();
    }
    let mut draining = vec![];
    for agent in agents {
        pair.phase = format!("during the reload of {}", agent.host());
        draining.push(reload(pair, agent)?);
        pair.phase = format!("after the reload of {}", agent.host());
        wait_for_tunnel(pair)?;
        round(pair)?;
    }

    pair.phase = "after the change of rp_filter".into();
    pair.networks.iter().try_for_each(|network| network.set_rp_filter(pair.settings.later_rp_filter))?;
    wait_for_tunnel(pair)?;
    round(pair)?;

    pair.phase = "at the end".into();
    for [mut plain, mut arctic] in std::mem::take(&mut pair.dropped) {
        let outcomes = [plain.outcome_of_retransmits()?, arctic.outcome_of_retransmits()?];
        pair.record("the retransmits of a dropped SYN", Ordinary, plain.probe, &outcomes);
    }
    Ok(())
}

/// Returns a probe of each kind from each client, for both address families.
pub(crate) fn probes(kinds: &[Kind], clients: &[Address], to: Address, port: u16) -> Vec<Probe> {
    let mut all = vec![];
    for &kind in kinds {
        for &from in clients {
            all.extend(FAMILIES.map(|family| Probe { kind, family, from, to, port, padding_bytes: 0 }));
        }
    }
    all
}

pub(crate) fn padded(padding_bytes: usize, probes: Vec<Probe>) -> Vec<Probe> {
    probes.into_iter().map(|probe| Probe { padding_bytes, ..probe }).collect()
}

pub(crate) fn wait_for_tunnel(pair: &Pair) -> Result<()> {
    wait_until_answered_by(pair, "servers")
}

/// Waits until the laptop reaches this host at the server's address.
pub(crate) fn wait_until_answered_by(pair: &Pair, host: &str) -> Result<()> {
    for (network, name) in pair.networks.into_iter().zip(NETWORK_NAMES) {
        for probe in probes(&[Udp], &[LAPTOP], SERVER, port::OPEN) {
            poll(DEADLINE, || match Flow::new(network, probe)?.ask_within(SHORT)? {
                Outcome::Answered { by, .. } if by == host => Ok(()),
                outcome => bail!("{probe}: {outcome:?} {name}"),
            })?;
        }
    }
    Ok(())
}

fn access(pair: &mut Pair) -> Result<()> {
    pair.compare("access", &access_probes())
}

pub(crate) fn access_probes() -> Vec<Probe> {
    let all = [
        probes(&[Tcp, Udp, Ping], &CLIENTS, SERVER, port::FILTERED[0]),
        probes(&[Tcp, Udp, Ping], &CLIENTS, PRINTER, port::FILTERED[1]),
        probes(&[Tcp, Udp, Ping], &[LAPTOP, CAMERA], FAR_LAN, port::OPEN),
        probes(&[Tcp, Udp], &[LAPTOP, CAMERA, GUEST], PUBLIC_SERVER, port::OPEN),
        probes(&[Tcp, Udp], &[LAPTOP, GUEST, STRANGER], GATEWAY_WAN, port::LOCAL),
    ];
    all.concat()
}

fn special_rules(pair: &mut Pair) -> Result<()> {
    let laptop = |to, port| probes(&[Tcp, Udp], &[LAPTOP], to, port);
    // With br_netfilter, a rule's TCP reset for a translated connection does not reach its client even by plain routing.
    let is_bridged = pair.settings.bridges && pair.settings.br_netfilter;
    let clients: &[Address] = if is_bridged { &[LAPTOP, STRANGER] } else { &[LAPTOP, STRANGER, CAMERA] };
    pair.compare("a port forward", &probes(&[Tcp, Udp], clients, GATEWAY_WAN, port::FORWARDED))?;
    let forwarded = laptop(PUBLIC_SERVER, port::FORWARDED);
    if pair.settings.routes_everything && !pair.settings.forwards_port {
        // This is then a closed port behind the tunnel.
        pair.ask("a first attempt", FirstAttempt, &mut pair.flows(&forwarded)?)?;
    }
    pair.compare("DNAT into the route", &forwarded)?;
    pair.compare("DNAT out of the route", &laptop(SERVER, port::LOCAL))?;
    pair.compare("the host's routes", &laptop(REROUTED, port::OPEN))?;
    pair.compare("a rule for a mark", &laptop(SERVER, port::BLOCKED_BY_MARK))?;
    pair.compare("a rule at the far end", &laptop(SERVER, port::BLOCKED_AT_FAR_END))?;
    let two_clients = probes(&[Tcp, Udp], &[LAPTOP, PHONES[0]], SERVER, port::FILTERED_AT_FAR_END);
    pair.compare("a rule for one client at the far end", &two_clients)?;
    pair.compare("an input rule at the far end", &laptop(FAR_LAN, port::BLOCKED_AT_FAR_END))?;
    pair.compare("a port forward at the far end", &laptop(FAR_LAN, port::FORWARDED_AT_FAR_END))?;
    pair.compare("an output rule", &probes(&[Tcp], &[LAPTOP, GATEWAY_WAN], SERVER, port::BLOCKED_IN_OUTPUT))
}

fn large_payloads(pair: &mut Pair) -> Result<()> {
    pair.compare("a large payload", &large_probes())
}

pub(crate) fn large_probes() -> Vec<Probe> {
    let of = |kind, bytes| padded(bytes, probes(&[kind], &[LAPTOP, CAMERA, GATEWAY_WAN], SERVER, port::OPEN));
    // The first unfragmented datagram fits every link, and the second needs two of the tunnel's datagrams.
    let all = [
        of(Tcp, LARGE_STREAM_BYTES),
        of(Udp, LARGE_DATAGRAM_BYTES),
        of(UnfragmentedUdp, 1150),
        of(UnfragmentedUdp, 1400),
    ];
    all.concat()
}

fn unreachable_servers(pair: &mut Pair) -> Result<()> {
    let clients = [LAPTOP, GATEWAY_WAN];
    let closed = probes(&[Tcp, Udp], &clients, SERVER, port::CLOSED);
    let all = [closed, probes(&[Tcp, Udp, Ping], &clients, DEAD_HOST, port::OPEN)].concat();
    pair.ask("a first attempt", FirstAttempt, &mut pair.flows(&all)?)?;
    pair.compare("a second attempt", &all)
}

fn dscp(pair: &mut Pair) -> Result<()> {
    pair.compare("a DSCP", &probes(&[Tcp, Udp], &[LAPTOP], SERVER, port::WITH_DSCP))
}

fn reply_from_another_port(pair: &mut Pair) -> Result<()> {
    for probe in probes(&[Udp], &[LAPTOP], SERVER, port::TFTP) {
        let [plain, arctic] = pair.networks.map(|network| tftp::transfer(network, probe));
        pair.record("TFTP", Ordinary, probe, &[plain.context("by plain routing")?, arctic.context("with Arctic")?]);
    }
    Ok(())
}

/// This step must come before any rule changes, which makes `doctor` forget the drops that it has counted.
fn diagnosis(pair: &mut Pair) -> Result<()> {
    for port in [port::BLOCKED_AT_PROXY, port::BLOCKED_IN_FAR_OUTPUT] {
        pair.compare("a rule for a gateway's own traffic", &probes(&[Tcp, Udp], &[LAPTOP], SERVER, port))?;
    }
    explain_failures(pair)?;
    let at_gateway = probes(&[Tcp, Udp], &CLIENTS, PRINTER, port::FILTERED[1]);
    let at_far_end = probes(&[Tcp, Udp], &[LAPTOP], SERVER, port::FILTERED_AT_FAR_END);
    agree_with_test(pair, &[at_gateway, at_far_end].concat())
}

/// Opens more connections at once than OpenWrt's SYN limit admits.
fn burst(pair: &mut Pair) -> Result<()> {
    pair.compare("a burst", &probes(&[Tcp], &[LAPTOP; 50], SERVER, port::OPEN))
}

fn limits(pair: &mut Pair) -> Result<()> {
    for probe in probes(&[Tcp, Udp], &[LAPTOP], SERVER, port::RATE_LIMITED).repeat(RATE_LIMIT_BURST) {
        pair.compare("a rate limit", &[probe])?;
    }
    pair.compare("a quota", &padded(LARGE_STREAM_BYTES, probes(&[Tcp], &[LAPTOP], SERVER, port::WITH_QUOTA)))
}

/// Sends a datagram that a strict reverse-path filter drops. No reply can return, so the server says if it arrived.
fn misplaced_source(pair: &mut Pair) -> Result<()> {
    let probe =
        Probe { kind: Udp, family: Family::V4, from: MISPLACED, to: PUBLIC_SERVER, port: port::OPEN, padding_bytes: 0 };
    let [plain, arctic] = pair.networks.map(|network| {
        let (before, mut flow) = (reverse_path_drops(&network.gateway)?, Flow::new(network, probe)?);
        poll(DEADLINE, || {
            flow.ask_within(Duration::ZERO)?;
            if let Some(source) = network.public_server.source_of(&flow.name()) {
                return Ok(Outcome::Answered { by: "provider".into(), source: source.ip() });
            }
            ensure!(reverse_path_drops(&network.gateway)? > before, "{probe} was lost");
            Ok(Outcome::Dropped)
        })
    });
    pair.record("the reverse-path filter", Ordinary, probe, &[plain?, arctic?]);
    Ok(())
}

/// Blocks flows that are open, with and without deleting their conntrack entries.
fn later_block_rules(pair: &mut Pair) -> Result<()> {
    let mut flows = open_and_block(pair, &[Tcp, Udp], &["prerouting th sport"])?;
    pair.ask("a later block rule in prerouting", Ordinary, &mut flows)?;

    // Once conntrack has forgotten a masqueraded flow, the server's packets are addressed to the gateway itself.
    let forward = ["forward th sport", "forward th dport", "input fib daddr type local th dport"];
    let mut flows = open_and_block(pair, &[Tcp, Udp], &forward)?;
    ask_until_stopped(&mut flows)?;
    pair.ask("a later block rule", Ordinary, &mut flows)?;

    for (what, server_sends_first) in [("a deleted flow", false), ("a deleted flow whose server sends first", true)] {
        let mut flows = open_and_block(pair, &[Tcp], &forward)?;
        for flow in flows.as_flattened_mut().iter_mut().filter(|flow| flow.is_connected()) {
            let (network, port) = (flow.network, flow.source_port);
            network.gateway.sh(&format!("conntrack -D -s {} -p tcp --sport {port}", LAPTOP.ip(flow.probe.family)))?;
            if server_sends_first {
                network.server.push(&flow.name(), "news\n")?;
                poll(DEADLINE, || {
                    ensure!(network.has_dropped(port)? || flow.has_received("news\n")?, "{what}: its data was lost");
                    Ok(())
                })?;
            }
        }
        pair.ask(what, if server_sends_first { ReplyBlocked } else { Ordinary }, &mut flows)?;
    }
    Ok(())
}

fn later_rule_at_far_end(pair: &mut Pair) -> Result<()> {
    let mut flows = pair.flows(&probes(&[Tcp, Udp], &[LAPTOP], SERVER, port::OPEN))?;
    pair.ask("before a block rule at the far end", Ordinary, &mut flows)?;
    for flow in flows.as_flattened() {
        let rule = format!("meta l4proto {{ tcp, udp }} th sport {} {DROP}", flow.source_port);
        flow.network.far.sh(&format!("nft 'insert rule inet host forward {rule}'"))?;
    }
    ask_until_stopped(&mut flows)?;
    pair.ask("a later block rule at the far end", Ordinary, &mut flows).map(drop)
}

/// Waits until a new rule has stopped the TCP connections through Arctic, which get responses until their verdicts expire.
fn ask_until_stopped(flows: &mut [Twins]) -> Result<()> {
    for [_, arctic] in flows.iter_mut().filter(|[_, arctic]| arctic.is_connected() && arctic.probe.kind == Tcp) {
        poll(DEADLINE, || match arctic.ask()? {
            Outcome::Answered { .. } => bail!("{}: a later rule does not stop it", arctic.probe),
            _ => Ok(()),
        })?;
    }
    Ok(())
}

/// Opens flows, and then drops their packets. Each of `places` is a chain and the field that has the client's port.
fn open_and_block<'a>(pair: &mut Pair<'a>, kinds: &[Kind], places: &[&str]) -> Result<Vec<Twins<'a>>> {
    let mut flows = pair.flows(&probes(kinds, &[LAPTOP], SERVER, port::OPEN))?;
    for _ in 0..REQUESTS_BEFORE_BLOCK {
        pair.ask("before a block rule", Ordinary, &mut flows)?;
    }
    for (side, network) in pair.networks.into_iter().enumerate() {
        let ports: Vec<_> = flows.iter().map(|twins| twins[side].source_port.to_string()).collect();
        let ports = ports.join(", ");
        let rule = |place| format!("insert rule inet host {place} {{ {ports} }} meta l4proto {{ tcp, udp }} {DROP}");
        let rules: Vec<_> = places.iter().map(rule).collect();
        network.gateway.sh(&format!("nft '{}'", rules.join("; ")))?;
    }
    Ok(flows)
}

/// Returns flows that differ only in the client's address.
fn phones<'a>(pair: &Pair<'a>) -> Result<Vec<Twins<'a>>> {
    let twins = |probe| {
        let [plain, arctic] = pair.networks.map(|network| Flow::from_port(network, probe, port::SIP));
        Ok([plain?, arctic?])
    };
    probes(&[Udp], &PHONES, SERVER, port::OPEN).into_iter().map(twins).collect()
}

/// Lets the phones register in another order than last time. The server then calls each at its first address.
fn call_phones(pair: &mut Pair, phones: &mut [Twins]) -> Result<()> {
    phones.rotate_left(FAMILIES.len());
    for phone in phones.iter_mut() {
        pair.ask("a phone's registration", Ordinary, slice::from_mut(phone))?;
    }
    for called in 0..phones.len() {
        let name = phones[called][0].name();
        let call = format!("a call for {name} {}\n", pair.phase);
        let [plain, arctic] = [0, 1].map(|side| {
            poll(DEADLINE, || {
                pair.networks[side].server.push(&name, &call)?;
                for phone in phones.iter_mut().map(|twins| &mut twins[side]) {
                    if phone.has_received(&call)? {
                        return Ok(Outcome::ReceivedBy(phone.probe.from.ip(phone.probe.family)));
                    }
                }
                bail!("no phone has received the call for {name}")
            })
        });
        let outcomes = [plain.context("by plain routing")?, arctic.context("with Arctic")?];
        pair.record("the server's call", Ordinary, phones[called][0].probe, &outcomes);
    }
    Ok(())
}

/// Reloads an agent while clients keep opening flows, and returns the old process.
fn reload(pair: &mut Pair, agent: &mut Agent) -> Result<Agent> {
    let [plain, arctic] = pair.networks;
    let repeat = |probe: Probe, done: &AtomicBool| {
        let (expected, mut all) = (probe.run(plain)?, vec![]);
        while !done.load(Ordering::Relaxed) {
            all.push((probe, [expected.clone(), probe.run(arctic)?]));
            thread::sleep(RELOAD_PROBE_INTERVAL);
        }
        Ok(all)
    };

    let clients = probes(&[Tcp, Udp], &[LAPTOP, CAMERA], SERVER, port::OPEN);
    let (outcomes, old) = alongside(|done| in_parallel(clients, |probe| repeat(probe, done)), || agent.reload())?;
    for (probe, outcomes) in outcomes.concat() {
        pair.record("a new flow", Ordinary, probe, &outcomes);
    }
    Ok(old)
}
