//! Checks on the wire that routed traffic does not leave in clear, whatever other software does to the gateway.
//!
//! A seed gives a gateway, its `services` and a few disturbances (`scenario`). The `trial` causes those one at a time,
//! while `traffic` runs. The `judge` reads the uplinks, and `inbound` checks that a guard locks nobody out.

mod inbound;
mod judge;
mod kernel;
mod scenario;
mod services;
mod traffic;
mod trial;

use std::fmt;

use super::generator::Configuration;
use super::write_how_to_repeat;
use scenario::Scenario;

/// Whether the gateway's firewall offloads flows, which needs a kernel with flowtables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offloading {
    Off,
    On,
}

/// The result of one seed. If it has failed, its text has all that is needed to understand and repeat that.
pub struct Witness {
    seed: u64,
    offloading: Offloading,
    configuration: Configuration,
    scenario: Scenario,
    leaks: Vec<String>,
    error: Option<anyhow::Error>,
}

impl Witness {
    pub fn run(seed: u64, offloading: Offloading) -> Witness {
        let configuration = Configuration::generate(seed);
        let scenario = Scenario::generate(seed, &configuration.settings);
        let mut leaks = vec![];
        let error = trial::run(seed, &configuration, &scenario, offloading, &mut leaks).err();
        Witness { seed, offloading, configuration, scenario, leaks, error }
    }

    /// Returns the kinds of disturbance that the seed has drawn.
    pub fn disturbances(&self) -> impl Iterator<Item = &'static str> {
        self.scenario.disturbances.iter().map(|disturbance| disturbance.kind())
    }

    pub fn passed(&self) -> bool {
        self.error.is_none() && self.leaks.is_empty()
    }
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.seed;
        if self.passed() {
            return write!(f, "seed {seed}: no leak with {}", self.disturbances().collect::<Vec<_>>().join(", "));
        }
        writeln!(f, "seed {seed} FAILED with this configuration:\n{}\n{}", self.configuration, self.scenario)?;
        self.leaks.iter().try_for_each(|leak| writeln!(f, "seed {seed}: LEAK {leak}"))?;
        if let Some(error) = &self.error {
            writeln!(f, "seed {seed}: {error:#}")?;
        }
        let command = match self.offloading {
            Offloading::Off => "scripts/sweep --gateways --only witness",
            Offloading::On => "scripts/offload-check",
        };
        write_how_to_repeat(f, command, seed)
    }
}
