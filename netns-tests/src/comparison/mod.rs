//! Checks that a route through Arctic behaves like a route through any tunnel interface.
//!
//! A seed gives the configuration of a gateway (`generator`). Two copies of its `network` are built: one reaches the far
//! site by a plain routed interface, and the other through Arctic. Both get the same `probes`, and each difference must be
//! a `known` one.

mod drops;
mod flow;
mod generator;
mod known;
mod network;
mod pair;
mod plan;
mod probes;
mod server;
mod sockets;
mod tftp;

use std::fmt;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use generator::Configuration;
pub use known::{KNOWN, Known};
use network::Network;
pub use pair::Findings;
use pair::Pair;

/// The result of one seed. If it has failed, its text has all that is needed to understand and repeat that.
pub struct Comparison {
    seed: u64,
    configuration: Configuration,
    pub findings: Findings,
    error: Option<anyhow::Error>,
}

impl Comparison {
    pub fn run(seed: u64) -> Comparison {
        let (configuration, mut findings) = (Configuration::generate(seed), Findings::default());
        let error = compare(seed, &configuration, &mut findings).err();
        Comparison { seed, configuration, findings, error }
    }

    pub fn passed(&self) -> bool {
        self.error.is_none() && self.findings.unlisted.is_empty()
    }
}

fn compare(seed: u64, configuration: &Configuration, findings: &mut Findings) -> Result<()> {
    // One seed has more sockets open than the usual soft limit of 1,024 allows.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let settings = &configuration.settings;
    let plain = Network::build(&format!("plain-{seed}"), configuration)?;
    plain.connect_plainly(settings)?;
    let arctic = Network::build(&format!("gateway-{seed}"), configuration)?;
    let mut agents = arctic.connect_with_arctic(settings)?;
    let mut pair = Pair { networks: [&plain, &arctic], settings, findings, phase: "at first".into(), dropped: vec![] };
    probes::run(&mut pair, &mut agents).with_context(|| format!("stopped {}", pair.phase))
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.seed;
        if self.passed() {
            let Findings { probes, known, .. } = &self.findings;
            let rows: Vec<_> = (1..=KNOWN.len()).filter(|row| known.contains(KNOWN[row - 1].row)).collect();
            return write!(f, "seed {seed}: {probes} probes show only the known differences {rows:?}");
        }
        writeln!(f, "seed {seed} FAILED with this configuration:\n{}", self.configuration)?;
        self.findings.unlisted.iter().try_for_each(|difference| writeln!(f, "seed {seed}: {difference}"))?;
        if let Some(error) = &self.error {
            writeln!(f, "seed {seed}: {error:#}")?;
        }
        write!(f, "To repeat it and keep the agents' logs, run: NETNS_KEEP=1 ")?;
        for variable in ["ARCTIC_BIN", "ARCTIC_VENDOR_DIR"] {
            if let Ok(value) = std::env::var(variable) {
                write!(f, "{variable}='{value}' ")?;
            }
        }
        write!(f, "scripts/sweep --gateways --from {seed} --seeds 1")
    }
}
