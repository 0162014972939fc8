//! Checks that what survives an ordinary `trouble` at a `gateway` by plain routing also survives it through Arctic.

mod full_table;
mod gateway;
mod traffic;
mod trouble;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};

use super::flow::Outcome;
use super::generator::Configuration;
use super::network::Network;
use super::pair::{NETWORK_NAMES, Pair, alongside, in_parallel};
use super::plan::{GATEWAY_WAN, LAPTOP, PRINTER, port};
use super::probes::wait_for_tunnel;
use full_table::Filler;
use gateway::Gateway;
use traffic::{BUSY_CONNECTION, Failures, Queries, Traffic};
pub use trouble::{Event, Side, Trouble};

const QUIET_TIME: Duration = Duration::from_secs(62);
/// How often a full table gets new entries in place of those that have expired.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);

/// What a trouble has done in one network.
struct Damage {
    failures: Failures,
    /// The new connections that a rule has counted, if the trouble has such a rule.
    counted: u64,
}

pub(crate) fn run(pair: &mut Pair, configuration: &Configuration, troubles: &[Trouble]) -> Result<()> {
    wait_for_tunnel(pair)?;
    for &trouble in troubles {
        pair.phase = format!("with {trouble}");
        let networks = pair.networks.into_iter().zip(NETWORK_NAMES);
        let mut damage =
            in_parallel(networks, |(network, name)| suffer(trouble, network, configuration).context(name))?;

        // docs/guide/limits.md lists this under "A firewall that flushes the ruleset". It needs a segment within milliseconds.
        if (trouble.event, trouble.side) == (Event::ReloadWithFlush, Side::Source) && !pair.settings.fails_closed {
            let failures = &mut damage[1].failures;
            failures
                .retain(|client, outcome| !client.starts_with(BUSY_CONNECTION) || *outcome != Outcome::OpenedThenReset);
        }

        // docs/guide/limits.md lists this under "TCP as packets". It needs a response that is lost in the outage.
        if (trouble.event, trouble.side) == (Event::LanRestart, Side::Target) && pair.settings.tcp_as_packets {
            let failures = &mut damage[1].failures;
            let is_listed = |outcome: &Outcome| matches!(outcome, Outcome::Lost | Outcome::OpenedThenReset);
            failures.retain(|client, outcome| !client.starts_with(BUSY_CONNECTION) || !is_listed(outcome));
        }

        let differences = differences(&damage[0], &damage[1]);
        pair.findings.unlisted.extend(differences.iter().map(|difference| format!("with {trouble}, {difference}")));
        pair.findings.troubles.push(trouble);
    }
    Ok(())
}

fn differences(plain: &Damage, arctic: &Damage) -> Vec<String> {
    let mut found = vec![];
    for (client, outcome) in arctic.failures.iter().filter(|(client, _)| !plain.failures.contains_key(*client)) {
        found.push(format!("{client}: it survives by plain routing, but is {outcome:?} with Arctic"));
    }

    if arctic.counted != plain.counted {
        found.push(format!(
            "{} connections are new by plain routing, but {} with Arctic",
            plain.counted, arctic.counted
        ));
    }
    found
}

fn suffer(trouble: Trouble, network: &Network, configuration: &Configuration) -> Result<Damage> {
    let Trouble { event, side } = trouble;
    let gateway = Gateway::at(side, network, configuration);

    // The source also sees the SYNs that a client retransmits on a slow machine, so it counts only after the handshakes.
    if event.counts() && side == Side::Target {
        gateway.on_new_connections("counter")?;
    }
    let mut traffic = if event.publishes_port() {
        gateway.publish_port()?;
        Traffic::open(network, &[LAPTOP], gateway.lan_address, port::PUBLISHED)?
    } else if event == Event::ReloadWithFlush && side == Side::Source {
        // The gateway's own connections survive this only on a long path (dataplane.md §7).
        Traffic::open(network, &[LAPTOP], PRINTER, port::OPEN)?
    } else {
        Traffic::open(network, &[LAPTOP, GATEWAY_WAN], PRINTER, port::OPEN)?
    };
    if event.counts() && side == Side::Source {
        gateway.on_new_connections("counter")?;
    }

    cause(trouble, &gateway, &mut traffic)?;
    let counted = if event.counts() { gateway.counted_connections()? } else { 0 };
    let failures = traffic.finish()?;

    if event.counts() || event.publishes_port() {
        gateway.remove_added_rules()?;
    }
    Ok(Damage { failures, counted })
}

fn cause(trouble: Trouble, gateway: &Gateway, traffic: &mut Traffic) -> Result<()> {
    match trouble.event {
        Event::LanRestart => traffic.run_during(Queries::MayFail, || gateway.restart("lan")),
        Event::UplinkRestart => traffic.run_during(Queries::MayFail, || gateway.restart("wan")),
        Event::FullConntrackTable => run_with_full_table(gateway, traffic),
        Event::Reload => {
            traffic.run_during(Queries::MayRetransmit, || gateway.reload_firewall("delete table inet host"))
        }
        Event::ReloadWithFlush => {
            // Until the source has restored its rules, new flows take plain routing or are refused. The witness judges that.
            let queries = if trouble.side == Side::Source { Queries::MayFail } else { Queries::MayRetransmit };
            traffic.run_during(queries, || gateway.reload_firewall("flush ruleset"))
        }
        Event::PublishedPortCloses => {
            traffic.run_during(Queries::MayRetransmit, || gateway.on_new_connections("reject"))?;
            gateway.admit_new_connections()
        }
        Event::Counting | Event::CountingAtPublishedPort => traffic.run_during(Queries::MayRetransmit, || Ok(())),
        Event::QuietMinute => traffic.run_during(Queries::LoseNothing, || {
            thread::sleep(QUIET_TIME);
            Ok(())
        }),
    }
}

fn run_with_full_table(gateway: &Gateway, traffic: &mut Traffic) -> Result<()> {
    let mut filler = Filler::open(gateway.host)?;
    filler.fill()?;

    let keep_full = |done: &AtomicBool| {
        while !done.load(Ordering::Relaxed) {
            filler.fill()?;
            thread::sleep(REFILL_INTERVAL);
        }
        Ok(())
    };
    alongside(keep_full, || traffic.run_during(Queries::MayFail, || Ok(())))?;

    filler.delete_entries()
}
