//! Checks that a route through Arctic behaves like a route through any tunnel interface.
//!
//! A seed gives the configuration of a gateway (`generator`). Two copies of its `network` are built: one reaches the far
//! site by a plain routed interface, and the other through Arctic. Both get the same `probes`, and each difference must be
//! a `known` one, which Arctic's own `diagnosis` must notice if a probe fails. On a third copy, the `witness` disturbs Arctic and watches the `wire` for traffic in clear.

mod diagnosis;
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
mod wire;
mod witness;

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use generator::Configuration;
pub use known::{KNOWN, Known};
use network::Network;
pub use pair::Findings;
use pair::Pair;
use plan::SERVER;
use wire::Tap;
pub use witness::{Offloading, Witness};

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
    allow_many_sockets()?;
    let settings = &configuration.settings;
    let plain = Network::build(&format!("plain-{seed}"), configuration)?;
    plain.connect_plainly(settings)?;
    let arctic = Network::build(&format!("gateway-{seed}"), configuration)?;
    let mut agents = arctic.connect_with_arctic(settings)?;
    let taps = [Tap::open(&plain, &plain.gateway)?, Tap::open(&arctic, &arctic.gateway)?];
    let mut pair = Pair {
        networks: [&plain, &arctic],
        settings,
        findings,
        phase: "at first".into(),
        dropped: vec![],
        failed_with_arctic: vec![],
    };
    probes::run(&mut pair, &mut agents).with_context(|| format!("stopped {}", pair.phase))?;
    findings.unlisted.extend(compare_uplinks(&taps)?);
    Ok(())
}

/// Returns the first packet to each address of the far site that only the gateway with Arctic has sent on its uplink.
fn compare_uplinks([plain, arctic]: &[Tap; 2]) -> Result<Vec<String>> {
    let mut seen: BTreeSet<_> = plain.take()?.iter().map(|packet| packet.destination.ip()).collect();
    let mut packets = arctic.take()?;
    packets.retain(|packet| SERVER.site_contains(packet.destination.ip()) && seen.insert(packet.destination.ip()));
    Ok(packets.iter().map(|packet| format!("only with Arctic, a probe left in clear: {packet}")).collect())
}

/// One seed has more sockets open than the usual soft limit of 1,024 allows.
fn allow_many_sockets() -> Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

fn write_how_to_repeat(f: &mut fmt::Formatter<'_>, command: &str, seed: u64) -> fmt::Result {
    write!(f, "To repeat it and keep the agents' logs, run: NETNS_KEEP=1 ")?;
    for variable in ["ARCTIC_BIN", "ARCTIC_VENDOR_DIR"] {
        if let Ok(value) = std::env::var(variable) {
            write!(f, "{variable}='{value}' ")?;
        }
    }
    write!(f, "{command} --from {seed} --seeds 1")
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
        write_how_to_repeat(f, "scripts/sweep --gateways --only comparison", seed)
    }
}
