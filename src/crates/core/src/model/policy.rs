//! The delivery policy, with which a host limits the traffic that it delivers for other peers (sites.md §2).
//!
//! A rule is one line: `allow|deny [from PEER,…] [to NETWORK,…] [ports PORTS]`. The order of the rules has no effect.

use super::{Destination, PeerId, Ports, PortsError, PublicKey, clip, parse_route_cidr};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr};

pub const POLICY_RULES_MAX: usize = 2000;

/// Traffic is delivered if an `allow` rule matches it and no `deny` rule does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub rules: Vec<PolicyRule>,
    /// The peers that the rules name.
    pub peers: BTreeMap<PeerId, PolicyPeer>,
}

/// A peer as it was when the rule that names it was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyPeer {
    pub name: String,
    /// A host that presents the peer's id with another key gains nothing from the rules that allow the peer.
    pub public_key: PublicKey,
}

/// An empty list matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRule {
    pub allows: bool,
    pub from: Vec<PeerId>,
    pub to: Vec<IpNet>,
    pub ports: Ports,
}

/// Why a policy refuses traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// The `deny` rule at this index matches.
    Rule(usize),
    NotAllowed,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {problem}")]
pub struct PolicyError {
    pub line: usize,
    pub column: usize,
    pub problem: String,
}

/// Finds the peer that a word of a rule names, or says why it cannot.
pub type FindPeer<'a> = &'a dyn Fn(&str) -> Result<(PeerId, PolicyPeer), String>;

impl Policy {
    /// Checks traffic from the peer that has this id and key.
    pub fn check(&self, from: PeerId, key: &PublicKey, to: Destination) -> Result<(), Denial> {
        let is_same_host = self.peers.get(&from).is_some_and(|named| named.public_key == *key);
        let mut is_allowed = false;
        for (index, rule) in self.rules.iter().enumerate() {
            if !(rule.to.is_empty() || rule.to.iter().any(|net| net.contains(&to.ip))) {
                continue;
            }
            let is_from = |may_be_named| rule.from.is_empty() || (may_be_named && rule.from.contains(&from));
            // A fragment without a port is useless without the first fragment, whose port is checked.
            if rule.allows {
                is_allowed = is_allowed || (is_from(is_same_host) && rule.ports.may_match(to));
            } else if is_from(true) && rule.ports.matches(to) {
                return Err(Denial::Rule(index));
            }
        }
        if is_allowed { Ok(()) } else { Err(Denial::NotAllowed) }
    }

    pub fn allows_everything(&self) -> bool {
        let is_total = |rule: &PolicyRule| rule.from.is_empty() && rule.to.is_empty() && rule.ports.is_any();
        self.rules.iter().all(|rule| rule.allows) && self.rules.iter().any(is_total)
    }

    /// Returns the text of a rule, with the names of its peers.
    pub fn text_of(&self, rule: &PolicyRule) -> String {
        rule.text(|id| self.peers.get(&id).map_or_else(|| id.to_string(), |peer| peer.name.clone()))
    }

    /// Returns the rule behind a denial, or `default` if no rule matched.
    pub fn rule_of(&self, denial: Denial) -> String {
        match denial {
            Denial::Rule(index) => self.text_of(&self.rules[index]),
            Denial::NotAllowed => "default".to_owned(),
        }
    }

    /// Describes a denial as a clause, in which `host` names the peer whose policy this is.
    pub fn describe(&self, denial: Denial, host: &str) -> String {
        match denial {
            Denial::Rule(index) => {
                format!("rule {} in the policy of {host} refuses it: {}", index + 1, self.rule_of(denial))
            }
            Denial::NotAllowed => format!("no rule in the policy of {host} allows it"),
        }
    }

    /// Parses one rule from each line. Blank lines, and comments that begin with `#`, are skipped.
    pub fn parse<'a>(lines: impl IntoIterator<Item = &'a str>, find: FindPeer<'_>) -> Result<Self, PolicyError> {
        let mut policy = Self::default();
        for (index, line) in lines.into_iter().enumerate() {
            let at = |(column, problem)| PolicyError { line: index + 1, column, problem };
            let rule = parse_rule(&words(line), find, &mut policy.peers).map_err(at)?;
            policy.rules.extend(rule);
            if policy.rules.len() > POLICY_RULES_MAX {
                return Err(at((1, format!("a policy has at most {POLICY_RULES_MAX} rules"))));
            }
        }
        Ok(policy)
    }
}

impl PolicyRule {
    pub fn text(&self, name_of: impl Fn(PeerId) -> String) -> String {
        let clause = |keyword: &str, items: Vec<String>| match items.is_empty() {
            true => String::new(),
            false => format!(" {keyword} {}", items.join(",")),
        };
        let from = clause("from", self.from.iter().copied().map(name_of).collect());
        let to = clause("to", self.to.iter().map(IpNet::to_string).collect());
        let ports = if self.ports.is_any() { String::new() } else { format!(" ports {}", self.ports) };
        format!("{}{from}{to}{ports}", if self.allows { "allow" } else { "deny" })
    }
}

/// A word of a rule, or a problem with it, and its column.
type At<T> = (usize, T);

/// Splits a line at white space, except where that follows a comma.
fn words(line: &str) -> Vec<At<String>> {
    let (mut words, mut is_open) = (Vec::<At<String>>::new(), false);
    for (index, c) in line.chars().enumerate() {
        match words.last_mut().filter(|_| is_open) {
            Some((_, word)) if !c.is_whitespace() || word.trim_end().ends_with(',') => word.push(c),
            _ if c.is_whitespace() => is_open = false,
            _ if c == '#' => break,
            _ => {
                words.push((index + 1, c.to_string()));
                is_open = true;
            }
        }
    }
    words
}

fn parse_rule(
    words: &[At<String>],
    find: FindPeer<'_>,
    peers: &mut BTreeMap<PeerId, PolicyPeer>,
) -> Result<Option<PolicyRule>, At<String>> {
    let Some(((column, action), clauses)) = words.split_first() else { return Ok(None) };
    let allows = match action.to_ascii_lowercase().as_str() {
        "allow" => true,
        "deny" => false,
        _ => return Err((*column, format!("a rule begins with allow or deny, not `{}`", clip(action)))),
    };
    let mut rule = PolicyRule { allows, from: vec![], to: vec![], ports: Ports::ANY };
    let mut seen = Vec::new();
    for clause in clauses.chunks(2) {
        let (column, keyword) = (clause[0].0, clause[0].1.to_ascii_lowercase());
        if !["from", "to", "ports"].contains(&keyword.as_str()) {
            return Err((column, format!("expected from, to or ports, not `{}`", clip(&keyword))));
        }
        if seen.contains(&keyword) {
            return Err((column, format!("`{keyword}` occurs twice; separate its values with commas")));
        }
        let (column, value) = clause.get(1).ok_or_else(|| (column, format!("`{keyword}` needs a value")))?;
        match keyword.as_str() {
            "from" => {
                let found = list(*column, value, find)?;
                rule.from = found.iter().map(|(id, _)| *id).collect();
                peers.extend(found);
            }
            "to" => rule.to = list(*column, value, &parse_network)?,
            _ => rule.ports = value.parse().map_err(|e: PortsError| (column + e.offset, e.to_string()))?,
        }
        seen.push(keyword);
    }
    Ok(Some(rule))
}

fn list<T>(mut column: usize, text: &str, parse: &dyn Fn(&str) -> Result<T, String>) -> Result<Vec<T>, At<String>> {
    let mut items = Vec::new();
    for item in text.split(',').filter(|_| !text.eq_ignore_ascii_case("any")) {
        let indent = item.chars().take_while(|c| c.is_whitespace()).count();
        items.push(parse(item.trim()).map_err(|problem| (column + indent, problem))?);
        column += item.chars().count() + 1;
    }
    Ok(items)
}

/// An address stands for itself. An IPv4-mapped network is refused, because a `deny` rule with it would never match.
fn parse_network(text: &str) -> Result<IpNet, String> {
    let net = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| parse_route_cidr(text)).map_err(|e| e.to_string())?;
    match net.addr().to_canonical() == net.addr() {
        true => Ok(net),
        false => Err(format!("{net} is an IPv4-mapped network; write it as an IPv4 network")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::SigningKey;

    fn peer(n: u8) -> (PeerId, PublicKey) {
        (PeerId::from_bytes([n; 16]), SigningKey::from_seed([n; 32]).public())
    }

    fn parse(text: &str) -> Result<Policy, PolicyError> {
        Policy::parse(text.lines(), &|name| {
            let n = ["tokyo", "lima"].iter().position(|known| *known == name).ok_or("unknown peer")?;
            let (id, public_key) = peer(n as u8);
            Ok((id, PolicyPeer { name: name.to_owned(), public_key }))
        })
    }

    fn tcp(to: &str) -> Destination {
        Destination::tcp(to.parse().unwrap())
    }

    #[test]
    fn traffic_needs_an_allow_rule_and_a_deny_rule_wins_wherever_it_stands() {
        let text = "# servers\r\nallow from tokyo, lima to 10.0.0.0/24 ports tcp/1-1024\n\nDENY to 10.0.0.5 from lima # payroll";
        let policy = parse(text).unwrap();
        let check = |n, to| policy.check(peer(n).0, &peer(n).1, tcp(to));
        assert_eq!(check(0, "10.0.0.5:443"), Ok(()));
        assert_eq!(check(1, "10.0.0.6:443"), Ok(()));
        assert_eq!(check(1, "[::ffff:10.0.0.5]:443"), Err(Denial::Rule(1)));
        for (n, to) in [(2, "10.0.0.6:443"), (0, "10.0.1.6:443"), (0, "10.0.0.6:1025")] {
            assert_eq!(check(n, to), Err(Denial::NotAllowed));
        }
        assert_eq!(policy.rule_of(Denial::Rule(1)), "deny from lima to 10.0.0.5/32");
    }

    #[test]
    fn another_key_under_an_allowed_id_is_not_allowed() {
        let policy = parse("allow from tokyo").unwrap();
        assert_eq!(policy.check(peer(0).0, &peer(1).1, tcp("10.0.0.1:1")), Err(Denial::NotAllowed));
    }

    #[test]
    fn a_malformed_rule_is_refused_with_its_line_and_column() {
        for (rule, column) in [
            ("permit", 1),
            ("allow form tokyo", 7),
            ("allow to", 7),
            ("allow from tokyo, oslo", 19),
            ("allow from tokyo,", 18),
            ("allow to 10.0.0.0/8,10.0.0.1/24", 21),
            ("deny to ::ffff:10.0.0.1", 9),
            ("allow ports tcp/22,udp/9-8", 20),
            ("allow to any to any", 14),
        ] {
            let error = parse(&format!("allow\n\n{rule}")).unwrap_err();
            assert_eq!((error.line, error.column), (3, column), "{rule}: {error}");
        }
    }
}
