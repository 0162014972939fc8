//! Detects kernel features, and reports skipped tests so that nobody mistakes a skip for a pass.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write;
use std::process::Stdio;
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Socket, Type};

use crate::lab::{Host, NetNs};
use crate::wan::tun;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// A test's requirement that the process runs as root and may create network namespaces.
    Root,
    Veth,
    Macvlan,
    Tun,
    /// Kernel support for the nftables `tproxy` statement, which diverts packets to a local socket.
    NftTproxy,
    /// Kernel support for the nftables `socket` expression, which matches packets by the local socket that they belong
    /// to.
    NftSocket,
    /// BBR congestion control.
    Bbr,
}

impl Feature {
    /// Tests the kernel feature in a new network namespace, and returns the reason if it is unavailable.
    pub fn probe(self) -> Result<()> {
        ensure!(rustix::process::geteuid().is_root(), "the process is not running as root");
        let host = Host::new("probe", NetNs::create().context("creating a network namespace")?);
        match self {
            Feature::Root => Ok(()),
            Feature::Veth => host.ip("link add left type veth peer name right").map(drop),
            Feature::Macvlan => {
                host.ip("link add left type veth peer name right")?;
                host.ip("link add upper link left type macvlan mode bridge").map(drop)
            }
            Feature::Tun => Ok(host.run(|| tun::open("probe")).map(drop)?),
            Feature::NftTproxy => {
                load_rule(&host, "meta l4proto tcp tproxy ip to 127.0.0.1:61000 meta mark set 1 accept")
            }
            Feature::NftSocket => load_rule(&host, "socket transparent 1 meta mark set 1 accept"),
            Feature::Bbr => {
                let socket = host.run(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
                socket.set_tcp_congestion(b"bbr").context("setting TCP_CONGESTION to bbr")
            }
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Feature::Root => "root",
            Feature::Veth => "veth",
            Feature::Macvlan => "macvlan",
            Feature::Tun => "tun",
            Feature::NftTproxy => "nft-tproxy",
            Feature::NftSocket => "nft-socket",
            Feature::Bbr => "bbr",
        })
    }
}

/// Returns true if all `features` are available. Otherwise it prints what is missing and why on stderr, and returns
/// false. With `NETNS_REQUIRE=1` it panics instead, so that a machine that is meant to run these tests cannot skip
/// them.
pub fn require(features: &[Feature]) -> bool {
    // A probe creates a namespace and starts programs, so a feature that was found is not probed again.
    static FOUND: Mutex<BTreeSet<Feature>> = Mutex::new(BTreeSet::new());
    let found = || FOUND.lock().expect("the mutex is not poisoned");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    for feature in features.iter().filter(|feature| !found().contains(feature)) {
        if let Err(reason) = feature.probe() {
            let line = format!("SKIP {test}: kernel feature {feature} missing: {reason:#}");
            if std::env::var_os("NETNS_REQUIRE").is_some_and(|value| value == "1") {
                panic!("NETNS_REQUIRE=1: {line}");
            }
            // Write to stderr directly, because the test runner hides the output of `eprintln!` in a test that passes.
            let _ = writeln!(std::io::stderr(), "{line}");
            return false;
        }
        found().insert(*feature);
    }
    true
}

fn load_rule(host: &Host, rule: &str) -> Result<()> {
    let mut command = host.command("nft");
    command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut nft = command.spawn().context("running nft")?;
    let table = format!("table inet probe {{ chain c {{ type filter hook prerouting priority mangle; {rule}; }}\n}}");
    nft.stdin.take().context("nft has no stdin")?.write_all(table.as_bytes())?;
    let output = nft.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default());
    Ok(())
}
