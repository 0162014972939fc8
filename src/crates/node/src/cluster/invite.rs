//! Creates invitations, and gives the license to a new host that redeems one (cluster.md §11).

use super::{decisions::Decisions, join::malformed};
use crate::{
    process::config::Config,
    state::{Ids, LocalPeer, Shared, not_bootstrapped},
};
use arctic_cluster::{
    handshake::{InvitationTerms, Inviter, Reason},
    membership::{self, FollowUp},
};
use arctic_core::{
    model::{Code, Endpoint, Invitation, OrderBy, Refused, UnixTime},
    wire::{handshake::decode, invitation::Redeem, record::AdmissionMode},
};
use arctic_host::{
    env::Clock,
    kernel::{DefaultRoute, HostFacts, Kernel, Link},
};
use arctic_store::Store;
use serde_json::Value;
use std::{net::IpAddr, sync::Arc};

/// The maximum number of endpoints in an invitation. Each unreachable endpoint delays the new host by 3 s, and a
/// bootstrap times out after 30 s.
const ENDPOINTS_MAX: usize = 6;

pub struct Invited {
    pub invitation: Invitation,
    pub expires_at: UnixTime,
}

/// Creates and redeems invitations.
pub struct Invites {
    clock: Arc<dyn Clock>,
    kernel: Arc<dyn Kernel>,
    config: Arc<Config>,
    store: Store,
    local: Arc<LocalPeer>,
    ids: Arc<Ids>,
    decisions: Arc<Decisions>,
}

impl Invites {
    pub fn new(shared: &Shared, decisions: &Arc<Decisions>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            kernel: shared.env.kernel.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            ids: shared.ids.clone(),
            decisions: decisions.clone(),
        })
    }

    /// Creates an invitation, and also returns its short id. It lists the endpoints in the setting
    /// `ADVERTISE_ENDPOINTS`. Without that setting, it lists the endpoint at which the operator reached this agent,
    /// this agent's known endpoints, and the host's addresses.
    pub async fn invite(
        &self,
        called_at: Option<Endpoint>,
        is_restricted: bool,
        terms: InvitationTerms,
    ) -> Result<(Invited, String), Refused> {
        let identity = self.local.participant()?.identity;
        let cluster = self.store.read(|v| v.cluster())?.ok_or_else(not_bootstrapped)?;
        let endpoints = self.reached_at(called_at).await?;
        let mut rng = self.ids.fork_rng();
        let mut invitation = Invitation::mint(cluster.cluster_id, identity.key.public(), endpoints, &mut rng);
        invitation.is_restricted = is_restricted;
        if is_restricted {
            self.decisions
                .decide(|tx, own, now| {
                    let is_closed =
                        membership::mode_change(tx)?.is_some_and(|change| change.body.mode == AdmissionMode::Approval);
                    if !is_closed {
                        membership::set_admission_mode(tx, own.author, AdmissionMode::Approval, None, now)?;
                    }
                    Ok::<_, Refused>(vec![])
                })
                .await?;
        }
        let now = UnixTime::from_secs(self.clock.unix().as_secs());
        let stored = self.store.write_as_member(move |tx| {
            let mut book = tx.invitations()?;
            let issued = book.add(&mut invitation, terms, now).ok_or_else(|| {
                Refused::new(Code::Conflict, "this agent has too many valid invitations")
                    .with_hint("revoke some of those that `arctic peers invitations list` shows")
            })?;
            issued.readmits = membership::removals_in_force(&**tx)?;
            let made = (Invited { invitation, expires_at: issued.expires_at() }, issued.name());
            tx.set_invitations(&book)?;
            Ok(made)
        });
        stored.await
    }

    async fn reached_at(&self, called_at: Option<Endpoint>) -> Result<Vec<Endpoint>, Refused> {
        let configured = self.config.advertise_endpoints.clone();
        if !configured.is_empty() {
            return Ok(configured.into_iter().take(ENDPOINTS_MAX).collect());
        }
        let own_id = self.local.participant()?.identity.peer_id;
        let known = self.store.read(|v| v.peer(own_id))?.map(|own| own.all_endpoints()).unwrap_or_default();
        let kernel = &self.kernel;
        let host = kernel.read_host().await.map_err(Refused::internal)?;
        let default_route = kernel.default_route().await.map_err(Refused::internal)?;
        let port = self.config.api_bind.port();
        let of_host =
            addresses(&host, default_route).into_iter().filter_map(|ip| Endpoint::new(&ip.to_string(), port).ok());
        let mut endpoints: Vec<Endpoint> = Vec::new();
        for endpoint in called_at.into_iter().chain(known).chain(of_host) {
            if !endpoints.contains(&endpoint) && endpoints.len() < ENDPOINTS_MAX {
                endpoints.push(endpoint);
            }
        }
        if endpoints.is_empty() {
            return Err(Refused::new(
                Code::Conflict,
                "cannot create an invitation: this host has no address that another host could reach",
            )
            .with_hint("set ADVERTISE_ENDPOINTS=HOST:8080 for this agent and restart it"));
        }
        Ok(endpoints)
    }

    /// Handles `POST /v1/handshake/invitation`, with which a new host redeems an invitation for the cluster's license.
    pub async fn redeem(&self, body: &[u8]) -> Result<Value, Refused> {
        let ask: Redeem = decode(body).map_err(malformed)?;
        let participant = self.local.participant()?;
        let (cluster, trusted) = self.store.read::<_, Refused>(|v| Ok((v.cluster()?, v.trusted_peers()?)))?;
        let cluster = cluster.ok_or_else(not_bootstrapped)?;
        let license = &participant.entitlement.document;
        let is_known = trusted.iter().any(|peer| peer.public_key == ask.public_key);
        if !is_known && license.check_nodes(trusted.len() + 1).is_err() {
            return Err(invitation_refused(Reason::NodeLimitExceeded));
        }
        // The request is first tried on a copy, so that one which is refused causes no write.
        let mut book = self.store.read(|v| v.invitations())?;
        let issued = book.find(&ask).map_err(invitation_refused)?;
        issued.take_use(&ask, self.clock.unix()).map_err(invitation_refused)?;
        self.store
            .read(|v| membership::readmitted_by(v, participant.identity.peer_id, issued, &ask))?
            .map_err(invitation_refused)?;
        let (cluster_id, is_restricted) = (issued.cluster_id, issued.is_restricted);
        if cluster_id != cluster.cluster_id && !cluster.aliases.contains(&cluster_id) {
            return Err(invitation_refused(Reason::InvitationUnknown));
        }
        // The cluster may have left the mode `approval` since the invitation was created. The host then gets no license.
        if is_restricted && self.store.read(|v| membership::admission_mode(v))? != AdmissionMode::Approval {
            return Err(invitation_refused(Reason::InvitationExpired));
        }
        let inviter = Inviter { cluster_id, key: &participant.identity.key, license: license.as_value() };
        let answer = issued.answer(&inviter, &ask, &mut self.ids.fork_rng()).map_err(invitation_refused)?;
        let (key, grant) = (ask.public_key, issued.terms.grant.clone());
        // One transaction counts the use and approves the key, so that only one of two racing hosts gets the last use.
        let counted = self.decisions.decide(move |tx, own, now| {
            let mut book = tx.invitations()?;
            let issued = book.find(&ask).map_err(invitation_refused)?;
            let is_new = issued.take_use(&ask, now).map_err(invitation_refused)?;
            let returning =
                membership::readmitted_by(&**tx, own.author.peer_id, issued, &ask)?.map_err(invitation_refused)?;
            let readmission = returning.map(|peer| membership::readmit(tx, own.author, peer, key, now)).transpose()?;
            tx.set_invitations(&book)?;
            // A repeated request must not approve the key again, because an operator may have rejected the host since.
            if is_new && !is_known && is_restricted {
                membership::set_grant(tx, own.author, key, grant, now)?;
                membership::approve_restricted_key(tx, own.author, key, now)?;
            } else if is_new && !is_known {
                membership::approve_key(tx, own.author, key, true, now)?;
            }
            Ok::<_, Refused>(Vec::from_iter(readmission.map(|record| FollowUp::Trust(vec![record]))))
        });
        counted.await?;
        tracing::info!(%key, invitation = issued.name(), "an invitation was redeemed");
        serde_json::to_value(answer).map_err(Refused::internal)
    }
}

pub(crate) fn invitation_refused(reason: Reason) -> Refused {
    let hint = match reason {
        Reason::NodeLimitExceeded => "arctic license status",
        _ => "create a new invitation on a host in the cluster: arctic peers invite",
    };
    Refused::new(reason.code(), reason.text()).with_hint(hint)
}

/// Returns the IP addresses at which other hosts may reach this host. Addresses on the interface of the kernel's
/// default route come first.
fn addresses(host: &HostFacts, default_route: Option<DefaultRoute>) -> Vec<IpAddr> {
    let has_default_route = |index: u32| default_route.is_some_and(|route| route.link == index);
    let is_outward = |link: &Link| link.up && link.name != "lo" && !link.is_ours() && !link.name.starts_with("arctic");
    let mut links: Vec<(&u32, &Link)> = host.links.iter().filter(|(_, link)| is_outward(link)).collect();
    links.order_by_key(|(index, _)| !has_default_route(**index));
    links
        .iter()
        .flat_map(|(_, link)| link.set_addresses().map(|net| net.addr()))
        .filter(|ip| !ip.is_loopback())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_on_the_interface_of_the_default_route_come_first() {
        let link = |name: &str, up: bool, addresses: &[&str]| Link {
            name: name.to_owned(),
            up,
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
            ..Link::default()
        };
        let links = [
            (1, link("lo", true, &["127.0.0.1/8", "::1/128"])),
            (2, link("lan0", true, &["10.71.1.1/24"])),
            (3, link("wan0", true, &["192.0.2.7/24", "fe80::1/64"])),
            (4, link("old0", false, &["10.9.9.9/24"])),
            (5, link("arctic-tun", true, &["169.254.7.1/32"])),
        ];
        let host = HostFacts { links: links.into() };
        let found = addresses(&host, Some(DefaultRoute { link: 3, gateway: None }));
        assert_eq!(found, ["192.0.2.7", "10.71.1.1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    }
}
