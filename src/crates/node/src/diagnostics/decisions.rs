//! Explains what the policies do with a flow, from the copies that the peers publish (sites.md §2).

use crate::Node;
use arctic_cluster::membership::{offerers, published_policy, site_record};
use arctic_core::{
    model::{Destination, PeerId, Policy, PolicyPeer, Refused},
    routing::{Consent, Offerers, is_default_route},
};
use arctic_store::StoreError;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub struct Policies {
    members: BTreeMap<PeerId, PolicyPeer>,
    of_hosts: BTreeMap<PeerId, Policy>,
    of_cluster: Option<Policy>,
    consents: BTreeMap<PeerId, Consent>,
    /// The IP addresses in the endpoints of each member. A member may have more addresses, which this agent cannot know.
    addresses: BTreeSet<(PeerId, IpAddr)>,
    pub offerers: Offerers,
}

/// A flow that the peer `from` sends to the peer `target`.
#[derive(Clone, Copy)]
pub struct Crossing {
    pub from: PeerId,
    pub target: PeerId,
    pub client: IpAddr,
    pub to: Destination,
}

impl Policies {
    pub fn read(node: &Node) -> Result<Self, Refused> {
        let read = node.store().read::<_, StoreError>(|v| {
            let (members, mut of_hosts) = (v.policy_peers()?, BTreeMap::new());
            let (mut addresses, mut consents) = (BTreeSet::new(), BTreeMap::new());
            // Only its own store says which routes a host has inherited. Both ends of such a route usually agree on that.
            let inherited = node.peer_id().map(|own| v.inherited(own)).transpose()?.unwrap_or_default();
            for host in members.keys() {
                let endpoints = v.peer(*host)?.map(|row| row.all_endpoints()).unwrap_or_default();
                addresses.extend(endpoints.iter().filter_map(|endpoint| Some((*host, endpoint.ip()?))));
                of_hosts.extend(published_policy(v, *host)?.map(|policy| (*host, policy)));
                let consent = Consent::of(*host, &site_record(v, *host)?);
                consents.insert(*host, consent.with_inherited(*host, &v.capturing_services()?, &inherited));
            }
            Ok(Self {
                members,
                of_hosts,
                addresses,
                consents,
                of_cluster: v.cluster_policy()?,
                offerers: offerers(v, &v.services()?)?,
            })
        });
        Ok(read?)
    }

    /// Returns why a policy refuses the flow, if one does.
    pub fn refusal(&self, flow: Crossing) -> Option<String> {
        self.verdicts(flow).into_iter().find_map(Result::err)
    }

    /// Returns one sentence for each policy that applies to the flow.
    pub fn decisions(&self, flow: Crossing) -> Vec<String> {
        let name = |peer| self.members.get(&peer).map_or("", |member| &member.name);
        let sentence =
            |(Ok(verdict) | Err(verdict))| format!("from {} to {}, {verdict}", name(flow.from), name(flow.target));
        self.verdicts(flow).into_iter().map(sentence).collect()
    }

    fn verdicts(&self, Crossing { from, target, client, to }: Crossing) -> Vec<Result<String, String>> {
        let Some((source, host)) = self.members.get(&from).zip(self.members.get(&target)) else { return vec![] };
        let mut sender = self.offerers.sender(from, source.public_key, Some(client));
        sender.targets_host = self.addresses.contains(&(target, to.ip));
        let verdict = |policy: &Policy, owner: &str| {
            let index = policy.decide(&sender, to).map_err(|denial| policy.describe(denial, owner))?;
            Ok(format!(
                "rule {} in the policy of {owner} allows it: {}",
                index + 1,
                policy.text_of(&policy.rules[index])
            ))
        };
        let policies = [(self.of_hosts.get(&target), host.name.as_str()), (self.of_cluster.as_ref(), "the cluster")];
        let mut verdicts =
            Vec::from_iter(policies.into_iter().filter_map(|(policy, owner)| Some(verdict(policy?, owner))));

        let decides = |consent: &&Consent| {
            !self.of_hosts.contains_key(&target) && (self.of_cluster.is_none() || consent.obeys_only_root)
        };
        let mut offers = self.consents.values().flat_map(Consent::offers);
        let is_at_a_site = offers.any(|offer| !is_default_route(*offer) && offer.contains(&to.ip));
        let agrees =
            |consent: &Consent| consent.covers(from, to, sender.targets_host) || consent.may_relay() && is_at_a_site;
        if self.consents.get(&target).filter(decides).is_some_and(|consent| !agrees(consent)) {
            verdicts.push(Err(format!(
                "{} has not agreed to deliver it; `arctic policy allow` there widens that",
                host.name
            )));
        }
        verdicts
    }
}
