//! Keeps the secrets of other peers away from restricted members (cli.md §5).

use super::{Purpose, Trust};
use crate::cli::{
    client::{
        RECOVERY_HEADER,
        exchange::{ExchangeError, PreparedRequest},
        tokens::claim_of,
    },
    config::{ClusterEntry, PeerEntry, restricted_id},
    errors::{CliError, Exit},
    values::agent_url,
};
use arctic_core::model::{Endpoint, PeerId, PublicKey};
use hyper::header::AUTHORIZATION;

pub(crate) const AGENT_RESTRICTED: &str = "AGENT_RESTRICTED";

impl Trust {
    /// Returns the restricted member that this command has met at an address.
    pub(crate) fn restricted_at(&self, agent: &Endpoint) -> Option<PeerId> {
        self.restricted.borrow().get(agent).copied()
    }

    /// Lets a credential that a restricted member has just issued go back to that member.
    pub(crate) fn note_issued(&self, client_id: &str, issuer: Option<PeerId>) {
        self.issued.borrow_mut().extend(issuer.map(|issuer| (client_id.to_owned(), issuer)));
    }

    /// Fails if the agent is a restricted member and the request is not meant for it, or if the request uses the
    /// credential of a restricted member elsewhere. `key` is `None` in plain HTTP.
    pub(super) fn check_restricted(
        &self,
        agent: &Endpoint,
        key: Option<PublicKey>,
        request: &PreparedRequest,
        purpose: Purpose<'_>,
        is_local: bool,
    ) -> Result<(), ExchangeError> {
        // In these cases the operator has said which agent is meant, whatever the config file lists at its address.
        let is_named = self.expected_key.is_some() || is_local && self.is_pinning;
        let client_id = purpose.client_id.filter(|_| !purpose.is_public);
        let holder = client_id.and_then(|id| self.config.holder_of(id)).map(|(_, entry)| entry);
        let Some(member) = self.recognize(agent, key, is_named) else {
            let issuer = holder.and_then(ClusterEntry::restricted_issuer);
            return issuer.map_or(Ok(()), |issuer| Err(ExchangeError::refused(agent, valid_only_at(issuer, agent))));
        };
        self.restricted.borrow_mut().insert(agent.clone(), member);
        let refuse = |problem: &str, hint: &str| {
            let text = format!("the agent at {agent} is the restricted member {member}, {problem}");
            Err(ExchangeError::refused(agent, CliError::new(Exit::Denied, AGENT_RESTRICTED, text).with_hint(hint)))
        };
        // A recovery token does not name its host, so only the address says whose it is.
        let goes_by_address = request.headers.contains_key(RECOVERY_HEADER) || purpose.is_public && key.is_some();
        let is_new = self.issued.borrow().values().any(|issuer| *issuer == member);
        if goes_by_address && !is_named && !is_new && self.lists_another_at(agent, member) {
            return refuse(
                "but the config file lists another peer there",
                "if you mean that member, pass its key with --agent-key",
            );
        }
        let owns_credential = client_id.is_none_or(|id| match holder {
            Some(entry) => entry.restricted_issuer() == Some(member),
            None => is_named || self.issued.borrow().get(id) == Some(&member),
        });
        let owns_token = request.headers.get(AUTHORIZATION).is_none_or(|bearer| {
            bearer.to_str().ok().and_then(|token| claim_of(token, "iss")) == Some(member.to_string())
        });
        if owns_credential && owns_token {
            return Ok(());
        }
        let hint = match (client_id, holder) {
            (Some(_), None) => "if that member issued this credential, pass its key with --agent-key",
            _ => "reach it through an administrator with --peer NAME, or log in with its own recovery token",
        };
        refuse("which gets only the credentials that it has issued", hint)
    }

    /// Returns the restricted member that the agent is. A known key settles this. Otherwise it is enough that the agent
    /// says so, or that the config file lists only restricted members at its address.
    fn recognize(&self, agent: &Endpoint, key: Option<PublicKey>, is_named: bool) -> Option<PeerId> {
        let owners = key.map(|key| self.owners_of(key)).unwrap_or_default();
        if !owners.is_empty() {
            return owners.iter().find_map(|id| restricted_id(id));
        }
        let listed: Option<Vec<PeerId>> = self.listings(agent).map(|(_, peer)| restricted_id(&peer.peer_id)).collect();
        let by_address = listed.filter(|_| !(is_named && key.is_some())).and_then(|ids| ids.first().copied());
        self.claimed.borrow().get(agent).and_then(|id| restricted_id(id)).or(by_address)
    }

    /// Returns the ids under which a key is pinned.
    pub(super) fn owners_of(&self, key: PublicKey) -> Vec<String> {
        let (text, learned) = (key.to_string(), self.learned.borrow().get(&key).cloned());
        let pins = self.config.clusters.values().flat_map(|entry| &entry.pinned_keys);
        pins.filter(|(_, pin)| **pin == text).map(|(id, _)| id.clone()).chain(learned).collect()
    }

    /// Returns whether the address belongs to another peer. That `member` announces it too changes nothing, but a login
    /// to `member` at this address does.
    fn lists_another_at(&self, agent: &Endpoint, member: PeerId) -> bool {
        let is_member = |peer: &PeerEntry| restricted_id(&peer.peer_id) == Some(member);
        self.listings(agent).any(|(_, peer)| !is_member(peer))
            && !self.listings(agent).any(|(entry, peer)| is_member(peer) && entry.is_for(peer))
    }

    fn listings(&self, agent: &Endpoint) -> impl Iterator<Item = (&ClusterEntry, &PeerEntry)> {
        let all = self.config.clusters.values().flat_map(|entry| entry.peers.iter().map(move |peer| (entry, peer)));
        all.filter(|(_, peer)| peer.addresses().contains(agent))
    }
}

pub(super) fn valid_only_at(issuer: PeerId, agent: &Endpoint) -> CliError {
    let text = format!("your credential is valid only on the restricted member {issuer}, which issued it");
    CliError::new(Exit::Denied, "UNAUTHORIZED", text)
        .with_hint(format!("arctic login --url {} --recovery-token-file FILE", agent_url(agent)))
}
