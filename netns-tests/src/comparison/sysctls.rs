//! Resets the kernel settings that Arctic's rules rely on, as `sysctl --system` or a hardening script does.

use anyhow::{Result, ensure};

use super::client::Kind::Tcp;
use super::drops::DROP;
use super::flow::Outcome;
use super::generator::address;
use super::pair::Pair;
use super::plan::*;
use super::probes::{access_probes, padded, probes, wait_for_tunnel};
use crate::deadline::{DEADLINE, poll};

/// These files below /proc/sys/net get the kernel's default, which is zero.
const RESET: &str = "netfilter/nf_conntrack_acct ipv4/conf/*/accept_local";
/// The filter takes a packet above this size for forbidden content. Such a request still fits every link.
const FILTERED_BYTES: usize = 1000;

/// The agents must repair the settings, so that traffic is carried and a filter on the first request works again.
pub(crate) fn run(pair: &mut Pair) -> Result<()> {
    pair.phase = "before a reset of sysctls".into();
    for network in pair.networks {
        for family in FAMILIES {
            let rule = format!("{} meta length > {FILTERED_BYTES} {DROP}", address(family, "saddr", PHONES[1]));
            network.gateway.sh(&format!("nft 'insert rule inet host forward {rule}'"))?;
        }
    }
    let filtered = padded(FILTERED_BYTES, probes(&[Tcp], &[PHONES[1]], SERVER, port::OPEN));
    pair.compare("a filter on the first request", &filtered)?;

    pair.phase = "after a reset of sysctls".into();
    for router in pair.networks.into_iter().flat_map(|network| [&network.gateway, &network.far]) {
        router.sh(&format!("cd /proc/sys/net && for file in {RESET}; do echo 0 >$file; done"))?;
    }
    wait_for_tunnel(pair)?;
    poll(DEADLINE, || {
        filtered.iter().try_for_each(|probe| {
            let outcome = probe.run(pair.networks[1])?;
            ensure!(outcome == Outcome::Dropped, "a filter on the first request no longer stops {probe}: {outcome:?}");
            Ok(())
        })
    })?;
    pair.compare("access", &access_probes())
}
