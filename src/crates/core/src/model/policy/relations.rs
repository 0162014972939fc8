//! Compares the traffic that rules match. When in doubt, a function says that one rule does not cover another, or that they
//! overlap.

use super::{Policy, PolicyRule, Ports};
use crate::wire::ip::TCP;
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::ops::RangeInclusive;

/// Returns a digest of 48 bits, which a JSON number can hold.
pub fn short_digest(bytes: impl AsRef<[u8]>) -> u64 {
    Sha256::digest(bytes)[..6].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Identifies a rule, whatever the order within its lists.
pub fn rule_digest(rule: &PolicyRule) -> u64 {
    let mut sorted = rule.clone();
    sorted.from.sort();
    sorted.to.sort();
    sorted.to.dedup();
    short_digest(sorted.text(|id| id.to_string()))
}

/// Returns a digest of the policy, by which a conditional request names the version that it replaces. Peers count mainly by
/// name, so the digest stays the same when a rule is extended to a new peer of the same name.
pub fn version_of(policy: Option<&Policy>) -> u64 {
    let Some(policy) = policy else { return 0 };
    let names = policy.name_keys();
    let line = |rule: &PolicyRule| {
        let first = rule.from.first().map(ToString::to_string).unwrap_or_default();
        format!("{} {first}\n", rule.text(|id| names.get(&id).cloned().unwrap_or_else(|| id.to_string())))
    };
    short_digest(String::from_iter(policy.rules.iter().map(line)))
}

fn ports_of(rule: &PolicyRule) -> Vec<(u8, RangeInclusive<u16>)> {
    rule.ports.entries().map(|(protocol, range)| (protocol, range.unwrap_or(0..=u16::MAX))).collect()
}

/// Returns whether `wide` matches everything that `narrow` does.
pub fn covers(wide: &PolicyRule, narrow: &PolicyRule) -> bool {
    fn all<T>(wide: &[T], narrow: &[T], contains: impl Fn(&T, &T) -> bool) -> bool {
        wide.is_empty()
            || !narrow.is_empty() && narrow.iter().all(|inner| wide.iter().any(|outer| contains(outer, inner)))
    }
    all(&wide.to, &narrow.to, |outer, inner| outer.contains(inner))
        && all(&wide.from, &narrow.from, PartialEq::eq)
        && all(&ports_of(wide), &ports_of(narrow), |(a, outer), (b, inner)| {
            a == b && outer.contains(inner.start()) && outer.contains(inner.end())
        })
}

/// Returns whether some traffic matches both rules. Their `from` clauses must not have networks.
pub fn overlap(one: &PolicyRule, other: &PolicyRule) -> bool {
    fn any<T>(one: &[T], other: &[T], meet: impl Fn(&T, &T) -> bool) -> bool {
        one.is_empty() || other.is_empty() || one.iter().any(|a| other.iter().any(|b| meet(a, b)))
    }
    any(&one.to, &other.to, |a: &IpNet, b| a.contains(b) || b.contains(a))
        && any(&one.from, &other.from, PartialEq::eq)
        && any(&ports_of(one), &ports_of(other), |(a, one), (b, other)| {
            a == b && one.start() <= other.end() && other.start() <= one.end()
        })
}

/// Returns an `allow` rule for traffic that both rules match.
pub fn intersection(one: &PolicyRule, other: &PolicyRule) -> Option<PolicyRule> {
    fn common<T: Clone>(one: &[T], other: &[T], meet: impl Fn(&T, &T) -> Option<T>) -> Option<Vec<T>> {
        if one.is_empty() || other.is_empty() {
            return Some([one, other].concat());
        }
        Some(Vec::from_iter(one.iter().flat_map(|a| other.iter().filter_map(|b| meet(a, b)))))
            .filter(|both| !both.is_empty())
    }
    let to = common(&one.to, &other.to, |a, b| if a.contains(b) { Some(*b) } else { b.contains(a).then_some(*a) })?;
    let from = common(&one.from, &other.from, |a, b| (a == b).then_some(*a))?;
    let ports = common(&ports_of(one), &ports_of(other), |(a, one), (b, other)| {
        Some((*a, *one.start().max(other.start())..=*one.end().min(other.end())))
            .filter(|(_, both)| a == b && !both.is_empty())
    })?;
    let texts = Vec::from_iter(ports.into_iter().map(|(protocol, range)| match range.into_inner() {
        (0, u16::MAX) => format!("ip/{protocol}"),
        (first, last) => format!("{}/{first}-{last}", if protocol == TCP { "tcp" } else { "udp" }),
    }));
    let ports = if texts.is_empty() { Ports::ANY } else { texts.join(",").parse().ok()? };
    Some(PolicyRule { allows: true, from, to, ports })
}

/// Returns whether no `allow` rule is left once those that a `deny` rule covers are ignored.
pub fn refuses_everything(policy: &Policy) -> bool {
    let is_denied = |allowed| policy.rules.iter().any(|rule| !rule.allows && covers(rule, allowed));
    policy.rules.iter().filter(|rule| rule.allows).all(is_denied)
}

#[cfg(test)]
mod tests {
    use super::{super::tests::parse, *};

    #[test]
    fn rules_are_compared_in_every_clause() {
        for (denied, allowed, is_covered, overlaps) in [
            ("", "to 10.0.0.0/8", true, true),
            ("to 10.0.0.0/8", "", false, true),
            ("to 10.0.0.0/8", "from lima to 10.1.0.0/16 ports icmp", true, true),
            ("to 10.0.0.0/8", "to 10.1.0.0/16,fd00::/8", false, true),
            ("from lima", "from tokyo", false, false),
            ("ports tcp/1-99", "ports tcp/80", true, true),
            ("ports tcp/1-99", "ports tcp/99-100", false, true),
            ("ports tcp", "ports udp/80", false, false),
        ] {
            let policy = parse(&format!("deny {denied}\nallow {allowed}")).unwrap();
            let found = (refuses_everything(&policy), overlap(&policy.rules[0], &policy.rules[1]));
            assert_eq!(found, (is_covered, overlaps), "{denied} and {allowed}");
            let both = intersection(&policy.rules[0], &policy.rules[1]);
            assert_eq!(both.is_some_and(|both| policy.rules.iter().all(|rule| covers(rule, &both))), overlaps);
        }
    }
}
