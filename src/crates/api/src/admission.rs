//! The checks that a request must pass before its API handler runs, in the order of api.md §1: plain HTTP, body size,
//! rate limit, license state, authentication, `api_access`, scope, own root, cluster lock and body format. This module also
//! proxies a request that names another peer. The handlers themselves check that objects exist and that limits are not
//! exceeded.
//!
//! The body is read only after every check that does not need it. A peer's signature covers the body, so for a signed
//! request the headers are checked first, then the body is read, and then the signature is verified.

use super::{
    Api,
    answer::{ApiResult, clip, invalid, rate_limited, refusal, unauthorized, with_token_error},
    audit,
    caller::Caller,
    endpoint::{Access, Endpoint},
    proxy,
    query::Query,
    rate::{RateClass, retry_after_s},
    request::{
        Connected, HEADER_LICENSE_STATE, HEADER_RECOVERY, HEADER_TARGET_PEER, HEADER_VIA, Handler, Request, connected,
        lock_token, missing_scope, not_bootstrapped, wait_of,
    },
    signed::{self, Claim, Signed},
    token::{self, Verified},
};
use arctic_api_types::queries::DryRun;
use arctic_cluster::membership;
use arctic_core::{
    model::{ApiAccess, ClientId, Code, PeerId, PublicKey, Refused, Scope, ScopeSet, lock},
    wire::{
        gossip::Op,
        request::{REVOCATIONS, check_clock},
    },
};
use axum::{body::Body, response::Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::{
    Method,
    header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, IF_MATCH},
};
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tracing::Instrument;

const WRITE_SCOPES: [Scope; 3] = [Scope::PeersWrite, Scope::ServicesWrite, Scope::CredentialsWrite];

/// Checks and serves one API request. A rejection is turned into an error response.
pub(super) async fn serve(
    api: Arc<Api>,
    endpoint: Arc<Endpoint>,
    handler: Handler,
    params: Vec<(String, String)>,
    request: hyper::Request<Body>,
) -> Response {
    let Connected { source, source_port, request_id, is_tls, channel_key } = connected(&request);
    let (mut parts, body) = request.into_parts();
    let query = Query::parse(parts.uri.query().unwrap_or("")).unwrap_or_default();
    let deadline = endpoint.deadline + wait_of(&query).ok().flatten().unwrap_or_default();
    let has_token = parts.headers.contains_key(AUTHORIZATION) && endpoint.access != Access::Login;
    let is_dry_run = query.read().is_ok_and(|DryRun { dry_run }| dry_run == Some(true));
    // The caller and the audit context live outside the future, so they survive a rejection or a timeout.
    let mut caller = Caller::Anonymous;
    let path = parts.uri.path().to_owned();
    let mut audit_context = Some(audit::AuditContext {
        source,
        request_id,
        path,
        object_name: None,
        action: None,
        target: None,
        is_dry_run,
    });
    let request = Request {
        api: api.clone(),
        endpoint: endpoint.clone(),
        request_id,
        caller: Caller::Anonymous,
        source,
        source_port,
        is_tls,
        channel_key,
        target: None,
        method: parts.method,
        uri: parts.uri,
        params,
        query: Query::default(),
        dry_run: false,
        wait: None,
        headers: parts.headers,
        body: Bytes::new(),
        switch: parts.extensions.remove(),
    };
    let served = admit_and_handle(handler, request, body, deadline, &mut caller, &mut audit_context);
    let outcome = match tokio::time::timeout(deadline, served).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Refused::new(Code::Internal, format!("the request timed out after {} s", deadline.as_secs()))),
    };
    if let Some(audit_context) = audit_context {
        audit::note(&api, &endpoint, audit_context, &caller, &outcome);
    }
    let refused = outcome.as_ref().err().map(|r| r.code.text());
    tracing::debug!(%request_id, method = %endpoint.method, path = endpoint.path, %source, %caller, refused, "api request");
    let mut response = match outcome {
        Ok(answer) => answer.into_response(),
        Err(refused) if has_token => with_token_error(refusal(&refused, request_id), refused.code),
        Err(refused) => refusal(&refused, request_id),
    };
    // A proxied response already reports the license state of the agent that served it.
    if caller.is_authenticated()
        && !response.headers().contains_key(HEADER_VIA)
        && let Some(entitlement) = api.node.entitlement().filter(|e| e.state.warns())
    {
        response.headers_mut().insert(HEADER_LICENSE_STATE, HeaderValue::from_static(entitlement.state.text()));
    }
    response
}

/// Runs the checks that an API request must pass, such as the rate limit and authentication, and then its handler. Sets
/// `caller` as soon as the request is authenticated. If the handler runs in its own task, that task takes
/// `audit_context` and writes the audit entry.
async fn admit_and_handle(
    handler: Handler,
    mut r: Request,
    body: Body,
    deadline: Duration,
    caller: &mut Caller,
    audit_context: &mut Option<audit::AuditContext>,
) -> ApiResult {
    r.target = proxy::target(&r.headers, r.node().identity().map(|i| i.peer_id))?;
    if let Some(audit_context) = audit_context {
        audit_context.target = r.target;
    }
    r.check_plain_http()?;
    r.check_size()?;
    r.check_proxied()?;
    r.endpoint.rate.map_or(Ok(()), |class| r.take_rate(class))?;
    let recovery = r.recovery()?;
    r.check_license(recovery)?;
    let (proven, body) = r.authenticate(recovery, body).await?;
    r.caller = proven.clone();
    *caller = proven;
    r.check_api_access()?;
    r.check_scope()?;
    if r.endpoint.is_cluster_wide || r.target.is_some() {
        r.check_unrestricted()?;
    }
    r.check_own_root().await?;
    r.check_lock()?;
    r.body = read_body(body, r.endpoint.body_max_bytes).await?;
    r.check_content_type()?;
    r.check_precondition()?;
    r.query = Query::parse(r.uri.query().unwrap_or(""))?;
    if r.target.is_none() && r.endpoint.is_for_operators() {
        r.query.only(r.endpoint.query.names)?;
    }
    if r.target.is_none() && r.endpoint.query.names.contains(&"dry_run") {
        r.dry_run = r.query.read::<DryRun>()?.dry_run == Some(true);
    }
    if r.target.is_none() && r.endpoint.query.names.contains(&"wait") {
        // For a forwarded write, the forwarding peer waits until the change is applied, so this agent does not.
        let waits = !r.dry_run && r.caller.forwarding_peer().is_none();
        r.wait = wait_of(&r.query)?.filter(|_| waits);
    }
    if let Some(audit_context) = audit_context.as_mut().filter(|_| r.endpoint.is_write()) {
        audit_context.read_request(&r);
    }
    match r.target {
        // Proxying needs a credential, which a scraper may lack, so the handler fetches the peer's metrics itself.
        Some(_) if r.endpoint.access == Access::PublicUnlessInternal => handler(r).await,
        Some(target) => proxy::to_target(&r, target, deadline).await,
        None if r.endpoint.cancel_on_disconnect => handler(r).await,
        None => run_to_completion(handler, r, audit_context.take()).await,
    }
}

/// Runs an API handler in its own task, so that it finishes even if the client disconnects. Otherwise the steps that
/// must follow a commit could be skipped.
async fn run_to_completion(
    handler: Handler,
    request: Request,
    audit_context: Option<audit::AuditContext>,
) -> ApiResult {
    let (api, endpoint, caller) = (request.api.clone(), request.endpoint.clone(), request.caller.clone());
    let served = async move {
        let outcome = handler(request).await;
        if let Some(audit_context) = audit_context {
            audit::note(&api, &endpoint, audit_context, &caller, &outcome);
        }
        outcome
    };
    tokio::spawn(served.in_current_span()).await.unwrap_or_else(|e| Err(Refused::internal(e)))
}

async fn read_body(body: Body, max_bytes: usize) -> Result<Bytes, Refused> {
    match Limited::new(body, max_bytes).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(e) if e.is::<LengthLimitError>() => Err(too_large(max_bytes)),
        Err(e) => Err(invalid(format!("the request body is incomplete: {}", clip(&e.to_string())))),
    }
}

fn too_large(max_bytes: usize) -> Refused {
    Refused::new(Code::PayloadTooLarge, format!("the request body exceeds the limit of {max_bytes} bytes"))
}

impl Request {
    /// Returns whether the caller of a public API endpoint may see its details: it is nearby, or has authenticated over TLS.
    pub(super) fn may_see_details(&self) -> bool {
        // A wrong recovery token has been rejected already.
        let is_authenticated = || self.headers.contains_key(HEADER_RECOVERY) || self.bearer().is_ok();
        self.node().config().may_use_plain_http(self.source) || self.is_tls && is_authenticated()
    }

    /// Rejects an operator's request in plain HTTP from an address that `PLAIN_HTTP_FROM` does not list.
    fn check_plain_http(&self) -> Result<(), Refused> {
        // Agents may use plain HTTP. A client gains nothing by claiming a signature, because its token is then ignored.
        let is_from_agent =
            self.endpoint.is_for_agents() || self.endpoint.is_for_operators() && signed::is_signed(&self.headers);
        let is_exempt = is_from_agent && self.target.is_none() && !self.headers.contains_key(HEADER_RECOVERY);
        if self.is_tls || is_exempt || self.node().config().may_use_plain_http(self.source) {
            return Ok(());
        }
        let text = format!("this agent does not accept plain HTTP from {}", self.source.to_canonical());
        Err(Refused::new(Code::Forbidden, text)
            .with_hint("use https:// on the same port, or add this address to the agent's PLAIN_HTTP_FROM setting"))
    }

    fn check_size(&self) -> Result<(), Refused> {
        match self.declared_bytes() {
            Some(bytes) if bytes > self.endpoint.body_max_bytes as u64 => Err(too_large(self.endpoint.body_max_bytes)),
            _ => Ok(()),
        }
    }

    /// Rejects a request that asks to be proxied to another peer if its API endpoint accepts only direct requests.
    fn check_proxied(&self) -> Result<(), Refused> {
        if self.target.is_none() || self.endpoint.is_proxied() {
            return Ok(());
        }
        let text =
            format!("{} cannot be proxied to another peer; send the request directly to that peer", self.endpoint.path);
        Err(invalid(text).with_hint(format!("remove the {HEADER_TARGET_PEER} header (the --peer option)")))
    }

    fn declared_bytes(&self) -> Option<u64> {
        self.headers.get(CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse().ok())
    }

    fn take_rate(&self, class: RateClass) -> Result<(), Refused> {
        let now = self.node().env().clock.mono();
        let taken = lock(&self.api.rates).take(class, self.source, now);
        taken.map_err(|wait| rate_limited(class.noun(), retry_after_s(wait)))
    }

    /// Returns whether the request carries the recovery token. A wrong token is rejected and counts towards a rate limit.
    fn recovery(&self) -> Result<bool, Refused> {
        let Some(offered) = self.headers.get(HEADER_RECOVERY) else { return Ok(false) };
        let now = self.node().env().clock.mono();
        let wait = lock(&self.api.rates).wait(RateClass::RecoveryFailure, self.source, now);
        if !wait.is_zero() {
            return Err(rate_limited(RateClass::RecoveryFailure.noun(), retry_after_s(wait)));
        }
        if self.api.recovery.as_ref().is_some_and(|token| offered.to_str().is_ok_and(|t| token.matches(t.trim()))) {
            tracing::warn!(path = self.path_and_query(), source = %self.source, "recovery token used");
            return Ok(true);
        }
        self.take_rate(RateClass::RecoveryFailure)?;
        tracing::warn!(path = self.path_and_query(), source = %self.source, "wrong recovery token");
        Err(unauthorized("wrong recovery token")
            .with_hint("the agent writes a new recovery token each time it starts; use the current one"))
    }

    fn check_license(&self, recovery: bool) -> Result<(), Refused> {
        match self.node().entitlement() {
            Some(entitlement) => entitlement.check(self.endpoint.group, recovery),
            None if self.endpoint.before_bootstrap => Ok(()),
            None => Err(not_bootstrapped()),
        }
    }

    /// Identifies the caller of an API request. Also returns the request body, because verifying a peer's signature has
    /// to read it.
    async fn authenticate(&self, recovery: bool, body: Body) -> Result<(Caller, Body), Refused> {
        let is_open = match self.endpoint.access {
            Access::Login => true,
            Access::Public => self.target.is_none(),
            Access::PublicUnlessInternal if self.channel_key.is_some() => {
                let (Claim { sender, .. }, body) = self.signed(body).await?;
                return if sender.is_restricted() {
                    Err(super::request::restricted(sender))
                } else {
                    Ok((Caller::Peer(sender), body))
                };
            }
            // The metrics of other hosts are not open by default, because each scrape uses their uplinks.
            Access::PublicUnlessInternal if self.endpoint.is_cluster_wide || self.target.is_some() => {
                let config = self.node().config();
                config.may_read_metrics(self.source)
                    && (config.metrics_from.is_some() || self.source.to_canonical().is_loopback())
            }
            Access::PublicUnlessInternal => self.node().config().may_read_metrics(self.source),
            Access::Peer => {
                return match self.signed(body).await? {
                    (Claim { sender, on_behalf: None, .. }, body) => Ok((Caller::Peer(sender), body)),
                    _ => Err(unauthorized("a peer cannot call this API endpoint on behalf of a client")),
                };
            }
            Access::Client | Access::Scoped(_) | Access::ScopedOrForwarded(_) | Access::WriterOrForwarded => false,
        };
        if is_open || recovery {
            // On a public endpoint, the recovery token identifies the caller only on a new agent, whose bootstrap depends on it.
            let is_known = recovery && (!is_open || self.node().entitlement().is_none());
            let caller = if is_known { Caller::Recovery } else { Caller::Anonymous };
            return Ok((caller, body));
        }
        if self.endpoint.access == Access::PublicUnlessInternal && !self.headers.contains_key(AUTHORIZATION) {
            let client = self.source.to_canonical();
            return Err(unauthorized(format!("a request for the metrics from {client} needs an access token"))
                .with_hint(format!(
                    "to let Prometheus scrape without a token, add {client} to the agent's METRICS_FROM setting"
                )));
        }
        if self.endpoint.is_for_operators() && (self.channel_key.is_some() || signed::is_signed(&self.headers)) {
            let (claim, body) = self.signed(body).await?;
            return Ok((self.forwarded(claim)?, body));
        }
        Ok((self.bearer()?, body))
    }

    /// Authenticates the client on whose behalf a peer sends a request. Either the peer is proxying the request because
    /// the client named this agent with `--peer`, or the peer is forwarding it because this agent owns the object. Only
    /// some API endpoints accept forwarded requests.
    fn forwarded(&self, claim: Claim) -> Result<Caller, Refused> {
        let by = claim.sender;
        if by.is_restricted() {
            return Err(super::request::restricted(by));
        }
        let client = claim
            .on_behalf
            .ok_or_else(|| unauthorized("a peer can call this API endpoint only on behalf of a client"))?;
        let has_owner = matches!(self.endpoint.access, Access::ScopedOrForwarded(_) | Access::WriterOrForwarded);
        if !client.proxied && !has_owner {
            return Err(unauthorized(
                "this API endpoint accepts proxied requests from peers, but not forwarded writes",
            ));
        }
        check_credential(&self.api, client.client_id, &client.scopes)?;
        Ok(Caller::Forwarded { by, client })
    }

    /// Verifies that a request comes from a trusted peer with a supported release, and returns who makes it and its body.
    async fn signed(&self, body: Body) -> Result<(Claim, Body), Refused> {
        let (claim, body) = self.prove_sender(body).await?;
        // Gossip checks the version itself, because it is how this agent learns of a peer's upgrade.
        if !Op::ALL.iter().any(|op| op.path() == self.endpoint.path)
            && let Some(sender) = self.node().store().read(|v| v.peer(claim.sender))?
        {
            sender.check_version()?;
        }
        Ok((claim, body))
    }

    /// Verifies that a request comes from a trusted peer, cheapest checks first.
    async fn prove_sender(&self, body: Body) -> Result<(Claim, Body), Refused> {
        let now = self.now();
        let check_clock = |claim: &Claim| {
            self.node().cluster().health.note_clock(claim.sender, claim.timestamp, now);
            check_clock(claim.sender, claim.timestamp, now).map_err(|apart| unauthorized(apart.to_string()))
        };
        if let Some(proved) = self.channel_key {
            let claim = Claim::read(&self.headers)?;
            if self.key_of_sender(&claim)? != proved {
                return Err(unauthorized(format!("the channel does not belong to {}", claim.sender)));
            }
            // The timestamp is checked even on a channel, because a peer's wrong clock could otherwise move the license clock.
            check_clock(&claim)?;
            return Ok((claim, body));
        }
        let signed = Signed::read(&self.headers)?;
        let key = self.key_of_sender(&signed.claim)?;
        let own_id = self.node().identity().ok_or_else(not_bootstrapped)?.peer_id;
        let reading = read_body(body, self.endpoint.body_max_bytes);
        let body =
            signed::read_unproven(&self.api.unproven_bodies, self.source, self.declared_bytes(), reading).await?;
        signed.check_signature((self.method.as_str(), self.path_and_query(), &body), own_id, &key)?;
        check_clock(&signed.claim)?;
        signed.check_nonce(&mut lock(&self.api.nonces), self.node().env().clock.mono())?;
        Ok((signed.claim, body.into()))
    }

    /// Returns the key of the peer that a request claims to come from, and fails if that peer is not trusted. If it was
    /// removed from the cluster, the error's `details` list the revocations, which say who removed it. The details also
    /// tell this error apart from that of a malformed request.
    fn key_of_sender(&self, claim: &Claim) -> Result<PublicKey, Refused> {
        let peer = claim.sender;
        if let Some(key) = self.trusted_key(peer)? {
            return Ok(key);
        }
        let grounds = self.node().store().read(|v| membership::grounds(v, peer))?;
        Err(unauthorized(format!("this agent does not trust {peer}")).with_details(json!({ REVOCATIONS: grounds })))
    }

    fn trusted_key(&self, id: PeerId) -> Result<Option<PublicKey>, Refused> {
        Ok(self.node().store().read(|v| v.peer(id))?.filter(|p| p.trusted).map(|p| p.public_key))
    }

    fn bearer(&self) -> Result<Caller, Refused> {
        self.bearer_issued_by(|_| true)
    }

    pub(super) fn bearer_issued_by(&self, is_accepted: impl Fn(PeerId) -> bool) -> Result<Caller, Refused> {
        let mut values = self.headers.get_all(AUTHORIZATION).iter();
        let header = values.next().ok_or_else(|| {
            unauthorized("this request needs an access token")
                .with_hint("get a token from POST /v1/oauth/token, then send it as `Authorization: Bearer TOKEN`")
        })?;
        let text = header.to_str().ok().filter(|_| values.next().is_none());
        let (scheme, token) = text.and_then(|t| t.split_once(' ')).unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("bearer") {
            return Err(unauthorized(
                "the request must have exactly one header of the form `Authorization: Bearer TOKEN`",
            ));
        }
        let cluster = self.node().store().read(|v| v.cluster())?.ok_or_else(not_bootstrapped)?;
        let audiences: Vec<_> = std::iter::once(cluster.cluster_id).chain(cluster.aliases).collect();
        let key_of = |id: PeerId| match token::accepts_issuer(self.node().peer_id(), id) && is_accepted(id) {
            true => self.trusted_key(id),
            false => Err(unauthorized(format!(
                "the access token is valid only on the restricted member {id}, which issued it"
            ))),
        };
        let Verified { client_id, scopes, token_id } = token::verify(token.trim(), key_of, &audiences, self.now())?;
        check_credential(&self.api, client_id, &scopes)?;
        check_token(&self.api, client_id, &token_id)?;
        Ok(Caller::Client { client_id, scopes, token_id })
    }

    fn check_api_access(&self) -> Result<(), Refused> {
        let login = self.endpoint.access == Access::Login;
        let operator = self.caller.is_operator() && self.endpoint.access != Access::PublicUnlessInternal;
        if (login || operator) && self.node().config().api_access == ApiAccess::Internal {
            return Err(Refused::new(
                Code::ApiAccessInternal,
                "this agent does not accept operator requests (API_ACCESS=internal)",
            )
            .with_hint("connect to another agent of the cluster, or use the recovery token on this agent's host"));
        }
        Ok(())
    }

    fn check_scope(&self) -> Result<(), Refused> {
        match self.endpoint.access {
            _ if self.endpoint.needs_root && self.caller != Caller::Recovery => {
                Err(Refused::new(Code::Forbidden, "only root on this agent's host can make this change")
                    .with_details(serde_json::json!({ "needs": "recovery_token" }))
                    .with_hint(
                        "run the command as root on that host (HTTP: send its recovery token in X-Arctic-Recovery)",
                    ))
            }
            Access::Scoped(wanted) | Access::ScopedOrForwarded(wanted) if !self.caller.scopes().grants(wanted) => {
                Err(missing_scope(wanted))
            }
            Access::WriterOrForwarded if !WRITE_SCOPES.iter().any(|scope| self.caller.scopes().grants(*scope)) => {
                Err(Refused::new(Code::Forbidden, "this request needs a credential with a write scope"))
            }
            _ => Ok(()),
        }
    }

    /// Rejects an API write request that the cluster lock blocks, if the lock is held and the request does not carry
    /// the lock's token. A request that this agent only proxies is checked by the peer that serves it.
    fn check_lock(&self) -> Result<(), Refused> {
        if !self.endpoint.is_blocked_by_lock() || self.target.is_some() {
            return Ok(());
        }
        self.node().cluster().cluster_lock.check_lock(lock_token(&self.headers)?.as_ref())
    }

    /// Rejects `If-Match` on an API write request whose object has no version to compare, instead of silently ignoring
    /// the condition.
    fn check_precondition(&self) -> Result<(), Refused> {
        let is_write = self.endpoint.is_for_operators() && self.endpoint.method != Method::GET;
        if is_write && !self.endpoint.is_versioned && self.headers.contains_key(IF_MATCH) {
            return Err(invalid("the If-Match header is supported only for updating or deleting a service or a route"));
        }
        Ok(())
    }

    fn check_content_type(&self) -> Result<(), Refused> {
        let Some(wanted) = self.endpoint.media_type() else { return Ok(()) };
        let given = self.headers.get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or("");
        let media_type = given.split(';').next().unwrap_or("").trim();
        if media_type.eq_ignore_ascii_case(wanted) {
            return Ok(());
        }
        Err(Refused::new(Code::UnsupportedMediaType, format!("send the request body as `Content-Type: {wanted}`")))
    }
}

/// Checks that an access token has not been revoked.
pub(super) fn check_token(api: &Api, client_id: ClientId, token_id: &str) -> Result<(), Refused> {
    if api.node.store().read(|v| v.revoked_tokens())?.iter().any(|revoked| revoked.is(client_id, token_id)) {
        return Err(unauthorized("the access token was revoked, because its user has signed out"));
    }
    Ok(())
}

/// Checks that a credential still exists and covers `scopes`. A token or forwarded request therefore stops working when
/// its credential is revoked, and never grants more than the credential does.
pub(super) fn check_credential(api: &Api, client_id: ClientId, scopes: &ScopeSet) -> Result<(), Refused> {
    match api.node.store().read(|v| v.credential_at(api.node.peer_id(), client_id))? {
        Some((_, body)) if body.scopes.covers(scopes) => {
            lock(&api.used).note(client_id, api.node.env().clock.unix());
            Ok(())
        }
        Some(_) => {
            Err(unauthorized("the credential no longer grants the scopes of this access token; request a new token"))
        }
        None => Err(unauthorized(format!("credential {client_id} was revoked or is unknown to this agent"))),
    }
}
