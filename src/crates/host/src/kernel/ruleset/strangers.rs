//! The rules that keep the neighbours on an uplink from using this host (dataplane.md §3, §8).

use super::{
    Capture, Ruleset,
    draft::{Draft, accept, discard, go_back, jump, rules},
};
use crate::kernel::{Arriving, Family, Match, Rule, Shape, captures::Take, exceptions::Routes};
use ipnet::IpNet;

/// An uplink on which a route takes only the clients that it names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUplink {
    pub name: String,
    pub family: Family,
    /// The networks of this site that share the interface.
    pub clients: Vec<IpNet>,
}

impl PublicUplink {
    /// Returns whether a route without a source leaves this packet alone.
    pub fn excludes(&self, packet: &Arriving<'_>) -> bool {
        packet.interface == Some(&self.name)
            && Family::of(packet.source) == self.family
            && !self.clients.iter().any(|network| network.contains(&packet.source))
    }
}

/// An uplink from which the host forwarded nothing until Arctic turned forwarding on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedUplink {
    pub name: String,
    pub family: Family,
    /// The other interfaces, without the later virtual ones, whose programs want forwarding themselves.
    pub towards: Vec<String>,
}

impl Ruleset {
    /// Returns the rules that apply the routes to an arriving packet. `last` follows the routes that do not match.
    pub(super) fn arriving_routes(
        &self,
        table: &mut Draft,
        prefix: &str,
        take: &dyn Fn(&Capture, Family) -> Option<Take>,
        last: Vec<Rule>,
        shape: Shape,
    ) -> Vec<Rule> {
        let routes = Routes { ruleset: self, last: last.clone() };
        let mut for_all = routes.compile(prefix, &self.captures, take, shape);
        let is_open = |capture: &Capture| capture.source.is_none() && capture.interface.is_none();
        let has_open_route = |uplink: &&PublicUplink| {
            self.captures.iter().any(|capture| is_open(capture) && capture.has_family(uplink.family))
        };
        let uplinks = Vec::from_iter(self.public_uplinks.iter().filter(has_open_route));

        let name = format!("{prefix}from_uplink");
        let clients = uplinks.iter().flat_map(|uplink| &uplink.clients);
        let with_source =
            self.captures.iter().filter(|capture| capture.source.is_some() && capture.interface.is_none());
        let from_uplink = rules![
            go_back([Match::Reply], "apply all routes to a reply"),
            go_back([Match::DestTranslated], "apply all routes to a port forward"),
            clients.map(|network| go_back([Match::Source(*network)], "apply all routes to a client at this site")),
            (!uplinks.is_empty()).then(|| table.include(routes.compile(&format!("{name}_"), with_source, take, shape))),
            last.clone(),
            accept([], "do not capture a stranger's packet unless a route names its source"),
        ];
        table.chain(&name, from_uplink);

        let arriving =
            |uplink: &&PublicUplink| jump([Match::EnteredBy(uplink.name.clone()), Match::Family(uplink.family)], &name);
        for_all.rules.splice(..0, uplinks.iter().map(arriving));
        rules![table.include(for_all), last]
    }

    /// Returns the rules for the forward chain.
    pub(super) fn close_uplinks(&self, table: &mut Draft) -> Vec<Rule> {
        let stop = |ClosedUplink { name, family, towards }: &ClosedUplink| {
            let way =
                |to: &String| [Match::EnteredBy(name.clone()), Match::Family(*family), Match::LeavesBy(to.clone())];
            rules![towards.iter().map(|to| discard(way(to), "this host forwards only because Arctic needs that"))]
        };
        let strangers = rules![
            go_back([Match::Related], "forward an error about a known flow"),
            go_back([Match::DestTranslated], "forward a port forward"),
            self.closed_uplinks.iter().map(stop),
        ];
        table.chain("strangers", strangers);

        rules![(!self.closed_uplinks.is_empty()).then(|| jump([Match::NotEstablished], "strangers"))]
    }
}
