//! Checks that two servers notice nothing of `up --inline`.
//!
//! A seed gives their configuration (`generator`) and a `scenario`. Two copies of their `network` are built, and one gets
//! `agents`. The `trial` sends the same `probes` in both, and watches the `uplinks` for traffic in clear. No difference is
//! allowed, except that a kill may reset one of the bulk `transfers` at both ends. The probes do not look at
//! TTLs, TCP options, segment boundaries or packet counts.

mod agents;
mod flow;
mod generator;
mod network;
mod pair;
mod plan;
mod probes;
mod scenario;
mod services;
mod transfers;
mod trial;
mod uplinks;

use std::fmt;
use std::sync::Mutex;

use anyhow::{Context, Result};

use super::{allow_many_sockets, write_how_to_repeat};
pub use agents::{Mode, Program, Subject};
use generator::{Configuration, Path};
use network::Network;
use pair::{Findings, Pair};
use scenario::Scenario;

/// The result of one seed. If it has failed, its text has all that is needed to understand and repeat that.
pub struct ServerPair {
    seed: u64,
    subject: Subject,
    configuration: Configuration,
    scenario: Scenario,
    findings: Findings,
    error: Option<anyhow::Error>,
}

impl ServerPair {
    pub fn run(seed: u64, subject: Subject) -> ServerPair {
        let mut configuration = Configuration::generate(seed);
        // 0.7.0 carries flows past the provider's rules, so an upgrade would begin with a difference.
        if matches!(subject.program, Program::UpgradedFrom(_)) {
            configuration.settings.closed_at_provider.clear();
        }
        // Neither that release nor a tunnel looks at the path.
        if subject.mode != Mode::Inline || !matches!(subject.program, Program::UnderTest) {
            configuration.settings.path = Path::Ordinary;
        }
        let scenario = Scenario::draw(seed);
        let findings = Mutex::default();
        let error = compare(seed, &configuration, scenario, &subject, &findings).err();
        let findings = findings.into_inner().expect("the mutex is not poisoned");
        ServerPair { seed, subject, configuration, scenario, findings, error }
    }

    pub fn passed(&self) -> bool {
        self.error.is_none() && self.differences().is_empty()
    }

    pub fn differences(&self) -> &[String] {
        &self.findings.differences
    }

    /// Returns whether the servers' settings or firewalls contain this text, so that a test can check what its seed generates.
    pub fn is_configured_with(&self, text: &str) -> bool {
        self.configuration.to_string().contains(text)
    }

    /// Returns the names of what the seed has drawn.
    pub fn disturbances(&self) -> Vec<&'static str> {
        let Scenario { outage, recovers, .. } = self.scenario;
        let change = self.scenario.name_of_change(&self.subject.program);
        [self.configuration.settings.path.name(), change, outage.name()]
            .into_iter()
            .chain(recovers.then_some("the recovery"))
            .collect()
    }
}

fn compare(
    seed: u64,
    configuration: &Configuration,
    scenario: Scenario,
    subject: &Subject,
    findings: &Mutex<Findings>,
) -> Result<()> {
    allow_many_sockets()?;
    let plain = Network::build(&format!("plain-servers-{seed}"), configuration)?;
    let arctic = Network::build(&format!("servers-{seed}"), configuration)?;

    let mut pair = Pair::new([&plain, &arctic], &configuration.settings, findings);
    trial::run(&mut pair, configuration, scenario, subject).with_context(|| format!("stopped {}", pair.phase))
}

impl fmt::Display for ServerPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ServerPair { seed, findings, .. } = self;
        let path = self.configuration.settings.path.name();
        let scenario = format!("{path} and {}", self.scenario.describe(&self.subject.program));
        if self.passed() {
            write!(f, "seed {seed}: {} probes show no difference with {scenario}", findings.probes)?;
            return findings.fallback.iter().try_for_each(|time| write!(f, "; the wire took over within {time:.1?}"));
        }

        writeln!(f, "seed {seed} FAILED with {scenario}, and this configuration:\n{}", self.configuration)?;
        findings.differences.iter().try_for_each(|difference| writeln!(f, "seed {seed}: {difference}"))?;
        if let Some(error) = &self.error {
            writeln!(f, "seed {seed}: {error:#}")?;
        }

        let mut command = "scripts/sweep --gateways --only servers".to_owned();
        if self.subject.mode == Mode::HostToHost {
            command += " --host-to-host";
        }
        match &self.subject.program {
            Program::UnderTest => {}
            Program::Other(path) => command += &format!(" --program '{}'", path.display()),
            Program::UpgradedFrom(path) => command += &format!(" --upgrade-from '{}'", path.display()),
        }
        write_how_to_repeat(f, &command, *seed)
    }
}
