//! The notation in which the chains are written, and the table that collects them.

use crate::kernel::{
    Action, Chain, ChainKind, Elements, Expression, Family, Hook, Match, Rule, Set, Table, captures::Captured,
};
use arctic_core::model::hex;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// Lists the rules of a chain. An entry is a rule, or an `Option`, an array or a `Vec` of entries.
macro_rules! rules {
    ($($entry:expr),* $(,)?) => {{
        let mut list: Vec<$crate::kernel::Rule> = Vec::new();
        $($crate::kernel::ruleset::draft::Entry::append_to($entry, &mut list);)*
        list
    }};
}
pub(super) use rules;

pub(super) trait Entry {
    fn append_to(self, list: &mut Vec<Rule>);
}

impl Entry for Rule {
    fn append_to(self, list: &mut Vec<Rule>) {
        list.push(self);
    }
}

impl<I: IntoIterator<Item: Entry>> Entry for I {
    fn append_to(self, list: &mut Vec<Rule>) {
        self.into_iter().for_each(|entry| entry.append_to(list));
    }
}

pub(super) fn rule(matches: impl Into<Vec<Match>>, actions: impl Into<Vec<Action>>, comment: &str) -> Rule {
    let action = match <[Action; 1]>::try_from(actions.into()) {
        Ok([only]) => only,
        Err(several) => Action::Sequence(several),
    };
    Rule { matches: matches.into(), action, comment: comment.to_owned() }
}

pub(super) fn accept(matches: impl Into<Vec<Match>>, comment: &str) -> Rule {
    rule(matches, [Action::Accept], comment)
}

pub(super) fn discard(matches: impl Into<Vec<Match>>, comment: &str) -> Rule {
    rule(matches, [Action::Drop], comment)
}

pub(super) fn go_back(matches: impl Into<Vec<Match>>, comment: &str) -> Rule {
    rule(matches, [Action::Return], comment)
}

/// A rule that only leads to another chain has no comment, because that chain's name says enough.
pub(super) fn jump(matches: impl Into<Vec<Match>>, chain: &str) -> Rule {
    rule(matches, [Action::Jump(chain.to_owned())], "")
}

pub(super) fn goto(matches: impl Into<Vec<Match>>, chain: &str) -> Rule {
    rule(matches, [Action::goto(chain)], "")
}

pub(super) fn in_both_families<T>(entry: impl FnMut(Family) -> T) -> [T; 2] {
    Family::BOTH.map(entry)
}

/// A table with every chain and set that a host might need.
pub(super) struct Draft(Table);

impl Draft {
    pub(crate) fn new(name: &'static str) -> Self {
        Self(Table { name, sets: vec![], chains: vec![] })
    }

    pub(crate) fn set(&mut self, name: &str, elements: Elements) {
        self.0.sets.push(Set::new(name, elements));
    }

    pub(crate) fn base(&mut self, name: &str, kind: ChainKind, hook: Hook, priority: i32, rules: Vec<Rule>) {
        self.0.chains.push(Chain::base(name, kind, hook, priority, rules));
    }

    pub(crate) fn chain(&mut self, name: &str, rules: Vec<Rule>) {
        self.0.chains.push(Chain::regular(name, rules));
    }

    /// Adds the maps and chains of compiled routes, and returns the rules that lead to them.
    pub(crate) fn include(&mut self, routes: Captured) -> Vec<Rule> {
        self.0.sets.extend(routes.maps);
        self.0.chains.extend(routes.chains);
        rules![routes.by_interface, routes.rules]
    }

    /// Returns what this host needs of the table. That leaves out the rules that its kernel cannot run, empty base chains, and
    /// the chains and sets that no packet can reach.
    pub(crate) fn finish(self, lacks: &BTreeSet<Expression>) -> Table {
        let Self(mut table) = self;
        for chain in &mut table.chains {
            chain.rules.retain(|rule| !lacks.iter().any(|expression| rule.needs(*expression)));
        }
        table.chains.retain(|chain| chain.base.is_none() || !chain.rules.is_empty());

        let reached = table.chains_reached_from(&Hook::ALL);
        table.chains.retain(|chain| reached.contains(&chain.name));

        let mut used = BTreeSet::new();
        used.extend(table.chains.iter().flat_map(|chain| &chain.rules).flat_map(Rule::sets));
        table.sets.retain(|set| used.contains(set.name.as_str()));

        name_by_content(&mut table);
        table
    }
}

/// Appends a digest to the names of the sets that follow from the routes. A ruleset that was saved with other routes could not be
/// loaded otherwise, because the kernel refuses an overlapping interval, or a second verdict for a key.
fn name_by_content(table: &mut Table) {
    const DIGEST_BYTES: usize = 3;

    let mut new_names = BTreeMap::new();
    for set in &mut table.sets {
        if matches!(set.elements, Elements::Networks(..) | Elements::Jumps { .. }) {
            let digest = Sha256::digest(format!("{:?}", set.elements));
            let new_name = format!("{}_{}", set.name, hex(&digest[..DIGEST_BYTES]));
            new_names.insert(std::mem::replace(&mut set.name, new_name.clone()), new_name);
        }
    }

    let rename = |name: &mut String| {
        if let Some(new_name) = new_names.get(name) {
            name.clone_from(new_name);
        }
    };
    for rule in table.chains.iter_mut().flat_map(|chain| &mut chain.rules) {
        for condition in &mut rule.matches {
            if let Match::SourceIn(_, set) | Match::DestIn(_, set) = condition {
                rename(set);
            }
        }
        let actions = match &mut rule.action {
            Action::Sequence(actions) => actions.as_mut_slice(),
            only => std::slice::from_mut(only),
        };
        for action in actions {
            if let Action::JumpBy { map, .. } = action {
                rename(map);
            }
        }
    }
}
