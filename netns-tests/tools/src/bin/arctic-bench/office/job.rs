//! Measures offices with each method. Every run has hosts of its own, and many run at once.

use std::time::Duration;

use anyhow::Result;
use arctic_links::Office;
use netns_tests::lab::{Lab, Process};
use netns_tests::office::{Measured, OfficeSites};
use netns_tests::vendor::{Grant, Vendor};

use crate::contention::Sample;
use crate::methods::Method;
use crate::plan::Plan;
use crate::verdicts::Verdicts;
use crate::{rivals, schedule};

/// An office keeps the processors about twice as busy as one download at the same rate.
const LOAD_FACTOR: f64 = 2.0;
/// The load of starting the programs, divided by the square of the number of peers. Twenty agents that form a cluster
/// keep two processors busy, and would spoil any measurement beside them.
const START_LOAD: f64 = 0.005;
const PAGE_MBPS: f64 = (Office::PAGE_CONNECTIONS * Office::OBJECT_BYTES) as f64 * 8e-6;

pub(crate) struct Job {
    pub office: Office,
    pub method: Method,
    pub runs: u32,
}

struct Run {
    measured: Measured,
    contention: f64,
}

/// The runs of all jobs.
pub(crate) struct Results<'a>(Vec<(&'a Job, Result<Run>)>);

impl<'a> Results<'a> {
    pub(crate) fn measure(jobs: &'a [Job], plan: &Plan, settling: Duration) -> Self {
        let runs: Vec<_> = jobs.iter().flat_map(|job| (1..=job.runs).map(move |seed| (job, seed))).collect();
        let results = schedule::run(
            &runs,
            plan.processors(),
            |(job, _)| job.expected_load(),
            |(job, seed)| job.run((*seed).into(), settling, plan.office_window()),
        );
        Results(runs.into_iter().map(|(job, _)| job).zip(results).collect())
    }

    /// Removes the runs of one job, and returns those that were completed. The others are listed as failed.
    pub(crate) fn take(&mut self, office: &Office, method: Method, verdicts: &mut Verdicts) -> Vec<Measured> {
        let mut runs = vec![];
        for (_, result) in self.0.extract_if(.., |(job, _)| job.office == *office && job.method == method) {
            verdicts.attempt(method.name(), |_| result.map(|run| runs.push(run)));
        }
        if 2 * runs.iter().filter(|run| run.contention >= 1.0).count() > runs.len() {
            let idle = if office.transfers == [0, 0] { " without transfers" } else { "" };
            verdicts.warn(format!("the processors limited {}{idle}; a lower --load may help", method.name()));
        }
        runs.into_iter().map(|run| run.measured).collect()
    }
}

impl Job {
    fn expected_load(&self) -> f64 {
        let Office { call, transfers, has_pages, peers, .. } = self.office;
        let minute = self.office.usable_bytes(Duration::from_secs(60), 0);
        let bulk: f64 = (0..2).filter(|way| transfers[*way] > 0).map(|way| minute[way] / 60.0).sum();
        let mbps = (bulk + 2.0 * call.bytes_per_second()) * 8e-6 + if has_pages { PAGE_MBPS } else { 0.0 };
        let pairs = if matches!(self.method, Method::Arctic(_) | Method::Rival(_)) { peers * peers } else { 0 };
        LOAD_FACTOR * self.method.load_at(mbps) + START_LOAD * pairs as f64
    }

    fn run(&self, seed: u64, settling: Duration, window: Duration) -> Result<Run> {
        let mut sites = OfficeSites::build(Lab::new("bench")?, &self.office, seed)?;
        let (mut agents, mut proxies) = (vec![], vec![]);
        match self.method {
            Method::Direct(_) => sites.route_plainly()?,
            Method::Shaper => sites.route_plainly().and_then(|()| sites.shape())?,
            Method::Rival(_) => {
                sites.route_plainly()?;
                proxies = rivals::start_hysteria(&mut sites)?;
            }
            Method::Arctic(transport) => {
                let (license, peers) = (sites.lab.scratch().join("license.json"), self.office.peers as u32);
                Vendor::find()?
                    .issue(&Grant { max_nodes: peers + 1, max_services: peers, ..Grant::default() }, &license)?;
                agents = sites.start_arctic(&license, transport)?;
            }
        }
        let processes: Vec<u32> =
            agents.iter_mut().map(|agent| agent.process().pid()).chain(proxies.iter().map(Process::pid)).collect();
        let before = Sample::take(&sites.wan, &processes)?;
        let measured = sites.measure(self.method.congestion(), settling, window)?;
        let contention = Sample::take(&sites.wan, &processes)?.contention_since(&before);
        let (link, method, [up, down]) = (&self.office.link.name, self.method.name(), measured.shares);
        eprintln!("{link}, {method}: shares of {up:.2} up and {down:.2} down, contention {contention:.2} of 1");
        Ok(Run { measured, contention })
    }
}
