//! Finds the agents at the endpoints listed in a compose file and reads the cluster state (compose.md §4, step 2).

use super::{applied, id_of, uplinks};
use crate::cli::{
    args::{Globals, ReachArgs},
    client::{
        ApiRequest, Auth, Client, Received, list_of,
        tokens::TokenCache,
        trust::{AGENT_RESTRICTED, is_member},
    },
    commands::{
        access::IssuedCredential,
        policy::{add_cluster_policy, marked_rules},
    },
    config::{ClusterEntry, Config},
    errors::{CliError, Exit},
    files,
    session::{CliSession, agent_address, given},
    values::parsed,
};
use arctic_api_types::responses::{Identity, Peer as PeerRow, PeerList, Route, Service, SiteList};
use arctic_compose::{
    ClusterFile, Contact, Live, LivePeer, LiveRoute, LiveService, Peer, Site, View, changed_options, options_in,
};
use arctic_core::model::{ApiAccess, Endpoint, OrderBy, PeerId, TrafficClass, same_name};
use futures_util::future::join_all;
use std::{collections::BTreeMap, path::Path};

/// The error code of an agent with `API_ACCESS=internal`, which rejects operator requests even if another agent
/// forwards them.
pub(crate) const API_ACCESS_INTERNAL: &str = "API_ACCESS_INTERNAL";

pub(crate) struct Survey {
    pub session: CliSession,
    pub live: Live,
    /// The result of contacting each peer of the compose file, in the file's order.
    pub contacts: Vec<Contact>,
    /// The name of each peer in the compose file that did not respond, with the reason.
    pub unreached: Vec<(String, String)>,
    /// The peer that compose sends its API requests to: a peer of the compose file for which a credential is known, or
    /// the peer at `--url`. `None` if compose must first bootstrap the file's first peer, which then takes this role.
    pub control_peer: Option<PeerId>,
}

/// Requests the identity of every peer in the compose file, and then reads the cluster state from one of them.
pub(crate) async fn survey(globals: &Globals, file: &ClusterFile, reach: &ReachArgs) -> Result<Survey, CliError> {
    let mut session = CliSession::without_agent(globals)?;
    if let Ok(key) = session.config.choose_cluster(given(&globals.cluster)).map(str::to_owned) {
        session.settle_issuer(&key).await;
    }
    let identities = identify_all(&session, &file.peers).await;
    let mut survey =
        Survey { session, live: Live::default(), contacts: Vec::new(), unreached: Vec::new(), control_peer: None };
    let mut clusters = Vec::new();
    for (peer, response) in file.peers.iter().zip(identities) {
        let (contact, cluster) = response.unwrap_or_else(|e| {
            survey.unreached.push((peer.name.clone(), e.text));
            (Contact::Unreachable, String::new())
        });
        survey.contacts.push(contact);
        clusters.push(cluster);
    }
    let connected = survey.connect(globals, file, reach, &clusters).await;
    if connected.is_ok() {
        survey.reach_through_agent(file).await;
    }
    if let (false, [(name, reason), ..]) = (reach.ignore_unreachable, survey.unreached.as_slice()) {
        let text = format!("peer {name} does not respond: {reason}");
        let error = CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text);
        let error = survey.unreached.iter().skip(1).fold(error, |e, (name, reason)| e.with_fact(name, reason));
        let error = connected.err().into_iter().fold(error, |e, cause| e.with_fact("through the cluster", cause.text));
        return Err(error.with_hint("pass --ignore-unreachable to continue without the unreachable peers"));
    }
    if survey.unreached.len() == file.peers.len() {
        return Err(CliError::new(
            Exit::Unreachable,
            "PEER_UNREACHABLE",
            "none of the peers in the compose file responds",
        ));
    }
    connected?;
    survey.add_listed_views(file, reach.ignore_unreachable).await?;
    Ok(survey)
}

impl Survey {
    /// Chooses the agent that compose sends its requests to, and reads the cluster state from it. `clusters` holds the
    /// cluster id of each peer in the compose file.
    async fn connect(
        &mut self,
        globals: &Globals,
        file: &ClusterFile,
        reach: &ReachArgs,
        clusters: &[String],
    ) -> Result<(), CliError> {
        let credentials = reach.credentials_file.as_deref().map(credentials_of).transpose()?.unwrap_or_default();
        let control_peers = control_peers(globals, &self.session, file, &self.contacts, clusters, &credentials);
        let is_restricted = |(peer, contact): (&Peer, &Contact)| matches!(contact, Contact::Bootstrapped(id) if is_restricted(peer, *id));
        if control_peers.is_empty() && file.peers.iter().zip(&self.contacts).any(is_restricted) {
            (self.session, self.live) = open_usual_agent(globals).await?;
            self.control_peer = connected_peer(&self.live);
        } else if control_peers.is_empty() && !self.unreached.is_empty() {
            self.connect_to_usual_agent(globals, file).await;
        }
        let is_unusable =
            |e: &CliError| [API_ACCESS_INTERNAL, AGENT_RESTRICTED, "TLS_UNAVAILABLE"].contains(&e.code.as_str());
        let mut control_peers = control_peers.into_iter().peekable();
        while let Some(control_peer) = control_peers.next() {
            self.live = match connect_to(globals, &mut self.session, &control_peer, &credentials).await {
                Err(e) if is_unusable(&e) && control_peers.peek().is_some() => continue,
                live => live?,
            };
            self.control_peer = connected_peer(&self.live).or(Some(control_peer.id));
            break;
        }
        Ok(())
    }

    /// Connects to the agent that other commands would use, if its cluster has a peer of the compose file that did not
    /// respond directly. All members that the file lists may be behind NAT, this host included.
    async fn connect_to_usual_agent(&mut self, globals: &Globals, file: &ClusterFile) {
        match open_usual_agent(globals).await {
            Ok((session, live)) if !hidden_members(file, &self.contacts, &live).is_empty() => {
                self.control_peer = connected_peer(&live);
                (self.session, self.live) = (session, live);
            }
            Ok(_) => {}
            Err(e) => self.session.log.debug(&format!("cannot look for the peers in the current cluster: {}", e.text)),
        }
    }

    /// Contacts the members that did not respond directly through the connected agent, which also reaches hosts behind
    /// NAT.
    async fn reach_through_agent(&mut self, file: &ClusterFile) {
        let hidden = hidden_members(file, &self.contacts, &self.live);
        let asked = hidden.iter().map(|(_, id)| self.session.send::<Identity>(ApiRequest::identity().at(*id)));
        let responses = join_all(asked).await;
        for ((place, id), response) in hidden.into_iter().zip(responses) {
            let name = &file.peers[place].name;
            match response {
                Ok(_) => {
                    self.contacts[place] = Contact::Bootstrapped(id);
                    self.unreached.retain(|(unreached, _)| unreached != name);
                }
                Err(e) => self.session.log.debug(&format!("the connected agent cannot reach {name}: {}", e.text)),
            }
        }
    }

    /// Asks each peer of the compose file which names and bandwidth limit (QoS) flags it has stored for the other
    /// peers. The connected agent is skipped, because it has already been asked. Also reads the uplinks of the peers for
    /// which the file lists any.
    pub(crate) async fn add_listed_views(
        &mut self,
        file: &ClusterFile,
        ignore_unreachable: bool,
    ) -> Result<(), CliError> {
        for (contact, peer) in self.contacts.iter_mut().zip(&file.peers) {
            let Contact::Bootstrapped(viewer) = *contact else { continue };
            // Skip peers that have not joined yet, which cannot be queried, and the connected agent, which already was.
            if self.live.peer(viewer).is_none_or(|p| p.views.contains_key(&viewer)) {
                continue;
            }
            match peers_at(&self.session, viewer).await {
                Ok(rows) => add_view(&mut self.live, viewer, &rows)?,
                // The plan warns about this peer.
                Err(e) if e.code == API_ACCESS_INTERNAL => {}
                Err(e) if e.exit == Exit::Unreachable && ignore_unreachable => {
                    *contact = Contact::Unreachable;
                    self.unreached.push((peer.name.clone(), e.text));
                }
                Err(e) => return Err(e),
            }
        }
        for (contact, _) in self.contacts.iter().zip(&file.peers).filter(|(_, peer)| peer.uplinks.is_some()) {
            if let Contact::Bootstrapped(id) = *contact
                && self.live.peer(id).is_some_and(|peer| peer.views.contains_key(&id))
            {
                uplinks::read(&self.session, &mut self.live, id).await?;
            }
        }
        Ok(())
    }
}

async fn open_usual_agent(globals: &Globals) -> Result<(CliSession, Live), CliError> {
    let mut session = CliSession::open(&Globals { peer: None, ..globals.clone() }).await?;
    let live = of_session(&session).await?;
    session.client.pin_agent();
    Ok((session, live))
}

/// Returns whether the compose file, or the id with which the peer has responded, makes it a restricted member.
fn is_restricted(peer: &Peer, id: PeerId) -> bool {
    id.is_restricted() || peer.site.restricted == Some(true)
}

/// Returns the place in the compose file and the id of each peer that did not respond directly but is a member. A peer
/// is recognized by its name. If the file renames it, it is recognized by an endpoint that no other candidate shares.
fn hidden_members(file: &ClusterFile, contacts: &[Contact], live: &Live) -> Vec<(usize, PeerId)> {
    let members = || live.peers.iter().filter(|member| !contacts.contains(&Contact::Bootstrapped(member.id)));
    let peers = || file.peers.iter().enumerate().filter(|(place, _)| contacts[*place] == Contact::Unreachable);
    let is_renamed = |peer: &Peer, member: &LivePeer| {
        peer.endpoints.iter().any(|endpoint| member.endpoints.contains(endpoint))
            && !peers().any(|(_, other)| same_name(&other.name, &member.name))
            && !members().any(|other| same_name(&other.name, &peer.name))
    };
    let is_same = |peer: &Peer, member: &LivePeer| same_name(&peer.name, &member.name) || is_renamed(peer, member);
    let pairs = peers().flat_map(|(place, peer)| members().filter(|m| is_same(peer, m)).map(move |m| (place, m.id)));
    let pairs: Vec<(usize, PeerId)> = pairs.collect();
    let is_unique = |(place, id): &(usize, PeerId)| pairs.iter().filter(|p| p.0 == *place || p.1 == *id).count() == 1;
    pairs.iter().copied().filter(is_unique).collect()
}

/// Connects the session to the agent of `control_peer` and reads the cluster state from it.
async fn connect_to(
    globals: &Globals,
    session: &mut CliSession,
    control_peer: &ControlPeer<'_>,
    credentials: &BTreeMap<String, IssuedCredential>,
) -> Result<Live, CliError> {
    use_agent_of(globals, session, control_peer)?;
    if let Some(given) =
        credentials.get(&control_peer.peer.name).or_else(|| credentials.get(&control_peer.id.to_string()))
        && matches!(session.client.auth, Auth::Nobody | Auth::Credential { .. })
    {
        session.client.auth = given.auth();
    }
    if matches!(session.client.auth, Auth::Nobody) {
        let text = format!("you have no credential for the cluster of peer {}", control_peer.peer.name);
        let error = CliError::new(Exit::Denied, "UNAUTHORIZED", text);
        return Err(error.with_hint("pass --credentials-file FILE, --token TOKEN or --recovery-token-file FILE"));
    }
    of_session(session).await
}

/// Returns the peer from which the cluster state `live` was read. That peer is recognized as the only one whose peer
/// list `live` contains, so call this before adding the peer lists of other peers.
pub(crate) fn connected_peer(live: &Live) -> Option<PeerId> {
    live.peers.iter().find(|p| p.views.contains_key(&p.id)).map(|p| p.id)
}

/// Returns the peers that compose may send its API requests to, in order of preference: the compose file's peers for
/// which a credential is known. If they are in several clusters, the cluster with the most peers in the file is used,
/// or the current cluster on a tie.
///
/// If no credential is known, returns the first bootstrapped peer, so that the operator gets an authentication error.
/// If the file's first peer is not bootstrapped either, returns nothing, because compose will bootstrap and use that
/// peer.
fn control_peers<'f>(
    globals: &Globals,
    session: &CliSession,
    file: &'f ClusterFile,
    contacts: &[Contact],
    clusters: &[String],
    credentials: &BTreeMap<String, IssuedCredential>,
) -> Vec<ControlPeer<'f>> {
    let is_at_url = given(&globals.url).is_some();
    let chosen = is_at_url || given(&globals.cluster).is_some();
    let is_token = !matches!(session.client.auth, Auth::Nobody | Auth::Credential { .. });
    let all = file.peers.iter().zip(contacts).zip(clusters);
    let members = all.filter_map(|((peer, contact), cluster)| match contact {
        Contact::Bootstrapped(id) => Some(ControlPeer { peer, id: *id, cluster_id: cluster.clone() }),
        _ => None,
    });
    let mut members: Vec<ControlPeer<'f>> = members.collect();
    // A restricted member serves only its own credential, and no other peer does.
    members.retain(|member| {
        let has_given = credentials.contains_key(&member.peer.name) || credentials.contains_key(&member.id.to_string());
        let stored = member.entry(&session.config).filter(|_| !is_token && !has_given);
        let issuer = stored.and_then(|key| session.config.clusters[&key].restricted_issuer());
        is_at_url || issuer.map_or(!is_restricted(member.peer, member.id), |issuer| issuer == member.id)
    });
    let is_known = |control_peer: &ControlPeer<'_>| {
        let given =
            [&control_peer.peer.name, &control_peer.id.to_string()].iter().any(|key| credentials.contains_key(*key));
        chosen || is_token || given || control_peer.entry(&session.config).is_some()
    };
    // A host that is bootstrapped but has not joined yet forms a separate cluster.
    let current = session.config.choose_cluster(given(&globals.cluster)).ok();
    let weight = |control_peer: &&ControlPeer<'_>| {
        let listed = members.iter().filter(|other| other.cluster_id == control_peer.cluster_id).count();
        (listed, current.is_some() && control_peer.entry(&session.config).as_deref() == current)
    };
    // `max_by_key` returns the last of equal elements, so reversing makes the first peer in the file win a tie.
    let Some(best) = members.iter().rev().filter(|control_peer| is_known(control_peer)).max_by_key(weight) else {
        let first_is_new = contacts.first() == Some(&Contact::Unbootstrapped);
        members.truncate(usize::from(!first_is_new));
        return members;
    };
    let cluster_id = best.cluster_id.clone();
    members.retain(|control_peer| control_peer.cluster_id == cluster_id && is_known(control_peer));
    // With `--url`, every candidate would be contacted at the same address, so one is enough.
    members.truncate(if is_at_url { 1 } else { members.len() });
    members
}

/// The peer that compose sends its requests to.
pub(crate) struct ControlPeer<'f> {
    pub peer: &'f Peer,
    pub id: PeerId,
    pub cluster_id: String,
}

impl ControlPeer<'_> {
    /// Returns the key under which the config file lists this peer's cluster.
    fn entry(&self, config: &Config) -> Option<String> {
        let id = self.id.to_string();
        let is_it = |c: &ClusterEntry| c.cluster_id == self.cluster_id || c.peers.iter().any(|p| p.peer_id == id);
        let found = config.clusters.iter().filter(|(_, c)| !c.client_secret.is_empty() && is_it(c));
        found.min_by_key(|(_, c)| c.restricted_issuer().is_some()).map(|(key, _)| key.clone())
    }
}

/// Connects the session to the agent of `control_peer`, or to the agent at `--url` if that is given.
pub(crate) fn use_agent_of(
    globals: &Globals,
    session: &mut CliSession,
    control_peer: &ControlPeer<'_>,
) -> Result<(), CliError> {
    let agents = match given(&globals.url) {
        Some(url) => vec![agent_address(url)?],
        None => control_peer.peer.endpoints.clone(),
    };
    let cluster = match given(&globals.cluster) {
        Some(wanted) => Some(session.config.find_cluster(wanted)?.to_owned()),
        None => entry_at_url(globals, session, &agents).or_else(|| control_peer.entry(&session.config)),
    };
    session.use_agents(agents, cluster);
    Ok(())
}

/// Returns the key of the config file's cluster that lists the agent at `--url`, so that compose uses that cluster's
/// credential. Returns `None` without `--url`, or if no credential is stored for the cluster.
fn entry_at_url(globals: &Globals, session: &CliSession, agents: &[Endpoint]) -> Option<String> {
    given(&globals.url)?;
    let key = session.config.cluster_at(agents.first()?)?;
    (!session.config.clusters[key].client_secret.is_empty()).then(|| key.to_owned())
}

/// Reads the file given with `--credentials-file`, whose keys are peer names from the compose file or peer ids.
fn credentials_of(path: &Path) -> Result<BTreeMap<String, IssuedCredential>, CliError> {
    let wrong = |reason: String| {
        CliError::config("cannot read the credentials file").with_fact(&path.display().to_string(), reason)
    };
    if path.as_os_str() != "-" && files::is_shared(path).map_err(|e| wrong(e.to_string()))? {
        return Err(
            wrong("the file is readable by other users".to_owned()).with_hint(format!("chmod 600 {}", path.display()))
        );
    }
    let text = files::read_input(path).map_err(|e| wrong(e.to_string()))?;
    // Do not show the parser's message, because it could quote a secret.
    serde_json::from_str(&text).map_err(|e| {
        wrong(format!("error in line {}: expected {{\"PEER\": {{\"client_id\": …, \"client_secret\": …}}}}", e.line()))
    })
}

/// The result of asking a compose file's peer for its identity: whether its agent is bootstrapped, and the id of its
/// cluster.
type Identified = (Contact, String);

/// Requests the identity of all peers in the compose file concurrently.
async fn identify_all(session: &CliSession, peers: &[Peer]) -> Vec<Result<Identified, CliError>> {
    let clients: Vec<Client> = peers.iter().map(|peer| public_client(session, peer.endpoints.clone(), false)).collect();
    let mut identities = join_all(clients.iter().map(identify)).await;
    // A peer's secondary endpoint may now belong to another listed peer, which then responds in its place.
    let found = clients.iter().zip(peers).zip(&identities).map(|((client, peer), response)| match response {
        Ok((Contact::Bootstrapped(id), _)) => {
            Some((*id, peer.endpoints.iter().position(|e| Some(e) == client.agent())))
        }
        _ => None,
    });
    let found: Vec<Option<(PeerId, Option<usize>)>> = found.collect();
    for (n, response) in identities.iter_mut().enumerate() {
        let Some((id, at)) = found[n] else { continue };
        let is_of_another = |(other, found): (usize, &Option<(PeerId, Option<usize>)>)| {
            other != n && found.is_some_and(|(found, place)| found == id && place <= at)
        };
        if found.iter().enumerate().any(is_of_another) {
            let text = "a different peer from the compose file responds at its endpoints";
            *response = Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text));
        }
    }
    identities
}

/// Returns a client that sends unauthenticated requests to `agents`.
pub(crate) fn public_client(session: &CliSession, agents: Vec<Endpoint>, is_pinning: bool) -> Client {
    let log = session.log;
    let mut client = Client::new(agents, Auth::Nobody, TokenCache::new(None, log), log);
    client.trust = session.client.trust.for_other_agents(is_pinning);
    client.timeout = session.client.timeout;
    client.timeout_is_chosen = session.client.timeout_is_chosen;
    client
}

async fn identify(client: &Client) -> Result<Identified, CliError> {
    let Identity { peer_id, cluster_id, .. } = client.json(ApiRequest::identity()).await?;
    if let Some(member) = client.restricted_responder().filter(|_| client.agent_key().is_some()) {
        return Ok((Contact::Bootstrapped(member), cluster_id));
    }
    let contact = if cluster_id.is_empty() { Contact::Unbootstrapped } else { Contact::Bootstrapped(id_of(&peer_id)?) };
    Ok((contact, cluster_id))
}

/// Fetches the list of peers that the peer `viewer` knows, via the connected agent.
pub(crate) async fn peers_at(session: &CliSession, viewer: PeerId) -> Result<Vec<PeerRow>, CliError> {
    let response: PeerList = session.send_as_newcomer(|| ApiRequest::get("/v1/peers").at(viewer)).await?;
    Ok(response.peers)
}

/// Reads the names and QoS settings (whether bandwidth limits apply) that every reachable peer has for the other peers,
/// so that `compose export` can warn about differences.
pub(crate) async fn all_views(session: &CliSession, live: &mut Live) {
    for id in live.peers.iter().map(|p| p.id).collect::<Vec<_>>() {
        if live.peers.iter().any(|p| p.views.contains_key(&id)) {
            continue;
        }
        let seen = session.send::<PeerList>(ApiRequest::get("/v1/peers").at(id)).await;
        if let Err(e) = seen.and_then(|response| add_view(live, id, &response.peers)) {
            session.log.debug(&format!("cannot read the peer list of {id}: {}", e.text));
        }
    }
}

fn add_view(live: &mut Live, viewer: PeerId, rows: &[PeerRow]) -> Result<(), CliError> {
    for row in rows.iter().filter(|row| is_member(row)) {
        let id: PeerId = id_of(&row.id)?;
        if let Some(peer) = live.peers.iter_mut().find(|p| p.id == id) {
            peer.views.insert(viewer, view_of(row));
        }
    }
    Ok(())
}

pub(crate) fn view_of(row: &PeerRow) -> View {
    View { name: row.name.clone(), qos_enabled: row.qos_enabled }
}

/// Reads the cluster state from the connected agent: its view of the peers, and the services with their routes.
pub(crate) async fn of_session(session: &CliSession) -> Result<Live, CliError> {
    let mut live = Live { cluster_id: Some(session.identity().await?.cluster_id), ..Live::default() };
    let rows = session.peers().await?;
    let own = rows.iter().find(|row| row.is_local);
    for row in rows.iter().filter(|row| is_member(row)) {
        live.peers.push(peer_of(session, row)?);
    }
    live.peers.order_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    if let Some(own) = own {
        add_view(&mut live, id_of(&own.id)?, &rows)?;
    }
    add_cluster_policy(session, &mut live).await?;
    add_sites(session, &mut live).await?;
    // Automatic services follow from the offers, so a file never lists them.
    for service in session.services_with_routes().await?.into_iter().filter(|service| service.automatic.is_none()) {
        live.services.push(service_of(service)?);
    }
    live.services.order_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    applied::mark(&mut live);
    Ok(live)
}

/// Adds what the peers offer, accept and allow.
async fn add_sites(session: &CliSession, live: &mut Live) -> Result<(), CliError> {
    for site in list_of!(session.send(ApiRequest::get("/v1/sites")).await?, SiteList.sites) {
        let Some(peer) = live.peers.iter_mut().find(|peer| peer.id.to_string() == site.peer_id) else { continue };
        let advertise: Vec<_> = site.advertise.iter().filter_map(|network| network.parse().ok()).collect();
        peer.options = changed_options(&site.json);
        peer.site = Site {
            advertise: Some(advertise).filter(|networks| !networks.is_empty()),
            accept_routes: site.accept_routes.then_some(true),
            policy: marked_rules(&site),
            restricted: site.restricted.then_some(true),
        };
    }
    Ok(())
}

fn peer_of(session: &CliSession, row: &PeerRow) -> Result<LivePeer, CliError> {
    let mut endpoints: Vec<Endpoint> = row.endpoints.iter().filter_map(|e| e.parse().ok()).collect();
    let id: PeerId = id_of(&row.id)?;
    if endpoints.is_empty() {
        endpoints = endpoints_in_config(session, row, id);
    }
    let View { name, qos_enabled } = view_of(row);
    let api_access = row.api_access.as_deref().and_then(ApiAccess::from_text);
    Ok(LivePeer {
        id,
        name,
        endpoints,
        qos_enabled,
        api_access,
        site: Site::default(),
        options: Default::default(),
        views: BTreeMap::new(),
        uplinks: vec![],
    })
}

/// Returns a peer's addresses from the config file, because an agent may not know at which addresses others reach it.
/// For the connected agent, falls back to the address in use.
fn endpoints_in_config(session: &CliSession, row: &PeerRow, id: PeerId) -> Vec<Endpoint> {
    let id = id.to_string();
    let entry = session.entry().and_then(|c| c.peers.iter().find(|p| p.peer_id == id));
    let listed = entry.map(|p| p.addresses()).unwrap_or_default();
    match listed.is_empty() && row.is_local {
        true => session.client.agent().cloned().into_iter().collect(),
        false => listed,
    }
}

fn service_of(Received { body: row, json }: Received<Service>) -> Result<LiveService, CliError> {
    Ok(LiveService {
        id: id_of(&row.id)?,
        version: row.version,
        name: row.name,
        source: id_of(&row.source_peer_id)?,
        target: id_of(&row.target_peer_id)?,
        fallbacks: row.fallback_peer_ids.iter().map(|id| id_of(id)).collect::<Result<_, _>>()?,
        transport: row.transport_type.parse().unwrap_or_default(),
        fully_transparent: row.fully_transparent,
        fail_closed: row.fail_closed,
        avoid_metered: row.avoid_metered,
        requires_interface: row.requires_interface,
        ipv4: parsed(&row.desired_ipv4_cidr),
        ipv6: parsed(&row.desired_ipv6_cidr),
        bandwidth_limit_mbps: row.bandwidth_limit_mbps,
        routes: row.routes.iter().flatten().map(|route| route_of(route, row.fail_closed)).collect(),
        options: options_in(&json),
    })
}

fn route_of(route: &Route, fails_closed: bool) -> LiveRoute {
    LiveRoute {
        id: route.id,
        version: route.version,
        source: parsed(&route.source_cidr),
        dest: parsed(&route.dest_cidr),
        ports: parsed(&route.ports).unwrap_or_default(),
        priority: route.priority,
        class: route.class.as_deref().and_then(TrafficClass::from_text),
        direct: route.direct == Some(true),
        yields: route.yields.filter(|_| !fails_closed),
        is_applied: false,
    }
}
