//! API client credentials, including the cluster's shared credential (api.md §7).

use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found, text, texts},
    forward,
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, CreateCredential},
    responses::{self, CredentialList, Deleted, RotatedCredential, SharedCredential},
};
use arctic_cluster::membership::{self, Credential, NewCredential, ROTATION_OVERLAP};
use arctic_core::{
    model::{ClientId, Code, Finding, PeerId, Refused, ScopeSet, Secret, UnixTime, lock},
    wire::record::{CredentialBody, kind},
};
use arctic_store::{Author, Tx, View};
use std::{collections::BTreeMap, net::IpAddr};

/// The maximum number of unrevoked credentials that one peer may have issued.
const ISSUED_MAX: usize = 1000;
/// The maximum number of credentials whose last use is tracked.
const USES_MAX: usize = 4096;

/// The time at which each credential was last used since the agent started.
#[derive(Debug, Default)]
pub(crate) struct LastUses(BTreeMap<ClientId, UnixTime>);

impl LastUses {
    pub(crate) fn note(&mut self, client: ClientId, now: UnixTime) {
        if !self.0.contains_key(&client) && self.0.len() >= USES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, at)| **at).map(|(id, _)| *id);
            oldest.map(|id| self.0.remove(&id));
        }
        self.0.insert(client, now);
    }
}

/// The clients whose last login used the old secret of a rotated credential, so that `doctor` can warn about them. Each
/// is keyed by client id and IP address, with the time at which the old secret expires.
#[derive(Debug, Default)]
pub(crate) struct OldSecrets(BTreeMap<(ClientId, IpAddr), UnixTime>);

impl OldSecrets {
    pub(crate) fn note(&mut self, client: ClientId, source: IpAddr, ends: Option<UnixTime>) {
        match ends {
            Some(ends) if self.0.len() < USES_MAX => drop(self.0.insert((client, source), ends)),
            Some(_) => {}
            None => drop(self.0.remove(&(client, source))),
        }
    }

    pub(super) fn findings(&mut self, now: UnixTime) -> Vec<Finding> {
        self.0.retain(|_, ends| *ends > now);
        let finding = |((client, source), ends): (&(ClientId, IpAddr), &UnixTime)| {
            let cause = format!("{source} logs in as {client} with the old secret, which expires at {ends}");
            let fix = format!(
                "Give the new secret to {source}. On that host, run `arctic login --client-id {client} \
                     --client-secret-file FILE`."
            );
            Finding::new("credential.rotation", cause, fix)
        };
        self.0.iter().map(finding).collect()
    }
}

pub(crate) async fn list(r: Request) -> ApiResult {
    let credentials = r.node().store().read(|v| v.credentials_at(r.node().peer_id()))?;
    let uses = lock(&r.api.used);
    let credentials = credentials.iter().map(|(issuer, body)| view(*issuer, body, &uses)).collect();
    ApiAnswer::ok(&CredentialList { credentials })
}

fn view(issuer_peer_id: PeerId, body: &CredentialBody, uses: &LastUses) -> responses::Credential {
    responses::Credential {
        client_id: body.client_id.to_string(),
        scopes: texts(&body.scopes.0),
        description: body.description.clone(),
        issuer_peer_id: issuer_peer_id.to_string(),
        license_id: body.license_id.to_string(),
        created_at: body.created_at.to_string(),
        last_used_at: text(uses.0.get(&body.client_id)),
    }
}

pub(crate) async fn create(r: Request) -> ApiResult {
    let CreateCredential { scopes, description } = requests::parse(&r.body)?;
    let (scopes, description) = (scopes.unwrap_or_else(|| r.caller.scopes()), description.unwrap_or_default());
    if !r.caller.scopes().covers(&scopes) {
        return Err(scope_exceeded(&scopes, &r.caller.scopes()));
    }
    let (author, license_id, now) = (r.identity()?, r.entitlement()?.document.license_id(), r.now());
    let mut rng = r.api.fork_rng();
    let (client_id, secret) = (ClientId::mint(now, &mut rng), Secret::mint(&mut rng));
    let new = NewCredential { client_id, scopes: scopes.clone(), description, license_id };
    let secret = transaction::write(&r, move |tx| {
        let issued = tx
            .credentials_at(Some(author.peer_id))?
            .into_iter()
            .filter(|(issuer, _)| *issuer == author.peer_id)
            .count();
        if issued >= ISSUED_MAX {
            let text = format!("this agent has reached its limit of {ISSUED_MAX} credentials; revoke some first");
            return Err(invalid(text).with_hint("arctic credentials list"));
        }
        membership::issue_credential(tx, &author, new, &secret, now)?;
        Ok(secret)
    });
    let secret = secret.await?;
    let body = responses::NewCredential {
        client_id: (!r.dry_run).then_some(client_id.to_string()),
        client_secret: (!r.dry_run).then(|| secret.reveal().to_owned()),
        scopes: texts(&scopes.0),
    };
    Ok(ApiAnswer::created(&body)?.uncached().about(client_id))
}

fn scope_exceeded(wanted: &ScopeSet, held: &ScopeSet) -> Refused {
    let text = format!("cannot grant the scopes {wanted}, because your access token has only {held}");
    Refused::new(Code::Forbidden, text)
}

pub(crate) async fn revoke(r: Request) -> ApiResult {
    let text = r.param("cid");
    let unknown = || not_found(format!("credential `{}` not found", clip(text)));
    let client_id: ClientId = text.parse().map_err(|_| unknown())?;
    if r.caller.client_id() == Some(client_id) {
        let text = "cannot revoke the credential currently in use";
        return Err(Refused::new(Code::CannotRevokeCurrent, text)
            .with_hint("revoke it with another credential, or with the recovery token on the agent's host"));
    }
    let (issuer, _) = r.node().store().read(|v| v.credential_at(r.node().peer_id(), client_id))?.ok_or_else(unknown)?;
    let (author, now) = (r.identity()?, r.now());
    if issuer != author.peer_id {
        r.check_unrestricted()?;
    }
    if issuer != author.peer_id && !matches!(r.caller, crate::caller::Caller::Recovery) {
        match forward::to_owner(&r, issuer).await {
            Err(e) if e.code == Code::PeerUnreachable => {}
            answered => return answered,
        }
    }
    transaction::write(&r, move |tx| Ok(membership::revoke_credential(tx, &author, issuer, client_id, now)?)).await?;
    let answer = ApiAnswer::ok(&Deleted { deleted: true })?;
    forward::name_written(&r, answer, kind::CREDENTIAL, &client_id.to_string())
}

pub(crate) async fn shared(r: Request) -> ApiResult {
    let shared = r.node().store().read(find_shared)?;
    ApiAnswer::ok(&shown(&shared))
}

fn find_shared(view: &View<'_>) -> Result<Credential, Refused> {
    let none = || {
        not_found("the cluster has no shared credential: it was revoked, or the peer that issued it has left")
            .with_hint("create a credential for each client with `arctic credentials create`")
    };
    membership::shared_credential(view)?.ok_or_else(none)
}

fn shown(shared: &Credential) -> SharedCredential {
    let body = &shared.body;
    let by = body.rotated_at.map(|_| body.rotated_by.map_or("recovery".to_owned(), |id| id.to_string()));
    SharedCredential {
        client_id: body.client_id.to_string(),
        version: shared.version,
        rotated_by: by,
        rotated_at: text(body.rotated_at),
    }
}

pub(crate) async fn rotate(r: Request) -> ApiResult {
    let (author, now) = (r.identity()?, r.now());
    let held = r.caller.scopes();
    let current = r.node().store().read(find_shared)?;
    check_covers(&held, &current)?;
    if current.issuer != author.peer_id {
        return forward::to_owner(&r, current.issuer).await.map(ApiAnswer::uncached);
    }
    let (secret, by) = (Secret::mint(&mut r.api.fork_rng()), r.caller.client_id());
    let (rotated, secret) =
        transaction::write(&r, move |tx| Ok((rotate_own(tx, &author, &held, &secret, by, now)?, secret))).await?;
    let SharedCredential { client_id, version, rotated_by, rotated_at } = shown(&rotated);
    let id = rotated.body.client_id;
    let body = RotatedCredential {
        client_id,
        client_secret: (!r.dry_run).then(|| secret.reveal().to_owned()),
        version,
        rotated_by,
        rotated_at,
        old_valid_until: now.plus(ROTATION_OVERLAP).to_string(),
    };
    let answer = ApiAnswer::ok(&body)?.uncached().about(id);
    forward::name_written(&r, answer, kind::CREDENTIAL, &id.to_string())
}

/// Replaces the secret of the cluster's shared credential. Fails unless this peer issued the credential and the
/// caller's scopes, `held`, cover the credential's scopes. Both checks are repeated inside the transaction, because the
/// credential may have changed since the handler read it.
pub(crate) fn rotate_own(
    tx: &Tx<'_>,
    author: &Author,
    held: &ScopeSet,
    secret: &Secret,
    by: Option<ClientId>,
    now: UnixTime,
) -> Result<Credential, Refused> {
    let current = find_shared(tx)?;
    check_covers(held, &current)?;
    if current.issuer != author.peer_id {
        let text = format!("the cluster's shared credential was just replaced by one that {} issued", current.issuer);
        return Err(Refused::new(Code::Conflict, text)
            .with_hint("nothing was rotated; repeat the request to rotate the new shared credential"));
    }
    tx.check_caught_up()?;
    Ok(membership::rotate_credential(tx, author, &current.body, secret, by, now)?)
}

fn check_covers(held: &ScopeSet, shared: &Credential) -> Result<(), Refused> {
    let scopes = &shared.body.scopes;
    if held.covers(scopes) { Ok(()) } else { Err(scope_exceeded(scopes, held)) }
}
