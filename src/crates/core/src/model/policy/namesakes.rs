//! Extends a `deny` rule to a host that takes the name of a denied peer, as a replacement does (sites.md §2).

use super::{PeerId, Policy, PolicyPeer};
use crate::model::{CollectMap, name_key};
use std::collections::{BTreeMap, BTreeSet};

impl Policy {
    /// Adds each member to the `deny` rules that name a peer with the same name, unless `peers` already lists it under that name.
    pub fn deny_namesakes(&mut self, members: &BTreeMap<PeerId, PolicyPeer>) {
        let names = self.name_keys();
        for (id, member) in members {
            let name = name_key(&member.name);
            if names.get(id) != Some(&name) {
                self.deny_with(*id, member, |named| names.get(named) == Some(&name));
            }
        }
    }

    /// Handles members that share a name with a denied peer, in a policy that root has written to replace `old`. If the
    /// denied peer is still a member, root has chosen between the two, so the other is not denied. If it has left, the rule
    /// keeps denying the member that took its name.
    pub fn settle_namesakes(&mut self, old: &Policy, members: &BTreeMap<PeerId, PolicyPeer>) {
        let names = self.name_keys();
        let denied: BTreeSet<PeerId> = self.denied_groups().flatten().copied().collect();
        for (id, member) in members {
            let known = old.peers.get(id).unwrap_or(member);
            let name = name_key(&known.name);
            for named in denied.iter().filter(|named| *named != id && names.get(named) == Some(&name)) {
                self.peers.entry(*id).or_insert_with(|| known.clone());
                let was_denied = old.denied_groups().any(|from| from.contains(named) && from.contains(id));
                if was_denied && !members.contains_key(named) {
                    self.deny_with(*id, known, |other| other == named);
                }
            }
        }
        self.deny_namesakes(members);
    }

    /// Adds a peer to every `deny` rule that names a peer which `is_model` accepts.
    fn deny_with(&mut self, id: PeerId, peer: &PolicyPeer, is_model: impl Fn(&PeerId) -> bool) {
        for rule in self.rules.iter_mut().filter(|rule| !rule.allows) {
            if rule.from.iter().any(&is_model) && !rule.from.contains(&id) {
                rule.from.push(id);
                self.peers.entry(id).or_insert_with(|| peer.clone());
            }
        }
    }

    fn denied_groups(&self) -> impl Iterator<Item = &Vec<PeerId>> {
        self.rules.iter().filter(|rule| !rule.allows).map(|rule| &rule.from)
    }

    pub(super) fn name_keys(&self) -> BTreeMap<PeerId, String> {
        let peers = self.peers.iter().filter(|(_, entry)| entry.network().is_none());
        peers.map(|(id, peer)| (*id, name_key(&peer.name))).collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{members, parse, peer, tcp};
    use super::*;

    const RULES: &str = "allow\ndeny from lima";

    fn allows(policy: &Policy, n: u8) -> bool {
        policy.check(peer(n).0, &peer(n).1, tcp("10.0.0.1:1")).is_ok()
    }

    #[test]
    fn a_replacement_stays_denied_after_a_rename_and_when_the_old_rules_are_written_again() {
        for at_its_join in [&[(2, "LIMA")][..], &[(1, "lima"), (2, "lima")]] {
            let (mut policy, renamed) = (parse(RULES).unwrap(), members(&[(2, "quito"), (3, "oslo")]));
            policy.deny_namesakes(&members(at_its_join));
            policy.deny_namesakes(&renamed);
            let mut again = parse(RULES).unwrap();
            again.settle_namesakes(&policy, &renamed);
            assert_eq!(again, policy);
            assert!(!allows(&policy, 1) && !allows(&policy, 2) && allows(&policy, 3));
        }
    }

    #[test]
    fn a_replacement_inherits_no_allow_rule() {
        let mut policy = parse("allow from lima").unwrap();
        policy.deny_namesakes(&members(&[(2, "lima")]));
        assert!(!allows(&policy, 2));
    }

    #[test]
    fn denying_an_impostor_by_id_never_denies_the_peer_whose_name_it_took() {
        let mut old = Policy::default();
        for now in [&[(1, "lima"), (2, "lima")][..], &[(1, "tokyo"), (0, "tokyo"), (2, "lima")], &[(2, "lima")]] {
            old.deny_namesakes(&members(now));
            let mut new = parse(RULES).unwrap();
            new.settle_namesakes(&old, &members(now));
            assert!(allows(&new, 0) && !allows(&new, 1) && allows(&new, 2));
            old = new;
        }
    }
}
