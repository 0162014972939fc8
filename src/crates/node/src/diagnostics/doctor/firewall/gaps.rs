//! The rules that a firewall lacks for a new route. A target peer sends them as data, and the source peer words the commands,
//! because a peer must not be able to have the operator run a command of its choice.

use super::advice::{Accept, TUNNEL, firewalld_forward};
use arctic_core::model::shell_word;
use arctic_host::kernel::{Blockage, DropPoint, Hook, LOOPBACK, Leg, Obstacle};
use arctic_reconcile::samples::{Need, TUNNEL_PREFIX};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::SocketAddr};

/// What a missing rule must accept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Missing {
    Loopback,
    /// Traffic from the tunnel to this interface, or to the host itself.
    FromTunnel(Option<String>),
    RepliesFromTunnel,
    RepliesIntoTunnel,
    ToServers,
    RepliesFromServers,
}

impl Missing {
    fn on(leg: Leg, to: Option<&str>) -> Self {
        match leg {
            Leg::OutOfTunnel => Self::FromTunnel(to.map(str::to_owned)),
            Leg::ReplyFromTunnel => Self::RepliesFromTunnel,
            Leg::ReplyIntoTunnel => Self::RepliesIntoTunnel,
            Leg::ToServer => Self::ToServers,
            Leg::ReplyFromServer => Self::RepliesFromServers,
            _ => Self::Loopback,
        }
    }

    fn rule(&self) -> Accept<'_> {
        let rule = |leg, from, to| Accept { leg, from, to };
        match self {
            Self::Loopback => rule(Leg::Loopback, Some(LOOPBACK), None),
            Self::FromTunnel(to) => {
                let to = to.as_deref().map(|name| if name.starts_with(TUNNEL_PREFIX) { TUNNEL } else { name });
                rule(Leg::OutOfTunnel, Some(TUNNEL), to)
            }
            Self::RepliesFromTunnel => rule(Leg::ReplyFromTunnel, Some(TUNNEL), None),
            Self::RepliesIntoTunnel => rule(Leg::ReplyIntoTunnel, None, Some(TUNNEL)),
            Self::ToServers => rule(Leg::ToServer, None, None),
            Self::RepliesFromServers => rule(Leg::ReplyFromServer, None, None),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ChainName {
    family: String,
    table: String,
    name: String,
    is_legacy: bool,
}

/// Where the new rules belong. An earlier place compares as less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Place {
    /// A probe to this server was dropped, which does not show by which rule.
    Start(SocketAddr),
    Before {
        number: usize,
        handle: u64,
        jumps: bool,
    },
    End,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Gap {
    chain: ChainName,
    place: Place,
    rules: BTreeSet<Missing>,
}

/// The chains of one host that stop a route's traffic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Gaps {
    chains: Vec<Gap>,
    fwmark_mask: u32,
    has_ufw: bool,
}

impl Gaps {
    pub fn new(fwmark_mask: u32, has_ufw: bool) -> Self {
        Self { chains: vec![], fwmark_mask, has_ufw }
    }

    /// Notes a chain whose rules are certain to drop a sample.
    pub(crate) fn add_obstacle(&mut self, Obstacle { barrier, at, .. }: Obstacle, need: &Need) {
        let chain = ChainName {
            family: barrier.family.to_owned(),
            table: barrier.table,
            name: barrier.chain,
            is_legacy: false,
        };
        let place = match at {
            DropPoint::Rule { number, handle, jumps } => Place::Before { number, handle, jumps },
            DropPoint::Policy => Place::End,
        };
        let interfaces = &need.sample.packet.leaves_by;
        for to in interfaces.iter().map(|(_, name)| Some(name.as_str())).chain(interfaces.is_empty().then_some(None)) {
            self.add(&chain, place, Missing::on(need.leg, to));
        }
    }

    /// Notes the chains that may have dropped a probe for the server `dest` behind the interface `to`.
    pub(crate) fn add_blockage(&mut self, blockage: Blockage, dest: SocketAddr, to: Option<&str>) {
        let is_forwarded = blockage.hook == Hook::Forward;
        for found in super::drops::prefer_known(blockage.chains) {
            let family = found.nft_family().to_owned();
            let chain = ChainName { family, table: found.table, name: found.name, is_legacy: found.is_legacy };
            self.add(&chain, Place::Start(dest), Missing::on(blockage.leg, to.filter(|_| is_forwarded)));
            // No reply can be probed without a server, and a chain that drops the request may drop that too.
            if is_forwarded {
                self.add(&chain, Place::Start(dest), Missing::RepliesIntoTunnel);
            }
        }
    }

    fn add(&mut self, chain: &ChainName, place: Place, rule: Missing) {
        match self.chains.iter_mut().find(|gap| gap.chain == *chain) {
            Some(gap) if matches!(place, Place::Start(_)) && gap.rules.contains(&rule) => {}
            Some(gap) => {
                gap.place = gap.place.min(place);
                gap.rules.insert(rule);
            }
            None => self.chains.push(Gap { chain: chain.clone(), place, rules: [rule].into() }),
        }
    }

    /// Returns a warning for each chain of the host with this name.
    pub fn warnings(&self, host: &str) -> Vec<String> {
        let warning = |gap: &Gap| {
            let ChainName { family, table, name, .. } = &gap.chain;
            let mut names = gap.rules.iter().filter_map(|missing| missing.rule().to).chain([&**family, table, name]);
            if !names.all(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.+".contains(c))) {
                return format!("{host}'s firewall stops traffic of the new route; run `arctic doctor` on that host");
            }

            let what = match gap.place {
                Place::Start(dest) => format!("a probe of the new route to {dest}"),
                _ => "traffic of the new route".to_owned(),
            };
            let caution = match gap.place {
                Place::Start(_) | Place::Before { jumps: true, .. } => " Keep your rules that block clients in front.",
                _ => "",
            };
            let opens_host = gap.rules.contains(&Missing::FromTunnel(None));
            let reach =
                if opens_host { " The fix admits peers to all ports, so narrow it if you need to." } else { "" };
            format!(
                "{host}'s firewall stops {what} in chain {name} of table {family} {table}.{caution}{reach} \
                 To accept it on {host}, run: {}",
                self.command(gap)
            )
        };
        self.chains.iter().map(warning).collect()
    }

    fn command(&self, gap: &Gap) -> String {
        let ChainName { family, table, name, is_legacy } = &gap.chain;
        let rules = gap.rules.iter().map(Missing::rule);
        let is_iptables = family != "inet" && Hook::ALL.iter().any(|hook| hook.to_string().to_uppercase() == *name);

        // firewalld and ufw discard other rules at a reload.
        if gap.rules.iter().all(|missing| matches!(missing, Missing::FromTunnel(_))) {
            if table == "firewalld" {
                return firewalld_forward(&BTreeSet::new());
            } else if self.has_ufw && is_iptables && table == "filter" {
                let allow =
                    |rule: Accept<'_>| if rule.to.is_some() { rule.ufw() } else { format!("ufw allow in on {TUNNEL}") };
                return Vec::from_iter(rules.map(allow)).join(" && ");
            }
        }

        if is_iptables {
            let tool = if family == "ip6" { "ip6tables" } else { "iptables" };
            let variant = if *is_legacy { "-legacy" } else { "" };
            let verb = match gap.place {
                Place::Start(_) => format!("-I {name}"),
                Place::Before { number, .. } => format!("-I {name} {number}"),
                Place::End => format!("-A {name}"),
            };
            let commands =
                rules.map(|rule| format!("{tool}{variant} -t {table} {verb} {}", rule.iptables(self.fwmark_mask)));
            return Vec::from_iter(commands).join(" && ");
        }

        let verb = match gap.place {
            Place::Start(_) => format!("insert rule {family} {table} {name}"),
            Place::Before { handle, .. } => format!("insert rule {family} {table} {name} position {handle}"),
            Place::End => format!("add rule {family} {table} {name}"),
        };
        let commands = rules.map(|rule| format!("{verb} {}", rule.nft(self.fwmark_mask)));
        format!("nft {}", shell_word(&Vec::from_iter(commands).join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_a_shell_or_nft_would_interpret_is_never_part_of_a_command() {
        let warning = |table: &str, to: &str| {
            let chain = ChainName { family: "ip".into(), table: table.into(), name: "FORWARD".into(), is_legacy: true };
            let mut gaps = Gaps::default();
            gaps.add(&chain, Place::End, Missing::FromTunnel(Some(to.into())));
            gaps.warnings("tokyo").concat()
        };
        assert!(warning("filter", "lan0").contains("run: iptables-legacy -t filter -A FORWARD"));
        assert!(!warning("filter; true", "lan0").contains("true") && !warning("filter", "$(true)").contains("true"));
    }
}
