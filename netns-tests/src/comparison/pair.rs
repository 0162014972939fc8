//! Runs probes in both networks, and records where they differ.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::atomic::AtomicBool;
use std::thread;

use anyhow::{Result, ensure};

use super::client::Kind;
use super::flow::{Flow, Outcome, Probe};
use super::generator::Settings;
use super::known::{Difference, KNOWN, Situation};
use super::network::Network;
use super::survival::Trouble;
use crate::deadline::SetOnDrop;

/// How a report names the networks of a pair.
pub(crate) const NETWORK_NAMES: [&str; 2] = ["by plain routing", "with Arctic"];

#[derive(Default)]
pub struct Findings {
    pub probes: usize,
    /// The troubles that both networks have gone through.
    pub troubles: Vec<Trouble>,
    /// The rows of the known differences that have occurred.
    pub known: BTreeSet<&'static str>,
    pub unlisted: Vec<String>,
}

/// The flows of one probe: first by plain routing, then through Arctic.
pub(crate) type Twins<'a> = [Flow<'a>; 2];

pub(crate) struct Pair<'a> {
    /// First the network with plain routing, then the one with Arctic.
    pub networks: [&'a Network; 2],
    pub settings: &'a Settings,
    pub findings: &'a mut Findings,
    /// Says in a report when a difference occurred.
    pub phase: String,
    /// The connection attempts that both firewalls have dropped. They keep retransmitting their SYNs.
    pub dropped: Vec<Twins<'a>>,
    /// The probes that have had a response only by plain routing.
    pub failed_with_arctic: Vec<Probe>,
}

impl<'a> Pair<'a> {
    pub(crate) fn flows(&self, probes: &[Probe]) -> Result<Vec<Twins<'a>>> {
        let [plain, arctic] = self.networks;
        probes.iter().map(|&probe| Ok([Flow::new(plain, probe)?, Flow::new(arctic, probe)?])).collect()
    }

    /// Runs all probes at once, each as a new flow.
    pub(crate) fn compare(&mut self, what: &str, probes: &[Probe]) -> Result<()> {
        let mut flows = self.flows(probes)?;
        let outcomes = self.ask(what, Situation::Ordinary, &mut flows)?;
        for (twins, outcomes) in flows.into_iter().zip(outcomes) {
            let is_connecting = |flow: &Flow| flow.probe.kind == Kind::Tcp && !flow.is_connected();
            if outcomes == [Outcome::Dropped, Outcome::Dropped] && twins.iter().all(is_connecting) {
                self.dropped.push(twins);
            }
        }
        Ok(())
    }

    /// Sends a request on all flows at once, and compares the outcomes.
    pub(crate) fn ask(&mut self, what: &str, situation: Situation, flows: &mut [Twins]) -> Result<Vec<[Outcome; 2]>> {
        let outcomes = in_parallel(flows.iter_mut(), |[plain, arctic]| Ok([plain.ask()?, arctic.ask()?]))?;
        for (twins, outcomes) in flows.iter().zip(&outcomes) {
            self.record(what, situation, twins[0].probe, outcomes);
        }
        let lost = outcomes.as_flattened().contains(&Outcome::Lost);
        ensure!(!lost, "a probe was lost, and each further step might wait for its deadline too");
        Ok(outcomes)
    }

    pub(crate) fn record(&mut self, what: &str, situation: Situation, probe: Probe, [plain, arctic]: &[Outcome; 2]) {
        self.findings.probes += 1;
        if plain == arctic && *plain != Outcome::Lost {
            return;
        }
        if matches!(plain, Outcome::Answered { .. }) && !matches!(arctic, Outcome::Answered { .. }) {
            self.failed_with_arctic.push(probe);
        }
        let difference = Difference { settings: self.settings, situation, probe, plain, arctic };
        let mut possible = KNOWN.iter().filter(|known| !self.settings.tcp_as_packets || known.remains_with_packets());
        if let Some(known) = possible.find(|known| (known.explains)(&difference)) {
            self.findings.known.insert(known.row);
            return;
        }
        let line = format!("{}, {what}: {probe}: {plain:?} by plain routing, but {arctic:?} with Arctic", self.phase);
        if !self.findings.unlisted.contains(&line) {
            self.findings.unlisted.push(line);
        }
    }
}

pub(crate) fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

/// Runs `background` on another thread, and sets its flag once `work` has ended. Returns the results of both.
pub(crate) fn alongside<B: Send, W>(
    background: impl FnOnce(&AtomicBool) -> Result<B> + Send,
    work: impl FnOnce() -> Result<W>,
) -> Result<(B, W)> {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let thread = scope.spawn(|| background(&done));
        let stop = SetOnDrop(&done);
        let worked = work()?;
        drop(stop);
        Ok((thread.join().unwrap_or_else(|panic| resume_unwind(panic))?, worked))
    })
}
