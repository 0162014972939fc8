//! Checks that a route through Arctic behaves like a route through any tunnel interface.
//!
//! A seed gives the configuration of a gateway (`generator`). Two copies of its `network` are built: one reaches the far
//! site by a plain routed interface, and the other through Arctic. Both get the same `probes`, and each difference must be
//! a `known` one, which Arctic's own `diagnosis` must notice if a probe fails. Both then meet the same troubles
//! (`survival`). The agents can also begin with an earlier release (`upgrade`).
//!
//! On a third copy, the `witness` disturbs Arctic and watches the `wire` for traffic in clear.
//!
//! `server_pairs` compares two generated servers with and without `up --inline` in the same way.

mod client;
mod diagnosis;
mod drops;
mod flow;
mod generator;
mod icmp_errors;
mod kept_ports;
mod known;
mod network;
mod pair;
mod plan;
mod probes;
mod saved_ruleset;
mod script;
mod server;
mod server_pairs;
mod sockets;
mod survival;
mod sysctls;
mod tftp;
mod unrouted;
mod upgrade;
mod wire;
mod witness;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::agent::Agent;
use generator::Configuration;
pub use known::{KNOWN, Known};
use network::Network;
pub use pair::Findings;
use pair::Pair;
use plan::SERVER;
pub use server_pairs::{Mode, Program, ServerPair, Subject};
pub use survival::{Event, Side, Trouble};
pub use upgrade::UpgradeMethod;
use wire::Tap;
pub use witness::{Offloading, Witness};

/// What a comparison checks on its generated gateways.
#[derive(Clone)]
pub enum Scope {
    Probes,
    /// The probes, and then the troubles that the seed draws.
    ProbesAndTroubles,
    Troubles(Vec<Trouble>),
    /// An upgrade from this program to the one under test.
    UpgradeFrom(PathBuf),
}

/// The result of one seed. If it has failed, its text has all that is needed to understand and repeat that.
pub struct Comparison {
    seed: u64,
    scope: Scope,
    configuration: Configuration,
    pub findings: Findings,
    error: Option<anyhow::Error>,
}

impl Comparison {
    pub fn run(seed: u64, scope: Scope) -> Comparison {
        let configuration = Configuration::generate(seed);
        let mut findings = Findings::default();
        let error = compare(seed, &scope, &configuration, &mut findings).err();
        Comparison { seed, scope, configuration, findings, error }
    }

    pub fn passed(&self) -> bool {
        self.error.is_none() && self.findings.unlisted.is_empty()
    }

    /// Returns whether the gateways' settings or firewalls contain this text, so that a test can check what its seed generates.
    pub fn is_configured_with(&self, text: &str) -> bool {
        self.configuration.to_string().contains(text)
    }
}

fn compare(seed: u64, scope: &Scope, configuration: &Configuration, findings: &mut Findings) -> Result<()> {
    allow_many_sockets()?;
    let mut arctic = Network::build(&format!("gateway-{seed}"), configuration)?;
    if let Scope::UpgradeFrom(earlier) = scope {
        arctic.program = Some(earlier.clone());
    }

    let settings = &configuration.settings;
    let plain = Network::build(&format!("plain-{seed}"), configuration)?;
    plain.connect_plainly(settings)?;
    let mut agents = arctic.connect_with_arctic(settings)?;

    let mut pair = Pair {
        networks: [&plain, &arctic],
        settings,
        findings,
        phase: "at first".into(),
        dropped: vec![],
        failed_with_arctic: vec![],
    };
    let ran = match scope {
        Scope::Probes => probe_and_watch_uplinks(&mut pair, &mut agents),
        Scope::ProbesAndTroubles => probe_and_watch_uplinks(&mut pair, &mut agents)
            .and_then(|()| survival::run(&mut pair, configuration, &Trouble::draw(seed))),
        Scope::Troubles(troubles) => survival::run(&mut pair, configuration, troubles),
        Scope::UpgradeFrom(_) => upgrade::run(seed, &mut pair, agents),
    };
    let ran = ran.and_then(|()| match scope {
        Scope::Probes | Scope::ProbesAndTroubles => last_steps(&mut pair),
        Scope::Troubles(_) | Scope::UpgradeFrom(_) => Ok(()),
    });
    ran.with_context(|| format!("stopped {}", pair.phase))
}

/// These steps come last, because they change routes and settings for good.
fn last_steps(pair: &mut Pair) -> Result<()> {
    let unrouted = unrouted::open(pair)?;
    icmp_errors::run(pair, unrouted)?;
    sysctls::run(pair)?;
    kept_ports::run(pair)?;
    Ok(())
}

fn probe_and_watch_uplinks(pair: &mut Pair, agents: &mut [Agent; 2]) -> Result<()> {
    let [plain, arctic] = pair.networks;
    let taps = [Tap::open(&plain.provider, &plain.gateway)?, Tap::open(&arctic.provider, &arctic.gateway)?];
    probes::run(pair, agents)?;
    pair.findings.unlisted.extend(compare_uplinks(&taps)?);
    Ok(())
}

/// Returns the first packet to each address of the far site that only the gateway with Arctic has sent on its uplink.
fn compare_uplinks([plain, arctic]: &[Tap; 2]) -> Result<Vec<String>> {
    let mut seen: BTreeSet<_> = plain.take()?.iter().map(|packet| packet.destination.ip()).collect();
    let mut packets = arctic.take()?;
    packets.retain(|packet| !packet.is_proof());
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
            let Findings { probes, troubles, known, .. } = &self.findings;
            if let Scope::UpgradeFrom(_) = self.scope {
                let method = UpgradeMethod::draw(seed);
                return write!(f, "seed {seed}: {probes} probes show no change after an upgrade by {method}");
            }
            let troubles = troubles.len();
            let rows: Vec<_> = (1..=KNOWN.len()).filter(|row| known.contains(KNOWN[row - 1].row)).collect();
            return write!(
                f,
                "seed {seed}: {probes} probes and {troubles} troubles show only the known differences {rows:?}"
            );
        }
        writeln!(f, "seed {seed} FAILED with this configuration:\n{}", self.configuration)?;
        self.findings.unlisted.iter().try_for_each(|difference| writeln!(f, "seed {seed}: {difference}"))?;
        if let Some(error) = &self.error {
            writeln!(f, "seed {seed}: {error:#}")?;
        }

        let part = match &self.scope {
            Scope::Probes | Scope::ProbesAndTroubles => "--only comparison".to_owned(),
            Scope::Troubles(troubles) if *troubles == Trouble::draw(seed) => "--only troubles".to_owned(),
            Scope::Troubles(_) => return write!(f, "To keep the agents' logs, repeat the test with NETNS_KEEP=1."),
            Scope::UpgradeFrom(earlier) => format!("--upgrade-from '{}'", earlier.display()),
        };
        write_how_to_repeat(f, &format!("scripts/sweep --gateways {part}"), seed)
    }
}
