//! `arctic up` (cli.md §6): creates a cluster on its first host, or joins a host to a cluster with one command.

mod corrections;
mod reinstalled;
mod site;
mod unfinished;

use super::{
    access::{self, IssuedCredential},
    agent::install::command_to_start,
    bootstrap::{self, BootstrapRequest, given_recovery_token, read_license},
    license::self_signed,
    pause,
    peers::{
        self,
        invitations::{self, NEXT_HOST},
    },
    sites,
};
use crate::cli::{
    args::{Globals, UpArgs},
    client::{ApiRequest, Auth, FOREIGN_SERVER, exchange::is_of_this_host, this_host},
    config::{self, Config},
    errors::{CliError, Exit},
    names,
    session::{CliSession, agent_address, given},
    values::agent_url,
};
use arctic_api_types::responses::{Bootstrapped, Peer, Site};
use arctic_cluster::{handshake::Reason, license::TrustRoots};
use arctic_core::model::{Endpoint, Invitation, PeerId, check_peer_name, shell_word};
use serde_json::{json, value::RawValue};
use std::{io::IsTerminal, path::Path, time::Duration};

/// How long `arctic up` waits for the response to its bootstrap request. It exceeds the 30 s that a joining agent may
/// spend trying the addresses of the peer that invited it.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(35);

pub(crate) async fn run(globals: &Globals, args: &UpArgs) -> Result<(), CliError> {
    if given(&globals.peer).is_some() && !globals.dry_run && !args.has_flags() {
        return pause::resume_peer(globals).await;
    }
    if globals.dry_run || given(&globals.peer).is_some() {
        return Err(CliError::usage(
            "up does not support --peer or --dry-run: it sets up the local agent, or the agent at --url",
        ));
    }
    if let Some(name) = given(&args.name) {
        names::check_name(name, check_peer_name)?;
    }
    site::check_flags(args)?;
    let invitation = args.join.as_deref().map(read_invitation).transpose()?;
    let agent = match given(&globals.url) {
        Some(url) => agent_address(url)?,
        None => this_host::agent().await?,
    };
    // Read the recovery token now, because several sessions need it and stdin can be read only once.
    let recovery_token = given_recovery_token(globals)?;
    let is_here = given(&globals.url).is_none();
    let url = Some(given(&globals.url).map_or_else(|| agent_url(&agent), str::to_owned));
    let globals = &Globals { recovery_token, url, is_pinning: true, ..globals.clone() };
    let new = CliSession::for_bootstrap(globals, agent.clone())?;
    let identity = new.identity().await.map_err(not_running)?;
    let mut existing = None;
    if !identity.cluster_id.is_empty() {
        existing = continue_as_member(globals, &agent, &identity.cluster_id, invitation.as_ref()).await?;
    }
    let is_new = existing.is_none();
    let session = if let Some(session) = existing {
        session
    } else {
        super::agent::check::require_clock()?;
        // The agent may have started again, so what the first session knows of it no longer holds.
        let new = if identity.cluster_id.is_empty() { new } else { CliSession::for_bootstrap(globals, agent)? };
        let made = bootstrap(&new, globals, args).await?;
        check_role(invitation.as_ref(), &made)?;
        let session = enter(globals, new, made).await?;
        if invitation.is_none() {
            peers::approval::require(&session).await?;
        }
        session
    };
    let is_corrected = corrections::apply(&session, args, is_new).await?;

    // A gateway's guards are in force before it learns of any offer. A server must first know how it reaches its peers.
    let mut applied = site::Applied::default();
    if args.server_flag().is_none() {
        applied = site::apply(&session, args, is_new).await?;
    }
    let has_resumed = !is_new && pause::resume(&session).await?;
    let joined = match &invitation {
        Some(invitation) => Some(join(&session, invitation).await?),
        None => None,
    };
    if args.server_flag().is_some() {
        applied = site::apply(&session, args, is_new).await?;
    }

    let site = applied.site;
    let change = match &joined {
        _ if is_new && joined.is_none() => Change::BecameMember,
        Some(Joined { was_member: false, .. }) => Change::BecameMember,
        Some(Joined { has_moved: true, inviter: Some(inviter), .. }) => Change::Found(inviter.name.clone()),
        _ if has_resumed => Change::Resumed,
        _ if is_new || is_corrected || applied.is_changed || !args.uplinks.is_empty() => Change::Settings,
        _ => Change::Nothing,
    };
    let inviter: Option<PeerId> = joined.as_ref().and_then(|joined| joined.inviter.as_ref()?.id.parse().ok());
    match joined {
        Some(joined) => report_join(&session, &change, site.as_ref(), joined.inviter).await?,
        None => {
            // Scripts take the next host's invitation from the output of a repeated `up`.
            let is_script = session.view.is_structured() || !std::io::stdout().is_terminal() && !has_resumed;
            let inviting = match is_new || is_script {
                _ if args.invite => Inviting::Always,
                true if !args.no_invite => Inviting::AsAdministrator,
                _ => Inviting::Never,
            };
            report_membership(&session, &change, site.as_ref(), inviting, args).await?;
        }
    }
    site::explain(&session, args);
    if let Some(inviter) = inviter.filter(|_| change == Change::BecameMember)
        && let Err(e) = reinstalled::warn_of_former_identities(&session, inviter).await
    {
        // This is normal with a recovery token, and with an inviter that is internal.
        session.log.debug(&format!("the inviter did not list its peers: {}", e.text));
    }
    if let Some(path) = session.config_path.as_ref().filter(|_| is_here && session.config.this_host_has_left) {
        let own = session.own_peer().await?.id;
        Config::update(path, |config| config.note_return(&own))?;
    }
    let keep_advice = |error: CliError| if error.hint.is_some() { error } else { with_retry_hint(error) };
    super::uplinks::add_all(&session, &args.uplinks).await.map_err(keep_advice)?;
    super::capture::warn_of_missing_rules(&session).await;
    let Some(site) = site.filter(|_| !args.advertise.is_empty()) else { return Ok(()) };
    if is_new && invitation.is_some() {
        access::sync_cluster(&session, None).await;
    }
    sites::review_offers(&session, &site, &args.advertise, inviter.filter(|_| is_new)).await
}

/// Opens a session with a bootstrapped agent, unless `invitation` makes it give up an unfinished join.
async fn continue_as_member(
    globals: &Globals,
    agent: &Endpoint,
    cluster_id: &str,
    invitation: Option<&Invitation>,
) -> Result<Option<CliSession>, CliError> {
    let session = of_member(globals, agent, cluster_id).await?;
    access::pin_members(&session).await?;
    let Some(invitation) = invitation else { return Ok(Some(session)) };

    // A member of another cluster is refused before anything changes.
    let membership = membership_of(session.peers().await?, cluster_id, invitation)?;
    if matches!(membership, Membership::Alone) && unfinished::abandon(&session, invitation).await? {
        unfinished::wait_for_restart(&CliSession::for_bootstrap(globals, agent.clone())?).await?;
        return Ok(None);
    }
    Ok(Some(session))
}

/// Keeps a host that was invited as a restricted member from being pinned as an administrator.
fn check_role(invitation: Option<&Invitation>, made: &Bootstrapped) -> Result<(), CliError> {
    let is_restricted = made.peer_id.as_deref().and_then(config::restricted_id).is_some();
    if invitation.is_some_and(|invitation| invitation.is_restricted) && !is_restricted {
        let text = "the invitation is for a restricted member, but the agent claims the identity of an administrator";
        return Err(CliError::conflict(text).with_hint("run the command on that host"));
    }
    Ok(())
}

/// Parses an invitation. The error never quotes the text, because it is a secret.
fn read_invitation(text: &str) -> Result<Invitation, CliError> {
    text.parse().map_err(|e: arctic_core::model::InvitationError| {
        CliError::usage(format!("the invitation after --join is not valid: {e}"))
            .with_hint("copy the whole command that `arctic up` or `arctic peers invite` printed on an existing peer")
    })
}

fn not_running(error: CliError) -> CliError {
    match error.exit {
        Exit::Unreachable if error.code != FOREIGN_SERVER => {
            error.with_hint(format!("start the agent on its host: {}", command_to_start()))
        }
        _ => error,
    }
}

/// Bootstraps the agent, either with an invitation to an existing cluster or as the first peer of a new cluster.
async fn bootstrap(new: &CliSession, globals: &Globals, args: &UpArgs) -> Result<Bootstrapped, CliError> {
    let token = given(&globals.recovery_token);
    let license = match &args.join {
        Some(_) => None,
        None => {
            let place = config::path_or_default(None)?;
            let key = place.with_file_name("license.key");
            let had_key = key.exists();
            let license = license_for(args.license_file.as_deref(), &globals.trust_roots, &place)?;
            if !had_key && key.exists() {
                let text = "Created a license. Keep this key safe and back it up. Anyone who has it can add hosts, and \
                     you need it to renew the license:";
                new.log.hint(&format!("{text}\n  {}", key.display()));
            }
            Some(license)
        }
    };
    let (license, invitation) = (license.as_deref(), args.join.as_deref().map(str::trim));
    let description = Some(super::access::own_description());
    let endpoints = Some(args.public_address.as_slice()).filter(|given| !given.is_empty());
    let request = BootstrapRequest { license, invitation, name: given(&args.name), endpoints, description };
    bootstrap::send(&new.client, || request.to_api_request().min_timeout(BOOTSTRAP_TIMEOUT), token)
        .await
        .map(|made| made.body)
}

/// Reads the license from `file`. If no file is given, an open build (one without vendor keys) uses the self-signed
/// license in the directory of the config file `beside`, and creates that license if needed.
fn license_for(file: Option<&Path>, roots: &TrustRoots, beside: &Path) -> Result<Box<RawValue>, CliError> {
    match file {
        Some(file) => read_license(file),
        None if roots.is_open() => read_license(&self_signed::own(beside)?),
        None => Err(CliError::missing("--license-file")
            .with_fact("reason", "this build accepts only licenses from its vendor")
            .with_hint(
                "run `arctic up --license-file license.json`, or join an existing cluster with --join INVITATION",
            )),
    }
}

/// Stores the credential from the bootstrap, which the agent returns only once, and opens a session with it.
async fn enter(globals: &Globals, mut new: CliSession, made: Bootstrapped) -> Result<CliSession, CliError> {
    let credential = IssuedCredential::new(made.client_id, made.client_secret);
    new.client.auth = credential.auth();
    use_recovery_token_if_internal(globals, &mut new).await?;
    let login = access::keep_login(globals, &new, Some(credential)).await?;
    open(globals, &login.entry).await
}

/// Makes the session use the recovery token if the agent has `API_ACCESS=internal` and therefore accepts no credential.
/// Other authentication failures are ignored here, because the next request reports them.
async fn use_recovery_token_if_internal(globals: &Globals, session: &mut CliSession) -> Result<(), CliError> {
    if session.client.prove().await.is_err_and(|e| e.code == "API_ACCESS_INTERNAL") {
        match given(&globals.recovery_token) {
            Some(token) => session.client.auth = Auth::Recovery(token.to_owned()),
            None => access::prove_by_host(session).await?,
        }
    }
    Ok(())
}

/// Opens a session with an agent that is already bootstrapped. Uses the stored credential, or else logs in with the
/// host's recovery token.
async fn of_member(globals: &Globals, agent: &Endpoint, cluster_id: &str) -> Result<CliSession, CliError> {
    let mut session = CliSession::open(globals).await?;
    let listed = session.config.cluster_at(agent).map(str::to_owned);
    let stored = listed.or_else(|| session.config.clusters.get_key_value(cluster_id).map(|(key, _)| key.clone()));
    let restricted = config::restricted_id(&session.identity().await?.peer_id);
    if let Some(key) = stored.filter(|key| session.config.clusters[key].restricted_issuer() == restricted) {
        return open(globals, &key).await;
    }
    access::prove_by_host(&mut session).await?;
    if is_of_this_host(agent).await {
        check_founder(&session).await?;
    }
    let login = access::keep_login(globals, &session, None).await?;
    open(globals, &login.entry).await
}

/// Fails if somebody who has not proved to operate the host has bootstrapped its agent, and so administers the cluster.
async fn check_founder(session: &CliSession) -> Result<(), CliError> {
    let own_id = session.identity().await?.peer_id;
    let own = session.send::<Peer>(ApiRequest::get(format!("/v1/peers/{own_id}")).no_failover()).await?;
    let Some(founder) = own.bootstrapped_from else { return Ok(()) };

    let text = format!("this agent was bootstrapped from {founder}, and whoever did that administers its cluster");
    Err(CliError::conflict(text).with_hint(
        "if that was you, run `arctic login` and repeat this command; otherwise run `arctic login` and \
         `arctic remove-self`, start the agent again, and then repeat it",
    ))
}

async fn open(globals: &Globals, cluster: &str) -> Result<CliSession, CliError> {
    let mut session = CliSession::open(&Globals { cluster: Some(cluster.to_owned()), ..globals.clone() }).await?;
    use_recovery_token_if_internal(globals, &mut session).await?;
    Ok(session)
}

/// The most important thing that `up` has changed.
#[derive(PartialEq, Eq)]
enum Change {
    BecameMember,
    /// The member has found the peer of this name at a new address.
    Found(String),
    Resumed,
    Settings,
    Nothing,
}

impl Change {
    fn describe(&self, name: &str, cluster: &str) -> String {
        let member = format!("{name} is a member of cluster {cluster}");
        match self {
            Self::BecameMember => member,
            Self::Found(peer) => format!("{member} already, and has found {peer} at its new address"),
            Self::Resumed => format!("{member} already, and its routes are in use again"),
            Self::Settings => format!("{member} already"),
            Self::Nothing => format!("{member} already; nothing was changed"),
        }
    }
}

struct Joined {
    /// The peer that created the invitation, if it is a member.
    inviter: Option<Peer>,
    was_member: bool,
    has_moved: bool,
}

/// Joins the cluster of an invitation.
async fn join(session: &CliSession, invitation: &Invitation) -> Result<Joined, CliError> {
    let identity = session.identity().await?;
    let mut membership = membership_of(session.peers().await?, &identity.cluster_id, invitation)?;
    if !matches!(membership, Membership::Alone) {
        // An agent that was removed while it was off learns that only from its next exchange with a peer.
        access::sync_cluster(session, None).await;
        membership = membership_of(session.peers().await?, &identity.cluster_id, invitation)?;
    }
    let has_moved = has_moved(session, &membership, invitation).await?;
    let is_member = !matches!(membership, Membership::Alone);
    let add_inviter = async || {
        let body = json!({ "endpoints": invitation.endpoints, "public_key": invitation.public_key });
        let request = || ApiRequest::post("/v1/peers", &body);
        let handshake = async || peers::join(session, if is_member { request() } else { request().joining() }).await;
        match handshake().await {
            Err(e) if needs_invitation(&e) => {
                present(session, invitation).await?;
                handshake().await
            }
            joined => joined,
        }
        .map(|inviter| inviter.body)
        .map_err(with_retry_hint)
    };
    let inviter = match membership {
        _ if has_moved => Some(add_inviter().await?),
        Membership::WithInviter(inviter) => Some(*inviter),
        Membership::WithOthers => None,
        Membership::Alone if invitation.is_restricted && session.own_peer().await?.restricted.is_none() => {
            let text =
                "the invitation is for a restricted member, but this agent is the administrator of its own cluster";
            let hint = "run `arctic remove-self`, delete peer.key in the agent's data directory, start the agent and try again";
            return Err(CliError::conflict(text).with_hint(hint));
        }
        Membership::Alone => Some(add_inviter().await?),
    };
    Ok(Joined { inviter, was_member: is_member, has_moved })
}

async fn report_join(
    session: &CliSession,
    change: &Change,
    site: Option<&Site>,
    inviter: Option<Peer>,
) -> Result<(), CliError> {
    let own = session.own_peer().await?;
    let cluster = session.identity().await?.cluster_id;
    let (name, with) = (&own.name, inviter.as_ref().map_or("", |peer| &peer.name));
    let object = json!({ "peer_id": own.id, "name": name, "cluster_id": cluster, "changed": *change != Change::Nothing,
        "joined": inviter.as_ref().map(|peer| &peer.id), "invitation": null, "expires_at": null });
    session.print_result(&change.describe(name, &cluster), object)?;
    suggest_route(session, if with.is_empty() { "PEER" } else { with }, site);
    if own.restricted.is_none() {
        session.log.hint("To add another host, run: arctic peers invite");
    }
    Ok(())
}

/// Returns whether a member has lost contact, and the invitation offers it an address that it does not know.
async fn has_moved(session: &CliSession, membership: &Membership, invitation: &Invitation) -> Result<bool, CliError> {
    Ok(match membership {
        // Anybody can write an invitation, so a member follows only one from a peer that it already trusts.
        Membership::Alone | Membership::WithOthers => false,
        Membership::WithInviter(inviter) => {
            // A peer counts as healthy for half a minute after it was last heard, so it is probed.
            let probe = ApiRequest::get(format!("/v1/peers/{}", inviter.id)).probing();
            invitation.endpoints.iter().any(|at| !inviter.endpoints.contains(&at.to_string()))
                && !session.send::<Peer>(probe).await?.responds.unwrap_or(inviter.status == "healthy")
        }
    })
}

/// Returns whether the inviter has refused a handshake that it would accept from a host that has redeemed its invitation.
fn needs_invitation(error: &CliError) -> bool {
    [Reason::Revoked, Reason::AwaitingApproval].iter().any(|reason| error.text.contains(reason.short()))
}

/// Redeems the invitation for an agent that was bootstrapped without it, such as one that was removed while it kept running.
async fn present(session: &CliSession, invitation: &Invitation) -> Result<(), CliError> {
    let request = ApiRequest::post("/v1/peers/self/invitation", &json!({ "invitation": *invitation.reveal() }));
    session.send::<serde_json::Value>(request.min_timeout(BOOTSTRAP_TIMEOUT)).await.map(drop)
}

/// How the connected agent relates to the cluster that issued an invitation.
enum Membership {
    /// The case in which the agent has no other peers, so it can join the inviting cluster.
    Alone,
    /// The agent is already in a cluster with the peer that created the invitation. The value is that peer.
    WithInviter(Box<Peer>),
    /// The agent is already in the cluster that issued the invitation, but does not know the peer that created it as a
    /// member.
    WithOthers,
}

fn membership_of(peers: Vec<Peer>, cluster_id: &str, invitation: &Invitation) -> Result<Membership, CliError> {
    let key = invitation.public_key.to_string();
    let is_inviter = |peer: &Peer| peer.public_key == key;
    let (own, mut members): (Vec<Peer>, Vec<Peer>) = peers.into_iter().partition(|peer| peer.is_local);
    members.retain(|peer| matches!(peer.status.as_str(), "healthy" | "unhealthy"));
    if own.iter().any(is_inviter) {
        let error = CliError::usage("this agent created the invitation, so it cannot use it");
        return Err(error.with_hint("run the command on the host that you want to add"));
    }
    match members.iter().find(|peer| is_inviter(peer)) {
        Some(inviter) => Ok(Membership::WithInviter(Box::new(inviter.clone()))),
        None if members.is_empty() => Ok(Membership::Alone),
        None if cluster_id == invitation.cluster_id.to_string() => Ok(Membership::WithOthers),
        None => Err(CliError::conflict("this agent is a member of another cluster")
            .with_fact("cluster", cluster_id)
            .with_fact("other members", members.len().to_string())
            .with_hint("nothing was changed; to leave the other cluster first, run: arctic remove-self")),
    }
}

/// Adds advice on how to continue to an error from the join step of `arctic up --join`. The agent is already
/// bootstrapped by then, and a second run of the command continues from there.
fn with_retry_hint(error: CliError) -> CliError {
    match error.code.as_str() {
        "LICENSE_MISMATCH" => error.with_hint(
            "this agent is in its own cluster with a different license; run `arctic remove-self`, start the \
                 agent again, and repeat this command",
        ),
        _ => error.with_hint("fix the problem and run the same command again; it continues where it stopped"),
    }
}

fn suggest_route(session: &CliSession, peer: &str, site: Option<&Site>) {
    if let Some(site) = site {
        session.log.hint(sites::describe(site).trim_end());
        return session.log.hint("To see which offers this host has routes for, run: arctic sites list");
    }
    let peer = shell_word(peer);
    session.log.hint(&format!("To route a network via {peer}, run: arctic routes add NETWORK --via {peer}"));
}

/// Whether `up` creates an invitation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inviting {
    Always,
    AsAdministrator,
    Never,
}

/// Reports that the agent is a member of its cluster.
async fn report_membership(
    session: &CliSession,
    change: &Change,
    site: Option<&Site>,
    inviting: Inviting,
    args: &UpArgs,
) -> Result<(), CliError> {
    let own = session.own_peer().await?;
    let cluster = session.identity().await?.cluster_id;
    let name = &own.name;
    let text = match change {
        Change::BecameMember => format!("{name} is the first member of cluster {cluster}"),
        _ => change.describe(name, &cluster),
    };
    if inviting == Inviting::Never || inviting == Inviting::AsAdministrator && own.restricted.is_some() {
        let object = json!({ "peer_id": own.id, "name": name, "cluster_id": cluster, "joined": null,
            "invitation": null, "expires_at": null, "changed": *change != Change::Nothing });
        session.print_result(&text, object)?;
        site.into_iter().for_each(|site| suggest_route(session, "NAME", Some(site)));
        return Ok(());
    }
    let mut made = invitations::make(session).await.map_err(|e| e.with_fact("done", &text))?;
    let object = json!({ "peer_id": own.id, "name": name, "cluster_id": cluster, "joined": null,
        "invitation": made.invitation, "expires_at": made.expires_at, "changed": *change != Change::Nothing });
    // An agent of release 0.7.0 does not name its mode.
    made.body.server_flag = made.body.server_flag.take().or_else(|| match args.server_flag()? {
        (flag, []) => Some(flag.to_owned()),
        (flag, interfaces) => Some(format!("{flag}={}", interfaces.join(","))),
    });
    let line = invitations::line_of(&made);
    session.print_result(&format!("{text}\n\n{NEXT_HOST}\n  {line}\n\n"), object)?;
    invitations::explain(session, &made, 1);
    suggest_route(session, "NAME", site);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{ClusterId, PublicKey, Rng, SigningKey, UnixTime};

    #[test]
    fn an_open_build_creates_a_license_and_a_vendor_build_requires_one() {
        let dir = tempfile::tempdir().unwrap();
        let beside = dir.path().join("arctic/config.yaml");
        let of_vendor = TrustRoots::from_keys([SigningKey::from_seed([1; 32]).public()]);
        let refused = license_for(None, &of_vendor, &beside).unwrap_err();
        assert_eq!((refused.exit, refused.text.as_str()), (Exit::Usage, "--license-file is required"));
        assert!(!beside.parent().unwrap().exists());

        let license = license_for(None, &TrustRoots::default(), &beside).unwrap();
        let again = license_for(None, &TrustRoots::default(), &beside).unwrap();
        assert_eq!(license.get(), again.get(), "the existing license is reused");
    }

    #[test]
    fn only_an_agent_without_peers_joins_the_inviter() {
        let mut rng = Rng::from_seed([1; 32]);
        let [inviter, other] = [1, 2].map(|seed| SigningKey::from_seed([seed; 32]).public());
        let [ours, theirs] = [1, 2].map(|ms| ClusterId::mint(UnixTime::from_ms(ms), &mut rng));
        let invitation = Invitation::mint(ours, inviter, vec![], &mut rng);
        let peer = |key: PublicKey, is_local: bool, status: &str| Peer {
            public_key: key.to_string(),
            is_local,
            status: status.to_owned(),
            ..Peer::default()
        };
        let judged =
            |peers: &[Peer], cluster: ClusterId| membership_of(peers.to_vec(), &cluster.to_string(), &invitation);
        let own = peer(other, true, "healthy");

        assert!(matches!(judged(std::slice::from_ref(&own), theirs), Ok(Membership::Alone)));
        // A peer that is only discovered does not count: the others removed this agent, or it knows the peer only from
        // gossip.
        assert!(matches!(judged(&[own.clone(), peer(inviter, false, "discovered")], ours), Ok(Membership::Alone)));
        let with_inviter = judged(&[own.clone(), peer(inviter, false, "unhealthy")], ours);
        assert!(matches!(with_inviter, Ok(Membership::WithInviter(found)) if found.public_key == inviter.to_string()));
        let third = peer(SigningKey::from_seed([3; 32]).public(), false, "healthy");
        assert!(matches!(judged(&[own.clone(), third.clone()], ours), Ok(Membership::WithOthers)));
        assert_eq!(judged(&[own, third], theirs).err().unwrap().text, "this agent is a member of another cluster");
        let itself = judged(&[peer(inviter, true, "healthy")], ours).err().unwrap();
        assert_eq!(itself.text, "this agent created the invitation, so it cannot use it");
    }

    #[test]
    fn rejects_a_truncated_invitation_without_printing_it() {
        let refused = read_invitation("inv_c2VjcmV0").err().unwrap();
        assert_eq!(
            (refused.exit, refused.text.as_str()),
            (Exit::Usage, "the invitation after --join is not valid: the invitation is incomplete or damaged")
        );
        assert!(!refused.render_text(false).contains("c2VjcmV0"));
    }
}
