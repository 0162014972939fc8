//! The clients that meet a trouble in one network.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::comparison::client::{Kind, Persistence};
use crate::comparison::flow::{Flow, Outcome, Probe};
use crate::comparison::network::Network;
use crate::comparison::pair::{alongside, in_parallel};
use crate::comparison::plan::{Address, LAPTOP};
use crate::comparison::probes::probes;
use crate::deadline::{ATTEMPT, DEADLINE, SHORT, poll};

const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// A site's resolver is this busy.
const QUERY_INTERVAL: Duration = Duration::from_millis(60);
/// So many requests outlast the two seconds within which a ban takes effect, however slow the machine is.
const REQUESTS_AFTER_CHANGE: usize = 10;

pub(crate) const BUSY_CONNECTION: &str = "a busy connection";

/// Describes each client that has failed, with the outcome of its first failed request.
pub(crate) type Failures = BTreeMap<String, Outcome>;

/// What a trouble may do to the queries, each of which is a new UDP flow.
#[derive(Clone, Copy)]
pub(crate) enum Queries {
    LoseNothing,
    MayRetransmit,
    MayFail,
}

pub(crate) struct Traffic<'a> {
    network: &'a Network,
    busy: Vec<Flow<'a>>,
    idle: Vec<Flow<'a>>,
    udp: Vec<Flow<'a>>,
    failures: Failures,
}

impl<'a> Traffic<'a> {
    pub(crate) fn open(network: &'a Network, clients: &[Address], to: Address, port: u16) -> Result<Traffic<'a>> {
        let open = |kind, clients| {
            in_parallel(probes(&[kind], clients, to, port), |probe| {
                let mut flow = Flow::new(network, probe)?;
                let outcome = flow.ask()?;
                ensure!(outcome.is_answered_by("servers"), "{probe}: {outcome:?} before the trouble");
                Ok(flow)
            })
        };

        Ok(Traffic {
            network,
            busy: open(Kind::Tcp, clients)?,
            idle: open(Kind::Tcp, clients)?,
            udp: open(Kind::Udp, &[LAPTOP])?,
            failures: Failures::new(),
        })
    }

    /// Sends requests and queries during a change and for a while after it. The idle connections then send one request.
    pub(crate) fn run_during(&mut self, queries: Queries, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let Traffic { network, busy, idle, udp, failures } = self;
        let ask_queries = |done: &AtomicBool| in_parallel(&*udp, |flow| query(network, flow.probe, queries, done));
        let ask_busy = |changed: &AtomicBool| in_parallel(busy, |flow| keep_busy(flow, changed));
        let (of_queries, (of_busy, ())) = alongside(ask_queries, || alongside(ask_busy, change))?;

        let of_idle = in_parallel(idle, |flow| request("an idle connection", flow))?;
        failures.extend([of_queries, of_busy, of_idle].into_iter().flatten().flatten());
        Ok(())
    }

    /// Waits until new flows work again after the trouble, and then asks on the open UDP flows.
    pub(crate) fn finish(mut self) -> Result<Failures> {
        in_parallel(self.busy.iter().chain(&self.udp).map(|flow| flow.probe), |probe| {
            poll(DEADLINE, || {
                let outcome = Flow::new(self.network, probe)?.ask_within(ATTEMPT)?;
                ensure!(outcome.is_answered_by("servers"), "{probe}: {outcome:?} after the trouble");
                Ok(())
            })
        })?;

        let of_udp = in_parallel(&mut self.udp, |flow| request("an open flow", flow))?;
        self.failures.extend(of_udp.into_iter().flatten());
        Ok(self.failures)
    }
}

fn keep_busy(flow: &mut Flow, changed: &AtomicBool) -> Result<Failures> {
    let mut remaining = REQUESTS_AFTER_CHANGE;
    loop {
        remaining -= usize::from(changed.load(Ordering::Relaxed));
        let failures = request(BUSY_CONNECTION, flow)?;
        if remaining == 0 || !failures.is_empty() {
            return Ok(failures);
        }
        thread::sleep(REQUEST_INTERVAL);
    }
}

fn query(network: &Network, probe: Probe, queries: Queries, done: &AtomicBool) -> Result<Failures> {
    let mut failures = Failures::new();
    while failures.is_empty() && !done.load(Ordering::Relaxed) {
        let mut flow = Flow::new(network, probe)?;
        match queries {
            Queries::LoseNothing => failures = judge("a query", probe, flow.ask_with(Persistence::Once, DEADLINE)?),
            Queries::MayRetransmit => failures = request("a query", &mut flow)?,
            Queries::MayFail => drop(flow.ask_within(SHORT)?),
        }
        thread::sleep(QUERY_INTERVAL);
    }
    Ok(failures)
}

fn request(what: &str, flow: &mut Flow) -> Result<Failures> {
    Ok(judge(what, flow.probe, flow.ask_with(Persistence::DespiteDrops, DEADLINE)?))
}

fn judge(what: &str, probe: Probe, outcome: Outcome) -> Failures {
    if outcome.is_answered_by("servers") { Failures::new() } else { [(format!("{what}: {probe}"), outcome)].into() }
}
