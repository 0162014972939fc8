//! The checks that `arctic doctor` runs. A finding is a check that did not pass (operations.md §4).

use super::Finding;
use crate::model::OrderBy;
use serde::Serialize;

/// The outcome of a `doctor` check, ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Fail,
    Warn,
    /// The `doctor` check could not be run.
    Skip,
    Pass,
}

/// The result of one check in the output of `arctic doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub id: &'static str,
    pub status: Verdict,
    /// A description of what the `doctor` check verifies.
    pub summary: &'static str,
    /// Why the `doctor` check did not pass.
    pub cause: Option<String>,
    /// The shell command that fixes the problem that a `doctor` check found, or a sentence that tells the operator what
    /// to check (`Finding::fix`).
    pub fix: Option<String>,
}

use Verdict::{Fail, Pass, Warn};

/// The `doctor` checks of a running agent, starting with those that matter most when traffic does not flow. Each entry
/// has the check's ID, its verdict if it does not pass, and a description of what it verifies.
pub const OF_AGENT: &[(&str, Verdict, &str)] = &[
    ("path.api", Fail, "every peer responds"),
    ("path.tunnel", Fail, "the IP tunnel reaches its peers"),
    ("path.kcp", Fail, "kcp reaches the target peers of the services that use it"),
    ("path.mtu", Warn, "no path to a peer drops large packets without an ICMP error"),
    ("path.loss", Warn, "no path to a peer loses more packets than Arctic can repair"),
    ("uplink.state", Warn, "every uplink exists, is connected and reaches a peer"),
    ("uplink.route", Fail, "every uplink has its own default route"),
    ("uplink.filter", Fail, "no uplink has a strict reverse-path filter"),
    ("uplink.allowance", Warn, "no uplink has used 80 % of its allowance"),
    ("reconcile.state", Fail, "the kernel and the data plane match the configuration"),
    ("service.state", Fail, "every service has both of its peers, and this host has applied its part"),
    ("service.delivery", Warn, "no target peer is cut off from the destinations of its service"),
    ("service.routes", Warn, "every service has a route"),
    ("route.shadowed", Warn, "no route is shadowed by another route"),
    ("service.limit", Warn, "no service is at its bandwidth limit"),
    ("tunnel.aliases", Warn, "the IP tunnel has an alias for every client of other peers"),
    ("route.return", Warn, "replies to the kept addresses of clients return through this host"),
    ("route.overlap", Warn, "no route captures a local network of this host"),
    ("route.bypassed", Warn, "traffic from other peers follows this host's routes for its destination"),
    ("route.unencrypted", Warn, "no open connection bypasses a route of this host"),
    ("route.paused", Warn, "no route of this host is paused"),
    ("route.fail_open", Fail, "no service has failed open"),
    ("route.family", Warn, "no address family bypasses a route for everything"),
    ("route.firewall", Warn, "the firewall lets every network use the routes for everything"),
    ("route.asymmetric", Warn, "the TCP handshakes of clients complete"),
    ("route.beside", Warn, "a gateway beside its site's router reaches the LAN by way of that router"),
    ("site.carrier", Fail, "the interfaces of the site's networks have a carrier"),
    ("site.offers", Warn, "this host has a route for every offer that it should accept"),
    ("site.duplicate", Warn, "no other site offers the same network as this one"),
    ("inline.uplink", Warn, "an inline server can capture packets on its interfaces"),
    ("inline.clear", Warn, "Arctic carries the traffic with the other inline servers"),
    ("policy.rules", Warn, "every rule of the policy names current peers and can match"),
    ("policy.cluster", Fail, "every member enforces the policy of the cluster"),
    ("policy.closed", Warn, "no policy refuses all traffic"),
    ("policy.conflict", Warn, "the changes of the cluster's policy agree"),
    ("route.refused", Fail, "this host delivers a part of every route to it"),
    ("route.foreign", Warn, "no other member has made a route for this inline server"),
    ("member.restricted", Fail, "every peer enforces the limits of restricted members"),
    ("member.names", Warn, "no two members have the same name"),
    ("member.replaced", Warn, "no reinstalled host has left its former identity behind"),
    ("member.administrators", Warn, "the cluster has a second administrator"),
    ("member.endpoints", Warn, "the members behind NAT do not depend on one literal address of this host"),
    ("change.reverted", Warn, "this host has not had to undo a remote change"),
    ("fw.input_drop", Fail, "the host's firewall accepts captured TCP connections"),
    ("fw.forward_drop", Fail, "the host's firewall forwards traffic into and out of the IP tunnel"),
    ("fw.capture", Warn, "the host's forward rules apply to captured TCP"),
    ("fw.packets", Warn, "no rule of the host's firewall keeps TCP from the proxy"),
    ("fw.delivery_open", Warn, "the host's forward and input rules apply to the TCP that it delivers"),
    ("fw.steering", Warn, "the TCP proxy can take the way on which the host sends remote clients"),
    ("rule.before", Fail, "no other program's policy rule diverts captured packets"),
    ("bridge.netfilter", Warn, "TCP that arrives on a bridge can be captured"),
    ("kernel.expression", Fail, "the kernel supports every nftables expression that Arctic needs"),
    ("kernel.feature", Warn, "the kernel has the optional features that Arctic uses"),
    ("kernel.buffers", Warn, "the agent may set large socket buffers"),
    ("kernel.offload", Warn, "no interface lacks an offload that its traffic would gain from"),
    ("kernel.cc", Warn, "the kernel supports BBR congestion control"),
    ("answers.unheard", Warn, "clients can tell when a destination port is closed"),
    ("flows.budget", Warn, "the agent has room for new connections"),
    ("address.in_use", Fail, "no other host uses the address of a service interface"),
    ("network.one_mac", Fail, "the network delivers packets to the interfaces of services"),
    ("setting.read_only", Fail, "the agent can write the settings that it needs in /proc/sys"),
    ("identity.removed", Fail, "this agent is a member of the cluster"),
    ("identity.duplicate", Fail, "no two running agents share an identity"),
    ("clock.skew", Warn, "the clocks of the peers agree within 5 s"),
    ("clock.suspect", Warn, "this host's clock has not jumped"),
    ("name.resolve", Warn, "the host names of all peers resolve"),
    ("license.state", Warn, "the license is valid and not about to expire"),
    ("license.limits", Warn, "the license allows at least one more peer and one more service"),
    ("license.features", Warn, "the license includes the features that the services need"),
    ("database.disk", Fail, "changes can be saved to the database"),
    ("database.locked", Fail, "no other program has locked the database"),
    ("database.behind", Fail, "a restored database has caught up with the cluster"),
    ("database.lost", Warn, "no setting was lost with a database"),
    ("database.journal", Warn, "the database is on a local disk"),
    ("disk.free", Warn, "the disk that holds the database has enough free space"),
    ("gossip.convergence", Warn, "all peers are in sync"),
    ("version.refused", Fail, "no member runs a release before 0.7.0"),
    ("version.skew", Warn, "all peers run the same version"),
    ("recovery.token", Warn, "a recovery token exists"),
    ("config.settings", Fail, "every setting of the agent is valid and in effect"),
    ("config.permissions", Warn, "other users of this host cannot read the agent's secrets"),
    ("api.certificate", Warn, "the API's TLS certificate is valid and not about to expire"),
    ("notification.delivery", Warn, "this agent can post to every webhook"),
    ("credential.rotation", Warn, "no client logs in with an old secret that is about to expire"),
];

/// The checks that `arctic doctor` runs on a host whose agent does not respond.
pub const OF_HOST: &[(&str, Verdict, &str)] = &[
    ("agent.answers", Fail, "an agent responds"),
    ("agent.member", Fail, "the agent belongs to a cluster"),
    ("caps", Fail, "this user may change the host's network configuration"),
    ("kernel.tun", Fail, "the kernel provides a TUN device for the IP tunnel"),
    ("port.api", Fail, "the API port is free"),
    ("port.tproxy", Fail, "the port for the tcp transport is free"),
    ("port.kcp", Fail, "the port for the kcp transport is free"),
    ("port.iptun", Fail, "the port for the IP tunnel is free"),
    ("data.writable", Fail, "the data directory is writable"),
    ("clock.host", Fail, "this host's clock is not earlier than the date of the arctic binary"),
];

fn definition(id: &str) -> Option<&'static (&'static str, Verdict, &'static str)> {
    OF_AGENT.iter().chain(OF_HOST).find(|(known, ..)| *known == id)
}

impl Check {
    pub fn passed(id: &'static str) -> Self {
        let summary = definition(id).map_or("", |(.., summary)| summary);
        Self { id, status: Pass, summary, cause: None, fix: None }
    }

    /// Returns the result of a `doctor` check that could not be run, with the reason.
    pub fn skipped(id: &'static str, why: impl Into<String>) -> Self {
        Self { status: Verdict::Skip, cause: Some(why.into()), ..Self::passed(id) }
    }

    /// Overrides the verdict of a `doctor` check's result. Without an override, a check that did not pass gets its
    /// default verdict.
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

/// Adds a passing result for each `doctor` check of a running agent that has no result in `found`, and sorts the
/// results worst first.
pub fn examined(mut found: Vec<Check>) -> Vec<Check> {
    let holds = |id: &str| !found.iter().any(|check| check.id == id);
    let passed: Vec<Check> = OF_AGENT.iter().filter(|(id, ..)| holds(id)).map(|(id, ..)| Check::passed(id)).collect();
    found.extend(passed);
    found.order_by_key(|check| (check.status, OF_AGENT.iter().position(|(id, ..)| *id == check.id)));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_check_has_a_result_and_the_worst_comes_first() {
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
