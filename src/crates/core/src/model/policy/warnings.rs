//! Finds the rules that do not do what their text suggests (sites.md §2).

use super::{
    PeerId, Policy, PolicyPeer, PolicyRule,
    coverage::{Area, Search, areas},
    quoted,
};
use crate::model::{clip, name_key};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// No host delivers traffic to these networks, whatever its policy says.
const NEVER_DELIVERED: [&str; 8] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/4",
    "255.255.255.255/32",
    "::/127",
    "fe80::/10",
    "ff00::/8",
];

impl Policy {
    /// Returns the warnings about each rule, in the order of the rules. `host` is the member whose policy this is.
    pub fn warnings(&self, host: PeerId, members: &BTreeMap<PeerId, PolicyPeer>) -> Vec<Vec<String>> {
        let never: Vec<IpNet> = NEVER_DELIVERED.iter().filter_map(|net| net.parse().ok()).collect();
        let mut denied: BTreeMap<Option<PeerId>, Vec<Area<'_>>> = BTreeMap::new();
        for rule in self.rules.iter().filter(|rule| !rule.allows) {
            self.sources(rule, members)
                .into_iter()
                .for_each(|source| denied.entry(source).or_default().extend(areas(rule)));
        }
        let mut search = Search::new();
        let mut is_overridden = |rule: &PolicyRule| {
            let sources = self.sources(rule, members);
            !sources.is_empty()
                && sources.iter().all(|source| {
                    let lists = [denied.get(&None), source.and(denied.get(source))];
                    areas(rule).all(|area| search.covers(lists.into_iter().flatten().flatten(), area))
                })
        };
        let names = self.name_keys();
        let of_rule = |rule: &PolicyRule| {
            let mut warnings = self.peer_warnings(rule, &names, members);
            if rule.from == [host] {
                warnings.push("it can never match, because a policy applies only to other peers".to_owned());
            } else if areas(rule).all(|(net, _)| never.iter().any(|special| special.contains(&net))) {
                warnings.push("it can never match, because no host delivers to such addresses".to_owned());
            } else if rule.allows && is_overridden(rule) {
                warnings.push(
                    "it can never match, because deny rules refuse all of its traffic, wherever they stand".to_owned(),
                );
            }
            warnings
        };
        self.rules.iter().map(of_rule).collect()
    }

    fn peer_warnings(
        &self,
        rule: &PolicyRule,
        names: &BTreeMap<PeerId, String>,
        members: &BTreeMap<PeerId, PolicyPeer>,
    ) -> Vec<String> {
        let mut by_name: BTreeMap<&String, BTreeSet<PeerId>> = BTreeMap::new();
        for (id, name) in rule.from.iter().filter_map(|id| names.get_key_value(id)) {
            by_name.entry(name).or_default().insert(*id);
        }
        let about = |(key, ids): (&String, BTreeSet<PeerId>)| {
            let name = quoted(&clip(&self.peers[ids.first()?].name));
            let member = |id| members.get(id).filter(|now| !rule.allows || now.public_key == self.peers[id].public_key);
            let present: Vec<&PolicyPeer> = ids.iter().filter_map(member).collect();
            let now = Vec::from_iter(present.iter().map(|peer| quoted(&peer.name))).join(" and ");
            let has_name = |peer: &PolicyPeer| name_key(&peer.name) == *key;
            if present.is_empty() {
                Some(format!("{name} has left the cluster"))
            } else if present.len() < ids.len() {
                Some(format!("{name} has left the cluster, and the rule now applies to its replacement {now}"))
            } else if ids.len() > 1 {
                Some(format!("it applies to {} peers that have had the name {name}", ids.len()))
            } else {
                let is_misleading = !has_name(present[0]) && members.values().any(has_name);
                is_misleading.then(|| format!("{name} means the peer that is now named {now}"))
            }
        };
        by_name.into_iter().filter_map(about).collect()
    }

    /// Returns the members and the networks that a rule names. `None` stands for every peer.
    fn sources(&self, rule: &PolicyRule, members: &BTreeMap<PeerId, PolicyPeer>) -> BTreeSet<Option<PeerId>> {
        let counts =
            |id: &&PeerId| members.contains_key(id) || self.peers.get(id).and_then(PolicyPeer::network).is_some();
        rule.from.iter().filter(counts).map(|id| Some(*id)).chain(rule.from.is_empty().then_some(None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{members, parse, peer, tcp};
    use crate::model::Rng;

    fn first_warnings(rules: &str, now: &[(u8, &str)]) -> String {
        let mut policy = parse(rules).unwrap();
        policy.deny_namesakes(&members(now));
        policy.warnings(peer(9).0, &members(now))[0].join("; ")
    }

    #[test]
    fn a_rule_is_marked_if_a_name_in_it_no_longer_means_what_it_did() {
        for (rule, now, warning) in [
            ("deny from lima", &[(1, "quito")][..], ""),
            ("allow from lima", &[(2, "lima")], "lima has left the cluster"),
            (
                "deny from lima",
                &[(2, "lima")],
                "lima has left the cluster, and the rule now applies to its replacement lima",
            ),
            ("deny from lima", &[(1, "lima"), (2, "lima")], "it applies to 2 peers that have had the name lima"),
            ("allow from lima", &[(1, "old"), (2, "lima")], "lima means the peer that is now named old"),
        ] {
            assert_eq!(first_warnings(rule, now), warning);
        }
    }

    #[test]
    fn a_catch_all_deny_rule_and_an_address_without_its_prefix_are_noticed() {
        for rules in [
            "allow\ndeny",
            "allow to 10.0.0.0/8\ndeny to 0.0.0.0/0",
            "allow ports icmp,53\ndeny ports icmp,udp\ndeny ports tcp",
            "deny to 0.0.0.0",
        ] {
            assert!(first_warnings(rules, &[]).contains("can never match"), "{rules}");
        }
        assert_eq!(first_warnings("allow\ndeny to 0.0.0.0/0,::5\ndeny ports tcp", &[]), "");
    }

    #[test]
    fn an_allow_rule_is_marked_exactly_if_it_lets_no_packet_pass() {
        let mut rng = Rng::from_seed([1; 32]);
        let mut rule = |action: &str| {
            let [from, to, ports] = rng.bytes::<3>().map(usize::from);
            let from = ["any", "tokyo", "lima", "tokyo,lima"][from % 4];
            let (to, ports) = (["0/30", "0/31", "2/31", "2", "3"][to % 5], ["1-3", "1", "2-3", "1,3"][ports % 4]);
            format!("{action} from {from} to 10.0.0.{to} ports {ports}\n")
        };
        for _ in 0..300 {
            let rules = ["allow", "deny", "deny", "deny", "deny", "deny", "deny"].map(&mut rule).concat();
            let policy = parse(&rules).unwrap();
            let passes = (0..3).map(peer).any(|(id, key)| {
                (0..12).any(|n| policy.check(id, &key, tcp(&format!("10.0.0.{}:{}", n % 4, n / 4 + 1))).is_ok())
            });
            assert_eq!(first_warnings(&rules, &[(0, "tokyo"), (1, "lima")]).is_empty(), passes, "{rules}");
        }
    }

    #[test]
    fn a_policy_is_open_however_it_spells_everything() {
        for rules in ["allow", "allow to 0.0.0.0/0,::/0", "allow to ::/0,0.0.0.0/1\nallow to 128.0.0.0/1"] {
            assert!(parse(rules).unwrap().allows_everything(), "{rules}");
        }
        for rules in ["", "allow to ::/0", "allow from lima", "allow ports tcp", "allow\ndeny to 10.0.0.1"] {
            assert!(!parse(rules).unwrap().allows_everything(), "{rules}");
        }
    }
}
