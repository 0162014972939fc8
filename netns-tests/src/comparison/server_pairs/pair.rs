//! Runs probes in both networks, and records where they differ.

use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::flow::{Flow, Outcome, Probe};
use super::generator::Settings;
use super::network::Network;
use super::plan::port;
use crate::comparison::client::Persistence;
use crate::comparison::pair::in_parallel;
use crate::deadline::{DEADLINE, poll};

/// This still outlasts the five seconds in which traffic must fall back to the wire.
const TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Findings {
    pub probes: usize,
    pub differences: Vec<String>,
    /// How long the first flows of an outage have waited for the wire. It is only reported, because it depends on the machine.
    pub fallback: Option<Duration>,
}

/// The flows of one probe: first by plain routing, then with Arctic.
pub(crate) type Twins<'a> = [Flow<'a>; 2];

pub(crate) struct Pair<'a> {
    pub plain: &'a Network,
    pub arctic: &'a Network,
    pub settings: &'a Settings,
    /// Says in a report when a difference occurred.
    pub phase: String,
    findings: &'a Mutex<Findings>,
    next_port: AtomicU16,
}

impl<'a> Pair<'a> {
    pub(crate) fn new(
        [plain, arctic]: [&'a Network; 2],
        settings: &'a Settings,
        findings: &'a Mutex<Findings>,
    ) -> Pair<'a> {
        let next_port = AtomicU16::new(port::SOURCES.start);
        Pair { plain, arctic, settings, phase: "before `up`".into(), findings, next_port }
    }

    pub(crate) fn networks(&self) -> [&'a Network; 2] {
        [self.plain, self.arctic]
    }

    pub(crate) fn findings(&self) -> MutexGuard<'a, Findings> {
        self.findings.lock().expect("the mutex is not poisoned")
    }

    /// Returns how long to wait for anything. Once the seed has failed, a slow machine can no longer change its result.
    pub(crate) fn timeout(&self) -> Duration {
        if self.has_failed() { TIMEOUT_AFTER_FAILURE } else { DEADLINE }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.findings().differences.is_empty()
    }

    pub(crate) fn flows(&self, probes: &[Probe]) -> Result<Vec<Twins<'a>>> {
        let twins = |&probe| {
            let source_port = self.next_port.fetch_add(1, Ordering::Relaxed);
            ensure!(port::SOURCES.contains(&source_port), "the probes have used all their source ports");
            let [plain, arctic] = self.networks().map(|network| Flow::new(network, self.settings, probe, source_port));
            Ok([plain?, arctic?])
        };
        probes.iter().map(twins).collect()
    }

    /// Runs all probes at once, each as a new flow, and returns the flows.
    pub(crate) fn compare(&self, what: &str, probes: &[Probe]) -> Result<Vec<Twins<'a>>> {
        let mut flows = self.flows(probes)?;
        self.ask(what, &mut flows)?;
        Ok(flows)
    }

    /// Sends a request on all flows at once, and compares the outcomes.
    pub(crate) fn ask(&self, what: &str, flows: &mut [Twins]) -> Result<()> {
        in_parallel(flows, |twins| {
            let outcomes = self.outcomes(twins)?;
            self.record(what, twins[0].probe, &outcomes);
            Ok(())
        })?;
        Ok(())
    }

    pub(crate) fn outcomes(&self, [plain, arctic]: &mut Twins) -> Result<[Outcome; 2]> {
        let ask = |flow: &mut Flow| flow.ask(Persistence::UntilDropped, || self.timeout());
        Ok([ask(plain)?, ask(arctic)?])
    }

    pub(crate) fn record(&self, what: &str, probe: Probe, [plain, arctic]: &[Outcome; 2]) {
        self.findings().probes += 1;
        if plain != arctic || *plain == Outcome::Lost {
            self.report(format!("{what}: {probe}: {plain:?} by plain routing, but {arctic:?} with Arctic"));
        }
    }

    pub(crate) fn report(&self, difference: String) {
        let line = format!("{}, {difference}", self.phase);
        let differences = &mut self.findings().differences;
        if !differences.contains(&line) {
            differences.push(line);
        }
    }

    /// Repeats an attempt until it succeeds. If it never does, its last error is reported, and the comparison goes on.
    pub(crate) fn expect(&self, mut attempt: impl FnMut() -> Result<()>) {
        let started = Instant::now();
        let last = poll(DEADLINE, || match attempt() {
            Err(error) if started.elapsed() < self.timeout() => Err(error),
            last => Ok(last),
        });
        if let Err(error) = last.flatten() {
            self.report(format!("{error:#}"));
        }
    }
}
