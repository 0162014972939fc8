//! Suggests a hub for a flow. `ways` compares the ways through other members with the direct path, and `chain` writes the
//! commands for one. Arctic never takes such a way by itself, because a hub decrypts the traffic and pays for it on its own line.

mod chain;
mod ways;

pub(super) use ways::{HubWay, better_ways};

use crate::{
    Node,
    diagnostics::decisions::{Crossing, Policies},
};
use arctic_api_types::responses::Hub;
use arctic_core::model::{Destination, PeerId, Refused, ServiceRecord, shell_word};
use arctic_host::env::FlowEnds;
use chain::Chain;
use std::{collections::BTreeMap, sync::Arc};

/// What decides whether a flow can take a hub.
pub(super) struct Suggestions<'a> {
    services: Arc<[Arc<ServiceRecord>]>,
    policies: Policies,
    names: &'a BTreeMap<PeerId, String>,
}

impl<'a> Suggestions<'a> {
    pub(crate) fn read(node: &Node, names: &'a BTreeMap<PeerId, String>) -> Result<Self, Refused> {
        Ok(Self { services: node.store().read(|v| v.service_records())?, policies: Policies::read(node)?, names })
    }

    /// Returns the first of the ways that the flow can take.
    pub(crate) fn hub_for(&self, ends: &FlowEnds, ways: &[HubWay]) -> Option<(PeerId, Hub)> {
        let service = self.services.iter().find(|service| service.id == ends.service)?;
        let source = service.body.source_peer_id;
        // A hub that offers the server's address has another host of that address, unless the target offers it too.
        let has_server = |hub| self.policies.offerers.of(ends.destination.ip()).any(|peer| peer == hub);

        ways.iter().filter(|way| !has_server(way.hub) || has_server(ends.target)).find_map(|way| {
            let peer_name = self.names.get(&way.hub)?.clone();
            let chain = Chain {
                services: &self.services,
                service,
                client: ends.client.ip(),
                server: ends.destination,
                target: ends.target,
                hub: way.hub,
                argument: &|peer| self.argument(peer),
            };
            let commands = chain.commands()?;

            let mut text = describe(way, &peer_name);
            text.extend(self.obstacle(ends, source, way.hub).map(|obstacle| format!(" {obstacle}")));
            let server = ends.destination.ip();
            text += &if commands.is_empty() {
                format!(" The routes that lead new connections to {server} that way exist already.")
            } else {
                format!(
                    " These commands lead new connections to {server} through {peer_name}, which decrypts them and passes \
                     them on as its own:"
                )
            };
            Some((way.hub, Hub { peer_id: way.hub.to_string(), peer_name, text, commands }))
        })
    }

    /// Says what the policies must allow before the flow can take the hub.
    fn obstacle(&self, ends: &FlowEnds, source: PeerId, hub: PeerId) -> Option<String> {
        let crossing =
            |from, target| Crossing { from, target, client: ends.client.ip(), to: Destination::tcp(ends.destination) };
        let refusal =
            self.policies.refusal(crossing(source, hub)).or_else(|| self.policies.refusal(crossing(hub, ends.target)));
        let refusal = refusal.map(|why| format!("First allow that way, because {why}."));

        let [source_name, hub_name] = [source, hub].map(|peer| self.argument(peer));
        let own_rule = source.is_restricted().then(|| {
            format!(
                "{source_name} is a restricted member, so an administrator must set this up, and the policy of {hub_name} \
                 needs a rule that names {source_name}."
            )
        });
        own_rule.into_iter().chain(refusal).reduce(|one, other| format!("{one} {other}"))
    }

    /// Returns a peer's name for the command line, or its id if the name would not select it.
    fn argument(&self, peer: PeerId) -> String {
        let is_unique = |name: &str| self.names.values().filter(|other| other.eq_ignore_ascii_case(name)).count() == 1;
        let name = self.names.get(&peer).filter(|name| is_unique(name) && !name.starts_with('-'));
        name.map_or_else(|| peer.to_string(), |name| shell_word(name))
    }
}

fn describe(way: &HubWay, hub: &str) -> String {
    let HubWay { rtt_ms, direct_rtt_ms, direct_loss, .. } = *way;
    let loss = direct_loss.map(|loss| format!(" and loses {:.0}% of the packets", 100.0 * loss)).unwrap_or_default();
    format!(
        "The way through {hub} has an RTT of {rtt_ms:.0} ms, while the direct path has {direct_rtt_ms:.0} ms{loss}."
    )
}
