//! The delivery policy, with which a host limits the traffic that it delivers for other peers (sites.md §2).
//!
//! A rule is one line: `allow|deny [from PEER|NETWORK,…] [to NETWORK,…] [ports PORTS]`. The order of the rules has no effect.

mod coverage;
mod namesakes;
pub mod relations;
mod sources;
mod warnings;

pub use sources::{Sender, is_source_network};

use super::{Destination, PeerId, Ports, PortsError, PublicKey, clip, parse_route_cidr};
use crate::routing::internet;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub const POLICY_RULES_MAX: usize = 2000;
/// The word for all public networks. A rule stores the networks themselves, so that every release enforces it.
const INTERNET: &str = "internet";

/// Traffic is delivered if an `allow` rule matches it and no `deny` rule does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub rules: Vec<PolicyRule>,
    /// The peers that the rules name, and any peers with the same name that the host's root has chosen not to deny.
    pub peers: BTreeMap<PeerId, PolicyPeer>,
}

/// A peer as it was when the rule that names it was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyPeer {
    pub name: String,
    /// A host that presents the peer's id with another key gains nothing from the rules that allow the peer.
    pub public_key: PublicKey,
}

/// One `allow` or `deny` rule. An empty `from`, `to` or `ports` list matches everything.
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
pub(crate) type FindPeer<'a> = &'a dyn Fn(&str) -> Result<(PeerId, PolicyPeer), String>;

impl Policy {
    /// Checks traffic from the peer that has this id and key.
    pub fn check(&self, from: PeerId, key: &PublicKey, to: Destination) -> Result<(), Denial> {
        self.decide(&Sender { peer: from, key: *key, client: None, offers_client: false, targets_host: false }, to)
            .map(drop)
    }

    /// Returns the index of the first rule that allows the traffic, or why it is refused.
    pub fn decide(&self, sender: &Sender, to: Destination) -> Result<usize, Denial> {
        let mut allowed = Err(Denial::NotAllowed);
        for (index, rule) in self.rules.iter().enumerate() {
            // A later IP fragment has no port, so the port check errs towards allowing it. It is useless without the first
            // fragment, whose port is checked.
            let counts =
                || if rule.allows { allowed.is_err() && rule.ports.may_match(to) } else { rule.ports.matches(to) };
            let counts_net = |net| !sender.targets_host || rule.applies_to_host(net);
            let covers = rule.to.is_empty() || rule.to.iter().any(|net| net.contains(&to.ip) && counts_net(net));
            if covers && counts() && self.is_from(rule, sender) {
                allowed = if rule.allows { Ok(index) } else { return Err(Denial::Rule(index)) };
            }
        }
        allowed
    }

    pub fn allows_everything(&self) -> bool {
        [Ipv4Net::default().into(), Ipv6Net::default().into()].into_iter().all(|all| self.allows_all_of(all))
    }

    /// Returns whether every peer may send anything to every address of a network.
    pub fn allows_all_of(&self, network: IpNet) -> bool {
        let mut denied = self.rules.iter().filter(|rule| !rule.allows).flat_map(coverage::areas);
        let allowed = self.rules.iter().filter(|rule| rule.allows && rule.from.is_empty()).flat_map(coverage::areas);
        !denied.any(|(net, _)| net.contains(&network) || network.contains(&net))
            && coverage::Search::new().covers(&Vec::from_iter(allowed), (network, &Ports::ANY))
    }

    /// Returns the text of a rule, with the names of its peers.
    pub fn text_of(&self, rule: &PolicyRule) -> String {
        let name = |entry: &PolicyPeer| entry.network().map_or_else(|| quoted(&entry.name), |net| net.to_string());
        rule.text(|id| self.peers.get(&id).map_or_else(|| id.to_string(), name))
    }

    /// Returns the comment at the end of a rule's line.
    pub fn comment_in(line: &str) -> Option<&str> {
        words(line).1
    }

    /// Returns the rule behind a denial, or `default` if no rule matched.
    pub fn rule_of(&self, denial: Denial) -> String {
        match denial {
            Denial::Rule(index) => self.text_of(&self.rules[index]),
            Denial::NotAllowed => "default".to_owned(),
        }
    }

    /// Like [`Self::rule_of`], with a prefix that tells the cluster's rules from those of a host.
    pub fn cluster_rule_of(&self, denial: Denial) -> String {
        format!("cluster: {}", self.rule_of(denial))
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
            let rule = parse_rule(&words(line).0, find, &mut policy.peers).map_err(at)?;
            policy.rules.extend(rule);
            if policy.rules.len() > POLICY_RULES_MAX {
                return Err(at((1, format!("a policy has at most {POLICY_RULES_MAX} rules"))));
            }
        }
        Ok(policy)
    }
}

impl PolicyRule {
    /// Returns whether one of the rule's networks includes the host's own addresses in it. Those of `allow to internet` do not.
    pub fn applies_to_host(&self, network: &IpNet) -> bool {
        !(self.allows && self.has_internet() && internet().contains(network))
    }

    /// Returns whether the rule was written with `to internet`.
    fn has_internet(&self) -> bool {
        internet().iter().all(|net| self.to.contains(net))
    }

    pub fn text(&self, name_of: impl Fn(PeerId) -> String) -> String {
        let clause = |keyword: &str, items: Vec<String>| match items.is_empty() {
            true => String::new(),
            false => format!(" {keyword} {}", items.join(",")),
        };
        let mut seen = BTreeSet::new();
        let names = self.from.iter().copied().map(name_of).filter(|name| seen.insert(name.clone()));
        let from = clause("from", names.collect());
        let has_internet = self.has_internet();
        let others = self.to.iter().filter(|net| !has_internet || !internet().contains(net)).map(IpNet::to_string);
        let to = clause("to", has_internet.then(|| INTERNET.to_owned()).into_iter().chain(others).collect());
        let ports = if self.ports.is_any() { String::new() } else { format!(" ports {}", self.ports) };
        format!("{}{from}{to}{ports}", if self.allows { "allow" } else { "deny" })
    }
}

/// A word of a rule, or a problem with it, and its column.
type At<T> = (usize, T);

/// Puts a name in double quotes if it would otherwise not be read as one name.
fn quoted(name: &str) -> String {
    let is_plain = !name.contains(|c: char| c.is_whitespace() || c == ',')
        && !name.starts_with(['#', '"'])
        && !is_source_network(name)
        && !name.eq_ignore_ascii_case("any");
    if is_plain { name.to_owned() } else { serde_json::Value::from(name).to_string() }
}

fn unquoted(item: &str) -> Result<String, String> {
    if !item.starts_with('"') {
        return Ok(item.to_owned());
    }
    serde_json::from_str(item)
        .map_err(|_| r#"a quoted name ends with ", and has \" and \\ for a quote and a backslash"#.to_owned())
}

/// The state of a scan for quoted text in a line. A quote is special only at the start of a word or of an item in a list.
#[derive(Clone, Copy, Default)]
enum Quotes {
    #[default]
    BeforeItem,
    InPlainItem,
    Open,
    AfterBackslash,
}

impl Quotes {
    /// Takes the next character, and returns whether it lies within quotes.
    fn enclose(&mut self, c: char) -> bool {
        let is_enclosed = matches!(self, Self::Open | Self::AfterBackslash);
        *self = match (*self, c) {
            (Self::Open, '\\') => Self::AfterBackslash,
            (Self::Open, '"') => Self::InPlainItem,
            (Self::Open | Self::AfterBackslash, _) | (Self::BeforeItem, '"') => Self::Open,
            _ if c.is_whitespace() || c == ',' => Self::BeforeItem,
            _ => Self::InPlainItem,
        };
        is_enclosed
    }
}

/// Splits a line at white space, except where that is quoted or follows a comma. Also returns the line's comment.
fn words(line: &str) -> (Vec<At<String>>, Option<&str>) {
    let (mut words, mut is_open, mut quotes) = (Vec::<At<String>>::new(), false, Quotes::default());
    for (index, (offset, c)) in line.char_indices().enumerate() {
        let is_quoted = quotes.enclose(c);
        match words.last_mut().filter(|_| is_open) {
            Some((_, word)) if is_quoted || !c.is_whitespace() || word.trim_end().ends_with(',') => word.push(c),
            _ if c.is_whitespace() => is_open = false,
            _ if c == '#' => return (words, Some(line[offset + 1..].trim())),
            _ => {
                words.push((index + 1, c.to_string()));
                is_open = true;
            }
        }
    }
    (words, None)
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
            let advice = if seen.is_empty() { "" } else { "; separate the items of a list with commas" };
            return Err((column, format!("expected from, to or ports, not `{}`{advice}", clip(&keyword))));
        }
        if seen.contains(&keyword) {
            return Err((column, format!("`{keyword}` occurs twice; separate its values with commas")));
        }
        let (column, value) = clause.get(1).ok_or_else(|| (column, format!("`{keyword}` needs a value")))?;
        match keyword.as_str() {
            "from" => {
                let found = list(*column, value, &|item| sources::parse_source(item, find))?;
                rule.from = found.iter().map(|(id, _)| *id).collect();
                for (id, entry) in found {
                    let network = entry.network();
                    if peers.insert(id, entry).is_some_and(|other| other.network() != network) {
                        return Err((*column, format!("peer {id} has taken an id that is reserved; delete that peer")));
                    }
                }
            }
            "to" => rule.to = list(*column, value, &parse_destination)?.concat(),
            _ => rule.ports = value.parse().map_err(|e: PortsError| (column + e.offset, e.to_string()))?,
        }
        seen.push(keyword);
    }
    Ok(Some(rule))
}

fn list<T>(mut column: usize, text: &str, parse: &dyn Fn(&str) -> Result<T, String>) -> Result<Vec<T>, At<String>> {
    let mut items = Vec::new();
    let mut quotes = Quotes::default();
    for item in text.split(|c| !quotes.enclose(c) && c == ',').filter(|_| !text.eq_ignore_ascii_case("any")) {
        let indent = item.chars().take_while(|c| c.is_whitespace()).count();
        items.push(parse(item.trim()).map_err(|problem| (column + indent, problem))?);
        column += item.chars().count() + 1;
    }
    Ok(items)
}

fn parse_destination(text: &str) -> Result<Vec<IpNet>, String> {
    if text.eq_ignore_ascii_case(INTERNET) { Ok(internet().to_vec()) } else { Ok(vec![parse_network(text)?]) }
}

/// Parses a network or a single address. An IPv4-mapped network is refused, because a `deny` rule with it would never match.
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

    pub(super) fn peer(n: u8) -> (PeerId, PublicKey) {
        (PeerId::from_bytes([n; 16]), SigningKey::from_seed([n; 32]).public())
    }

    pub(super) fn parse(text: &str) -> Result<Policy, PolicyError> {
        Policy::parse(text.lines(), &|name| {
            let n = ["tokyo", "lima"].iter().position(|known| *known == name).ok_or("unknown peer")?;
            let (id, public_key) = peer(n as u8);
            Ok((id, PolicyPeer { name: name.to_owned(), public_key }))
        })
    }

    pub(super) fn members(names: &[(u8, &str)]) -> BTreeMap<PeerId, PolicyPeer> {
        names
            .iter()
            .map(|(n, name)| (peer(*n).0, PolicyPeer { name: (*name).to_owned(), public_key: peer(*n).1 }))
            .collect()
    }

    pub(super) fn tcp(to: &str) -> Destination {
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
    fn a_rule_is_read_back_whatever_its_peers_are_named() {
        const PARTS: [&str; 9] = ["", "Any", " ", ",", "#", "\"", "\\", "to", "\u{a0}東"];
        for name in (1..9usize.pow(4)).map(|n| [1, 9, 81, 729].map(|place| PARTS[n / place % 9]).concat()) {
            for named in [&[(0, name.as_str())][..], &[(0, &name), (1, "x y")]] {
                let mut policy = parse("deny to 10.0.0.1").unwrap();
                policy.peers = members(named);
                policy.rules[0].from = policy.peers.keys().copied().collect();
                let line = format!("{} # a \"note", policy.text_of(&policy.rules[0]));
                let find =
                    |word: &str| members(named).into_iter().find(|(_, peer)| peer.name == word).ok_or(word.to_owned());
                assert_eq!(Policy::parse([line.as_str()], &find), Ok(policy), "{line}");
                assert_eq!(Policy::comment_in(&line), Some("a \"note"));
            }
        }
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
            ("allow from \"tokyo to 10.0.0.1", 12),
            ("allow from \"tokyo\"x", 12),
            ("allow to any to any", 14),
        ] {
            let error = parse(&format!("allow\n\n{rule}")).unwrap_err();
            assert_eq!((error.line, error.column), (3, column), "{rule}: {error}");
        }
    }
}
