//! What `arctic doctor` looks at: a finding is a check that does not hold (operations.md §4).

use super::Finding;
use serde::Serialize;

/// Worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Fail,
    Warn,
    /// It could not be looked at.
    Skip,
    Pass,
}

/// One line of the answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub id: &'static str,
    pub status: Verdict,
    /// What is to hold.
    pub summary: &'static str,
    /// Why it does not.
    pub cause: Option<String>,
    /// The command that fixes it, or a sentence that says what to check (`Finding::fix`).
    pub fix: Option<String>,
}

use Verdict::{Fail, Pass, Warn};

/// Of a running agent; first what matters most where traffic does not flow. Id, what it amounts to where it does not hold,
/// and what is to hold.
pub const OF_AGENT: &[(&str, Verdict, &str)] = &[
    ("path.api", Fail, "every peer answers"),
    ("path.tunnel", Fail, "the IP tunnel reaches its peers"),
    ("path.kcp", Fail, "kcp reaches the targets of services that use it"),
    ("reconcile.state", Fail, "kernel and engines have what is configured"),
    ("service.state", Fail, "every service has both its peers, and this host has applied its part"),
    ("service.routes", Warn, "every service has a route"),
    ("route.shadowed", Warn, "every route can match"),
    ("service.limit", Warn, "no service is at its bandwidth limit"),
    ("route.overlap", Warn, "no route takes a network in which this host is itself"),
    ("route.bypassed", Warn, "traffic from other peers follows this host's routes for its destination"),
    ("fw.input_drop", Fail, "the host's firewall accepts captured TCP connections"),
    ("fw.forward_drop", Fail, "the host's firewall forwards the packets of the IP tunnel"),
    ("fw.forward_open", Warn, "Arctic has not turned this host into a router for strangers"),
    ("rule.before", Fail, "no policy rule of others takes captured packets"),
    ("bridge.netfilter", Warn, "TCP that enters by a bridge can be captured"),
    ("kernel.expression", Fail, "the kernel has every nftables expression that is needed"),
    ("kernel.cc", Warn, "the kernel has BBR"),
    ("answers.unheard", Warn, "clients hear of closed ports behind routes"),
    ("address.in_use", Fail, "nobody else has the address of a service"),
    ("network.one_mac", Fail, "networks deliver to the interfaces of services"),
    ("setting.read_only", Fail, "the agent may set what it needs in /proc/sys"),
    ("identity.removed", Fail, "this peer is a member"),
    ("identity.duplicate", Fail, "every peer runs once"),
    ("clock.skew", Warn, "clocks of peers agree within 5 s"),
    ("clock.suspect", Warn, "the clock of this host did not jump"),
    ("name.resolve", Warn, "names under which peers are called have addresses"),
    ("license.state", Warn, "the license is valid for a while"),
    ("license.limits", Warn, "the license has room for one more peer and service"),
    ("license.features", Warn, "the license includes what services need"),
    ("database.disk", Fail, "changes can be saved"),
    ("database.locked", Fail, "no other program holds the database"),
    ("database.behind", Fail, "a restored database has caught up with the cluster"),
    ("database.journal", Warn, "the database is on a local disk"),
    ("disk.free", Warn, "the disk of the database has room"),
    ("gossip.convergence", Warn, "all members are in sync"),
    ("version.skew", Warn, "all members run the same version"),
    ("recovery.token", Warn, "there is a recovery token"),
    ("config.settings", Fail, "every setting of the agent is valid and in effect"),
    ("config.permissions", Warn, "secrets of the agent are hidden from other users of this host"),
    ("credential.rotation", Warn, "nobody signs in with a secret that ends soon"),
];

/// Of a host on which no agent answers.
pub const OF_HOST: &[(&str, Verdict, &str)] = &[
    ("agent.answers", Fail, "an agent answers"),
    ("agent.member", Fail, "the agent belongs to a cluster"),
    ("agent.version", Warn, "the agent can examine itself"),
    ("caps", Fail, "this user may change the network of the host"),
    ("kernel.tun", Fail, "the kernel has a device for the IP tunnel"),
    ("port.api", Fail, "the port of the API is free"),
    ("port.tproxy", Fail, "the port for TCP of other engines is free"),
    ("port.kcp", Fail, "the port for kcp is free"),
    ("port.iptun", Fail, "the port of the IP tunnel is free"),
    ("data.writable", Fail, "the data directory can be written"),
    ("clock.host", Fail, "the clock is not behind the program"),
];

fn definition(id: &str) -> Option<&'static (&'static str, Verdict, &'static str)> {
    OF_AGENT.iter().chain(OF_HOST).find(|(known, ..)| *known == id)
}

impl Check {
    pub fn passed(id: &'static str) -> Self {
        let summary = definition(id).map_or("", |(.., summary)| summary);
        Self { id, status: Pass, summary, cause: None, fix: None }
    }

    /// Could not be looked at, and why.
    pub fn skipped(id: &'static str, why: impl Into<String>) -> Self {
        Self { status: Verdict::Skip, cause: Some(why.into()), ..Self::passed(id) }
    }

    /// As bad as it says, instead of as its kind is.
    pub fn as_bad_as(self, status: Verdict) -> Self {
        Self { status, ..self }
    }
}

impl From<Finding> for Check {
    fn from(Finding { id, cause, fix }: Finding) -> Self {
        let status = definition(id).map_or(Fail, |(_, status, _)| *status);
        Self { status, cause: Some(cause), fix: Some(fix), ..Self::passed(id) }
    }
}

/// What was found, and a line for each check of an agent that holds; worst first.
pub fn examined(mut found: Vec<Check>) -> Vec<Check> {
    let holds = |id: &str| !found.iter().any(|check| check.id == id);
    let passed: Vec<Check> = OF_AGENT.iter().filter(|(id, ..)| holds(id)).map(|(id, ..)| Check::passed(id)).collect();
    found.extend(passed);
    found.sort_by_key(|check| (check.status, OF_AGENT.iter().position(|(id, ..)| *id == check.id)));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_check_has_a_line_and_the_worst_comes_first() {
        let found = |id| Check::from(Finding::new(id, "why", "mend"));
        let grave = found("license.state").as_bad_as(Fail);
        let all = examined(vec![found("clock.skew"), grave, found("path.api"), found("path.api")]);
        let ids: Vec<&str> = all.iter().map(|check| check.id).take(4).collect();
        assert_eq!(ids, ["path.api", "path.api", "license.state", "clock.skew"]);
        assert!(
            all[4..].iter().all(|check| check.status == Pass && check.cause.is_none() && !check.summary.is_empty())
        );
        assert_eq!(all.iter().map(|check| check.id).collect::<BTreeSet<_>>().len(), OF_AGENT.len());
    }
}
