use super::*;
use arctic_core::model::{Destination, Rng, SigningKey};
use std::time::Duration;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn peer(n: u32) -> PeerId {
    PeerId::from_bytes([n as u8; 16])
}

/// Reads rules such as `a80 d22-25`, which allow and deny TCP ports.
fn policy(short: &str) -> Option<Policy> {
    let line =
        |word: &str| format!("{} ports tcp/{}", if word.starts_with('a') { "allow" } else { "deny" }, &word[1..]);
    let lines = Vec::from_iter(short.split_whitespace().map(line));
    (short != "none").then(|| Policy::parse(lines.iter().map(String::as_str), &|_| Err(String::new())).unwrap())
}

fn change(state: &PolicyState, writer: u32) -> Change {
    Change { at: NOW, id: state.next_edit(writer), peer: peer(writer), actor: String::new(), summary: String::new() }
}

/// Adds a rule (`+a80`), deletes one (`-a80`), or replaces the policy.
fn edit(state: &PolicyState, writer: u32, what: &str) -> PolicyState {
    let Some(rule) = what.strip_prefix(['+', '-']) else { return state.replaced(change(state, writer), policy(what)) };
    let (rule, mut new) = (policy(rule).unwrap().rules.remove(0), state.policy().unwrap_or_default());
    let intent = if what.starts_with('+') { Intent::Add } else { Intent::Delete }(rule_digest(&rule));
    new.rules.retain(|other| *other != rule);
    new.rules.extend(what.starts_with('+').then_some(rule));
    state.edited(change(state, writer), Some(new), intent)
}

fn first(rules: &str) -> PolicyState {
    edit(&PolicyState::default(), 9, rules)
}

#[track_caller]
fn assert_rules(state: &PolicyState, expected: &str) {
    let texts = |policy: Policy| BTreeSet::from_iter(policy.rules.iter().map(|rule| policy.text_of(rule)));
    assert_eq!(state.policy().map(texts), policy(expected).map(texts));
}

#[test]
fn simultaneous_edits_are_all_kept_unless_one_opens_what_the_other_closes() {
    for (base, one, other, expected, left_out) in [
        ("a1-9", "+d1", "+d2", "a1-9 d1 d2", 0),
        ("a1", "+a2", "+a3", "a1 a2 a3", 0),
        ("a1 a2", "-a1", "+a3", "a2 a3", 0),
        ("a1-9 d1", "-d1", "+d2", "a1-9 d2", 0),
        ("a1-9 d1", "-d1", "+d1", "a1-9 d1", 0),
        ("a1-9 d1-5 d1", "-d1", "-d1-5", "a1-9 d1-5 d1", 0),
        ("a1-9", "a1-5", "a4-9", "a4-5", 2),
        ("a1-9", "none", "+d2", "a1-9 d2", 0),
        ("a1-9", "a1-5", "+d2", "a1-5 d2", 0),
        ("a1-9", "-a1-9", "+a3", "", 1),
        ("a1 d3", "-d3", "+a3", "a1", 1),
        ("none", "a1-9 d1", "a2-3", "a2-3 d1", 1),
    ] {
        let merged = edit(&first(base), 1, one).merged(&edit(&first(base), 2, other));
        assert_rules(&merged, expected);
        assert_eq!(
            (merged.left_out.len(), merged.combined),
            (left_out, [peer(1), peer(2)].into()),
            "{one} and {other}"
        );
    }
}

#[test]
fn a_revert_keeps_the_later_edits_of_others() {
    let after = edit(&first("a1-9 d1"), 1, "a1-9 d2");
    for (later, expected) in [("+d3", "a1-9 d1 d3"), ("+d2", "a1-9 d1 d2"), ("-a1-9", "d1"), ("none", "none")] {
        assert_rules(&edit(&after, 2, later).reverted(change(&after, 3), policy("a1-9 d1"), &after), expected);
    }
}

#[test]
fn a_migrated_policy_replaces_only_what_its_author_had_seen() {
    let base = first("a1-9 d1");
    let old = |set_at, rules| WholePolicy { set_at, set_by: peer(5), policy: policy(rules) };
    let (next, later) = (base.stamp.unwrap().0.plus(Duration::from_millis(1)), NOW.plus(Duration::from_secs(1)));
    for (state, old, joined_at, expected) in [
        (base.clone(), old(next, "none"), None, "none"),
        (edit(&base, 1, "+d2"), old(next, "a1-9 d3"), None, "a1-9 d1 d2 d3"),
        (base.clone(), old(NOW, "a20"), Some(later), "a1-9 d1"),
        (PolicyState::default(), old(NOW, "a1-9 d2"), None, "a1-9 d2"),
        (base.clone(), old(next.plus(Duration::from_secs(86_400)), "a1-9 d4"), None, "a1-9 d1 d4"),
        (old(NOW, "a1 d2").without_history(), old(later, "a2"), None, "a2"),
        (old(later, "a2").without_history(), old(NOW, "a1 d2"), None, "a2"),
    ] {
        assert_rules(&state.migrated(vec![old], |_| joined_at), expected);
    }
}

/// The model knows exactly which guards each copy has seen, and which of them were ended.
#[test]
fn copies_converge_and_keep_every_guard_that_no_informed_edit_has_ended() {
    let key = SigningKey::from_seed([1; 32]).public();
    let denies = |state: &PolicyState, port: u64| {
        let to = Destination::tcp(([10, 0, 0, 1], port as u16).into());
        state.policy().is_some_and(|policy| policy.check(peer(0), &key, to).is_err())
    };
    for seed in 0..=255 {
        let mut rng = Rng::from_seed([seed; 32]);
        let (mut copies, mut guards) = (vec![first("a1-4"); 4], Vec::<(EditId, u64)>::new());
        for _ in 0..60 {
            let (at, from, low) = (rng.below(4) as usize, rng.below(4) as usize, 1 + rng.below(4));
            let (high, old) = (low + rng.below(2), copies[at].clone());
            let verb = ["+a", "-d", "+d", "-a", "a", "none", "", "", "", ""][rng.below(10) as usize];
            copies[at] = match verb {
                "" => old.merged(&copies[from]),
                "none" => edit(&old, at as u32 + 1, verb),
                _ => edit(&old, at as u32 + 1, &format!("{verb}{low}-{high}")),
            };
            for port in (1..=5).filter(|_| !verb.is_empty()) {
                let is_named = (low..=high).contains(&port);
                if verb == "none" || is_named && ["+a", "-d", "a"].contains(&verb) {
                    guards.retain(|(id, guarded)| *guarded != port || !old.has_seen(*id));
                } else if denies(&copies[at], port) && (!denies(&old, port) || verb == "a" || verb == "+d" && is_named)
                {
                    guards.push((old.next_edit(at as u32 + 1), port));
                }
            }
            assert!(
                guards.iter().all(|(id, port)| !copies[at].has_seen(*id) || denies(&copies[at], *port)),
                "seed {seed}"
            );
        }
        for _ in 0..4 {
            copies = copies.iter().map(|own| copies.iter().fold(own.clone(), |own, other| own.merged(other))).collect();
        }
        assert!(copies.iter().all(|copy| *copy == copies[0]), "seed {seed}");
        assert_eq!(serde_json::from_value::<PolicyState>(serde_json::json!(copies[0])).unwrap(), copies[0]);
    }
}
