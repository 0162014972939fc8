//! Bootstraps an agent: stores the license, and creates the identity and the first credential (cluster.md §2).

use super::{Membership, progress::Join};
use crate::{
    cluster::{invite::invitation_refused, join::dial_failure, licensing::Licensed},
    process::identity::{self, Identity},
    reachability::peer_client::PeerRequest,
};
use arctic_cluster::{
    handshake::{Asking, Reason},
    license::{EffectiveClock, LicenseDocument, check_admission},
    membership::{BootstrapNames, BootstrapRecords, OwnSettings},
};
use arctic_core::{
    model::{
        ClientId, ClusterId, Code, Endpoint, Invitation, LicenseId, PeerId, PublicKey, Refused, Secret, UnixTime, lock,
    },
    wire::{
        handshake::decode,
        invitation::{REDEEM_PATH, Redeemed},
    },
};
use arctic_store::StoreError;
use serde_json::{Value, json};
use std::{net::IpAddr, sync::Arc};

/// The operator's input for a bootstrap.
#[derive(Debug, Clone)]
pub struct BootstrapRequest {
    pub license: Value,
    pub name: Option<String>,
    pub description: Option<String>,
    pub endpoints: Vec<Endpoint>,
    /// The address to which the operator sent the bootstrap request. It becomes this peer's endpoint if neither the
    /// settings nor the request name one. A loopback address is never used in this way.
    pub called_at: Option<Endpoint>,
    /// The caller's address, unless it has proved that it operates this host.
    pub founder: Option<IpAddr>,
}

/// The result of a bootstrap, which includes the first API credential. The credential's secret is shown to the operator
/// only this once.
pub struct Bootstrapped {
    pub peer_id: PeerId,
    pub peer_public_key: PublicKey,
    pub client_id: ClientId,
    pub client_secret: Secret,
    pub cluster_id: ClusterId,
    pub license_id: LicenseId,
    pub expires_at: UnixTime,
    pub max_nodes: u32,
    pub max_services: u32,
}

impl Membership {
    /// Bootstraps this agent. Of several concurrent calls exactly one succeeds, and the others fail with
    /// ALREADY_BOOTSTRAPPED.
    pub async fn bootstrap(&self, request: BootstrapRequest) -> Result<Bootstrapped, Refused> {
        let _guard = self.local.membership_lock().await;
        self.check_unbootstrapped()?;
        let checked = self.check_bootstrap(&request);
        match &checked {
            Err(refused) if self.has_redeemed() => *lock(&self.join) = Some(Join::Refused(refused.text.clone())),
            Ok(_) if !self.has_redeemed() => self.end_join(),
            _ => {}
        }

        let license = Arc::new(checked?);
        let now = self.env.clock.unix();
        let clock = EffectiveClock::start(now, self.env.clock.mono());

        let identity = self.identity_or_mint(now)?;
        let mut rng = self.ids.fork_rng();
        let secret = Secret::mint(&mut rng);
        let words = BootstrapNames {
            name: request.name.clone().unwrap_or_else(|| self.config.default_name.clone()),
            description: request.description.clone().unwrap_or_default(),
        };
        let settings = OwnSettings { endpoints: self.first_endpoints(&request), ..self.local.own_settings() };
        let birth = BootstrapRecords::new(&identity, words, settings, &license, &secret, now, &mut rng);
        let answer = Bootstrapped {
            peer_id: identity.peer_id,
            peer_public_key: identity.key.public(),
            client_id: birth.credential.client_id,
            client_secret: secret,
            cluster_id: birth.cluster.cluster_id,
            license_id: license.license_id(),
            expires_at: license.expires_at(),
            max_nodes: license.max_nodes(),
            max_services: license.max_services(),
        };
        let licensed = Licensed::new(license.clone(), clock);
        let (author, kept) = (identity.clone(), licensed.kept());
        let saved = self.guards.read().filter(|saved| saved.peer_id == identity.peer_id);
        self.store
            .write(move |tx| -> Result<(), StoreError> {
                if let Some(saved) = saved {
                    tx.recover_guards(&saved)?;
                    tx.note_loss(&saved, now)?;
                }
                birth.write(tx, &author)?;
                tx.set_inherited(&tx.inherited(author.peer_id)?)?;
                request.founder.map_or(Ok(()), |founder| tx.set_founder(founder))?;
                tx.set_license(license.as_value())?;
                tx.set_license_clock(&kept)
            })
            .await?;
        self.begin_membership(identity, licensed);
        tracing::info!(peer = %answer.peer_id, cluster = %answer.cluster_id, license = %answer.license_id, "bootstrapped");
        Ok(answer)
    }

    /// Checks whether a bootstrap could succeed now, and returns the license that it would use.
    pub fn check_bootstrap(&self, request: &BootstrapRequest) -> Result<LicenseDocument, Refused> {
        self.check_unbootstrapped()?;
        let license = LicenseDocument::from_value(&request.license)?;
        let clock = EffectiveClock::start(self.env.clock.unix(), self.env.clock.mono());
        check_admission(&license, self.local.trust_roots(), None, &clock)?;
        Ok(license)
    }

    pub fn check_unbootstrapped(&self) -> Result<(), Refused> {
        match self.store.read(|v| v.cluster())? {
            Some(_) => Err(Refused::new(Code::AlreadyBootstrapped, "agent is already bootstrapped")),
            None => self.check_not_restarting(),
        }
    }

    pub(crate) fn identity_or_mint(&self, now: UnixTime) -> Result<Arc<Identity>, Refused> {
        if let Some(identity) = identity::load(&self.config.data_dir).map_err(Refused::internal)? {
            return Ok(Arc::new(identity));
        }
        let mut rng = self.env.rng("identity");
        let minted = identity::mint(&self.config.data_dir, now, &mut rng).map_err(Refused::internal)?;
        Ok(Arc::new(minted))
    }

    /// Loads or creates the identity for redeeming an invitation. Fails unless both or neither are of a restricted member.
    fn identity_for(&self, invitation: &Invitation) -> Result<Arc<Identity>, Refused> {
        let (dir, now) = (&self.config.data_dir, self.env.clock.unix());
        let mut known = identity::load(dir).map_err(Refused::internal)?;
        if known.take_if(|own| self.was_made_for_another(own.peer_id, invitation)).is_some() {
            self.discard_identity()?;
        }

        let own = Arc::new(match known {
            Some(own) => own,
            None => identity::candidate(dir, invitation.is_restricted, now, &mut self.env.rng("identity"))
                .map_err(Refused::internal)?,
        });
        if own.peer_id.is_restricted() == invitation.is_restricted {
            return Ok(own);
        }
        let text = match invitation.is_restricted {
            true => {
                "the invitation is for a restricted member, but this host already has the identity of an administrator"
            }
            false => {
                "the invitation is for an administrator, but this host already has the identity of a restricted member"
            }
        };
        let hint = format!(
            "to give the host a new identity, delete {} and try again",
            dir.join(identity::FILE_NAME).display()
        );
        Err(Refused::new(Code::Forbidden, text).with_hint(hint))
    }

    /// Returns this peer's initial endpoints: the configured ones, else those in the request, else the address to which
    /// the operator sent the request (cluster.md §2). A later handshake may add more.
    fn first_endpoints(&self, request: &BootstrapRequest) -> Vec<Endpoint> {
        let configured = &self.config.advertise_endpoints;
        if !configured.is_empty() {
            return configured.clone();
        }
        if !request.endpoints.is_empty() {
            return request.endpoints.clone();
        }
        let usable = |e: &&Endpoint| e.host() != "localhost" && !e.ip().is_some_and(|ip| ip.is_loopback());
        request.called_at.iter().filter(usable).cloned().collect()
    }

    /// Requests the cluster's license from the peer that created the invitation.
    pub async fn license_by(&self, invitation: &Invitation) -> Result<Value, Refused> {
        let own = {
            let _guard = self.local.membership_lock().await;
            self.check_unbootstrapped()?;
            self.identity_for(invitation)?
        };
        lock(&self.join).get_or_insert(Join::Asking);
        lock(&self.inviter).clone_from(&invitation.endpoints);
        let redeemed = self.redeem_as(&own, invitation).await;

        let _guard = self.local.membership_lock().await;
        self.check_unbootstrapped()?;
        let license = redeemed.inspect_err(|refused| *lock(&self.join) = Some(Join::Refused(refused.text.clone())))?;
        let dir = &self.config.data_dir;
        match identity::load(dir).map_err(Refused::internal)? {
            None => {
                self.note_new_identity(own.peer_id, invitation.cluster_id)?;
                identity::adopt(dir, &own).map_err(Refused::internal)?;
            }
            Some(known) if known.peer_id == own.peer_id => {}
            Some(_) => return Err(Refused::new(Code::Conflict, "this host has accepted another invitation meanwhile")),
        }
        *lock(&self.join) = Some(Join::Redeemed);
        self.note_inviter(&invitation.endpoints);
        Ok(license)
    }

    /// Redeems an invitation for the identity `own`, which also makes the inviting peer approve its key.
    pub(crate) async fn redeem_as(&self, own: &Identity, invitation: &Invitation) -> Result<Value, Refused> {
        let mut rng = self.ids.fork_rng();
        let (mut refusal, mut tried) = (None, Vec::new());
        for endpoint in &invitation.endpoints {
            let asking = Asking::new(invitation, &own.key, &mut rng);
            let request = PeerRequest::post(REDEEM_PATH, serde_json::to_vec(&asking.ask).map_err(Refused::internal)?);
            let reason = match self.reachability.client.send(endpoint, &request).await {
                Err(e) => dial_failure(e),
                Ok(answer) => match decode::<Redeemed>(&answer.body) {
                    Ok(redeemed) => match asking.license_in(&redeemed) {
                        Some(license) => return Ok(license),
                        None => Reason::InvalidSignature,
                    },
                    Err(_) => decode(&answer.body).map_or(Reason::UnexpectedAnswer, |body| Reason::of_answer(&body)),
                },
            };
            tracing::info!(%endpoint, "cannot redeem the invitation: {reason}");
            tried.push(format!("{endpoint}: {}", reason.short()));
            // An endpoint may lead to an agent of another cluster, which responds that the invitation is unknown.
            // Report any other final rejection in preference to that one.
            if reason.is_definite() && refusal.is_none_or(|known| known == Reason::InvitationUnknown) {
                refusal = Some(reason);
            }
        }
        let refused = match refusal {
            Some(Reason::Revoked) => {
                let is_restricted = own.peer_id.is_restricted();
                let fault =
                    if invitation.is_restricted == is_restricted { "older than that" } else { "for another role" };
                let flag = if is_restricted { " --restricted" } else { "" };
                let text = format!("this host has been removed from the cluster, and the invitation is {fault}");
                Refused::new(Reason::Revoked.code(), text)
                    .with_hint(format!("create a new invitation on a host in the cluster: arctic peers invite{flag}"))
            }
            Some(reason) => Refused { text: reason.message().into(), ..invitation_refused(reason) },
            None => Refused::new(Code::PeerUnreachable, "cannot reach the peer that created the invitation").with_hint(
                "allow this host to reach that peer's API port, or set ADVERTISE_ENDPOINTS on that peer and \
                     create a new invitation",
            ),
        };
        Err(refused.with_details(json!({ "tried": tried })))
    }
}
