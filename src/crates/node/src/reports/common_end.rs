//! Turns the same fault on many paths of one host into one problem of that host. Otherwise one closed port among fifty sites
//! would be a hundred problems.

use super::{Host, report::Problem};
use arctic_api_types::responses::Severity;
use arctic_core::model::{OrderBy, PeerId, shell_word};
use std::collections::{BTreeMap, BTreeSet};

/// A fault is summarized once it affects as many paths of one host as half the number of hosts, clamped to these two bounds.
const PATHS_MIN: usize = 3;
const PATHS_ENOUGH: usize = 8;
const FAULTS: [(&str, Severity, &str); 4] = [
    ("path.api", Severity::Fail, "do not work"),
    ("path.tunnel", Severity::Fail, "carry no UDP, so traffic falls back to TCP"),
    ("path.mtu", Severity::Warn, "are MTU black holes"),
    ("path.loss", Severity::Warn, "lose packets"),
];

pub(super) fn summarize(hosts: &mut [Host]) {
    list_offers_once(hosts);
    let needed = (hosts.len() / 2).clamp(PATHS_MIN, PATHS_ENOUGH);
    for (check, severity, fault) in FAULTS {
        let mut summaries = BTreeMap::new();
        while let Some((paths, end)) = commonest_end(hosts, check).filter(|(paths, _)| *paths >= needed) {
            for Host { id, report, .. } in &mut *hosts {
                report.problems.retain(|p| p.id != check || p.peer.is_none_or(|peer| peer != end && *id != end));
            }
            summaries.insert(end, format!("its paths to {paths} peers {fault}"));
        }
        for Host { id, name, report, .. } in &mut *hosts {
            let Some(cause) = summaries.remove(id) else { continue };
            let fix = format!("arctic doctor --peer {}", shell_word(name));
            report.problems.push(Problem { id: check.to_owned(), severity, cause, fix, peer: Some(*id) });
            report.problems.order_by_key(|problem| problem.severity);
        }
    }
}

/// Lists each wrong offer once, although every host declines it: at the offering host, or else at the first that declines it.
fn list_offers_once(hosts: &mut [Host]) {
    let network = |problem: &Problem, start| {
        let rest = problem.cause.strip_prefix(start).filter(|_| problem.id == "site.offers")?;
        rest.split([' ', ',']).next().map(str::to_owned)
    };
    let problems = hosts.iter().flat_map(|host| host.report.problems.iter().map(|problem| (&host.name, problem)));
    let own = Vec::from_iter(problems.filter_map(|(name, problem)| {
        Some(format!(" {}, which {name} offers", network(problem, "this host offers ")?))
    }));
    let mut listed = BTreeSet::new();
    for host in hosts {
        host.report.problems.retain(|problem| {
            network(problem, "this host has no route for ").is_none()
                || !own.iter().any(|offer| problem.cause.contains(offer)) && listed.insert(problem.cause.clone())
        });
    }
}

/// Finds the host with the most paths that fail `check`, and returns `(number of failing paths, host)`.
fn commonest_end(hosts: &[Host], check: &str) -> Option<(usize, PeerId)> {
    let mut others = BTreeMap::<PeerId, BTreeSet<PeerId>>::new();
    for host in hosts {
        for peer in host.report.problems.iter().filter(|problem| problem.id == check).filter_map(|problem| problem.peer)
        {
            others.entry(host.id).or_default().insert(peer);
            others.entry(peer).or_default().insert(host.id);
        }
    }
    others.into_iter().map(|(end, others)| (others.len(), end)).max()
}

#[cfg(test)]
mod tests {
    use super::{
        super::report::{Report, tests::problem},
        *,
    };

    #[test]
    fn a_fault_on_many_paths_is_one_problem_and_another_path_stays_apart() {
        let id = |n: u8| PeerId::from_bytes([n; 16]);
        let mut hosts =
            [(1, vec![2, 3]), (2, vec![1]), (3, vec![1]), (4, vec![1, 5]), (5, vec![])].map(|(n, peers)| {
                let lossy = |peer| Problem { id: "path.loss".into(), peer: Some(id(peer)), ..problem("one path") };
                let report = Report { problems: peers.into_iter().map(lossy).collect(), ..Report::default() };
                Host {
                    id: id(n),
                    name: String::new(),
                    is_reachable: true,
                    as_of: None,
                    report,
                    missing_endpoints: vec![],
                }
            });
        summarize(&mut hosts);
        let causes = hosts.map(|host| String::from_iter(host.report.problems.into_iter().map(|problem| problem.cause)));
        assert_eq!(causes, ["its paths to 3 peers lose packets", "", "", "one path", ""]);
    }
}
