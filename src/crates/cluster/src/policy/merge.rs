//! Merges two copies of a policy without allowing any traffic that an edit on either side has blocked.

use super::{Change, EditId, Entry, Intent, LOG_MAX, PolicyState};
use arctic_core::model::{
    CollectMap, POLICY_RULES_MAX, PeerId, Policy, PolicyRule, UnixTime,
    relations::{covers, intersection, overlap, rule_digest},
};

const LEFT_OUT_MAX: usize = 16;

impl PolicyState {
    /// Merges two copies. With three or more copies, the order of the merges can affect which `allow` rules are dropped. Hosts
    /// still converge, because they then merge each other's results, which can only remove rules.
    pub fn merged(&self, other: &Self) -> Self {
        if self == other {
            return self.clone();
        }
        let order = self.stamp.cmp(&other.stamp).then_with(|| self.digest().cmp(&other.digest()));
        let (high, low) = if order.is_ge() { (self, other) } else { (other, self) };
        let mut new = match (high.includes(low), low.includes(high)) {
            (true, false) => return high.clone(),
            (false, true) => low.clone(),
            (true, true) => high.with_rules_of(low),
            (false, false) => high.with_rules_of(low).with_history_of(low),
        };
        if new != *high {
            new.stamp_after(high.stamp);
        }
        new
    }

    fn with_rules_of(&self, other: &Self) -> Self {
        let mut new = self.clone();
        new.peers = other.peers.clone().into_iter().chain(new.peers).collect_map();
        if self.rules.is_none() || other.rules.is_none() {
            // If only one side has cleared the policy, keep the other side's rules, or what it has just denied would be allowed.
            return Self { rules: self.rules.clone().or(other.rules.clone()), ..new };
        }
        let [(mut rules, dropped_here), (more, dropped_there)] = [self.survivors(other), other.survivors(self)];
        let places = rules.iter().enumerate().map(|(place, entry)| (rule_digest(&entry.rule), place)).collect_map();
        for entry in more {
            let unknown = entry.tags.iter().filter(|(edit, _)| !self.has_seen(*edit));
            match places.get(&rule_digest(&entry.rule)) {
                Some(place) => rules[*place].tags.extend(unknown),
                None => rules.push(entry),
            }
        }
        add_common_parts(&mut rules, &dropped_here, other);
        add_common_parts(&mut rules, &dropped_there, self);
        let names = Policy { rules: vec![], peers: new.peers.clone() };
        let dropped = dropped_here.iter().chain(&dropped_there).map(|entry| names.text_of(&entry.rule));
        new.left_out = new.left_out.into_iter().chain(dropped).take(LEFT_OUT_MAX).collect();
        Self { rules: Some(rules), ..new }
    }

    /// Returns the rules that `other` has not deleted, as `(kept, dropped)`. An `allow` rule is dropped if it conflicts with an
    /// edit that only `other` has seen.
    fn survivors(&self, other: &Self) -> (Vec<Entry>, Vec<Entry>) {
        let theirs = other.entries().flat_map(|entry| entry.tags.iter().map(|tag| (*tag, &entry.rule))).collect_map();
        let remaining = self.entries().cloned().filter_map(|mut entry| {
            let is_relied_on = !entry.rule.allows && self.has_deleted_denial_of(&entry.rule, other);
            entry.tags.retain(|tag| is_relied_on || theirs.contains_key(tag) || !other.has_seen(tag.0));
            // Each host extends `deny` rules to new peers that have a denied name, so the sources of both copies are combined.
            for peer in entry.tags.iter().filter_map(|tag| theirs.get(tag)).flat_map(|rule| &rule.from) {
                if !entry.rule.from.contains(peer) {
                    entry.rule.from.push(*peer);
                }
            }
            (!entry.tags.is_empty()).then_some(entry)
        });
        remaining.partition(|entry| !entry.rule.allows || !self.is_contradicted(&entry.rule, other))
    }

    /// Returns whether this copy has deleted a `deny` rule that overlaps `denied`, in an edit that `other` has not seen. `denied`
    /// must then stay, because each side may have deleted one of the two rules while relying on the other.
    fn has_deleted_denial_of(&self, denied: &PolicyRule, other: &Self) -> bool {
        let mut deleted = self.deletions.iter().filter(|(edit, _)| !other.has_seen(*edit)).flat_map(|(_, rule)| rule);
        deleted.any(|rule| !rule.allows && overlap(rule, &self.without_networks(denied)))
    }

    /// Returns whether `other` has concurrently replaced the policy or deleted a rule that overlaps `allowed`, and has no `allow`
    /// rule that covers it. Deleted `deny` rules count too, because both edits together could allow traffic that neither did
    /// alone.
    fn is_contradicted(&self, allowed: &PolicyRule, other: &Self) -> bool {
        let mut deleted = other.deletions.iter().filter(|(edit, _)| !self.has_seen(*edit));
        let meets = |rule: &PolicyRule| overlap(rule, &self.without_networks(allowed));
        (other.was_replaced_since(self) || deleted.any(|(_, rule)| rule.as_ref().is_none_or(meets)))
            && !other.entries().any(|entry| entry.rule.allows && covers(&entry.rule, allowed))
    }

    fn with_history_of(mut self, other: &Self) -> Self {
        let changes = self.log.union(&other.log).filter(|change| self.has_seen(change.id) != other.has_seen(change.id));
        self.combined = changes.map(|change| change.peer).collect();
        self.deletions
            .extend(Vec::from_iter(other.deletions.iter().filter(|(edit, _)| !self.has_seen(*edit)).cloned()));
        self.hosts.extend(&other.hosts);
        self.replacements.extend(&other.replacements);
        self.left_out.extend(other.left_out.iter().cloned());
        self.log.extend(other.log.iter().cloned());
        self.shorten_log(LOG_MAX);
        for (writer, number) in &other.seen {
            let last = self.seen.entry(*writer).or_default();
            *last = (*last).max(*number);
        }
        self
    }
}

/// Adds to `rules` the part of each dropped `allow` rule that an `allow` rule of `other` also matches.
fn add_common_parts(rules: &mut Vec<Entry>, dropped: &[Entry], other: &PolicyState) {
    for entry in dropped {
        for rule in other
            .entries()
            .filter(|theirs| theirs.rule.allows)
            .filter_map(|theirs| intersection(&entry.rule, &theirs.rule))
        {
            if rules.len() < POLICY_RULES_MAX && !rules.iter().any(|kept| kept.rule.allows && covers(&kept.rule, &rule))
            {
                // Every host that makes this merge derives the same tags.
                let tags = entry.tags.iter().map(|(edit, _)| (*edit, rule_digest(&rule))).collect();
                rules.push(Entry { rule, tags });
            }
        }
    }
}

/// Merges two policies that have no history, and that both descend from `base`.
pub fn combine(base: Option<Policy>, one: Option<Policy>, other: Option<Policy>) -> Option<Policy> {
    if one == base || other == base {
        return if one == base { other } else { one };
    }
    let (at, peer) = (UnixTime::from_ms(0), PeerId::from_bytes([0; 16]));
    let change = |writer| Change { at, id: EditId(writer, 1), peer, actor: String::new(), summary: String::new() };
    let base = PolicyState::default().replaced(change(1), base);
    let edited = |writer, policy| base.edited(change(writer), policy, Intent::Delete(0));
    edited(2, one).merged(&edited(3, other)).policy()
}
