//! How an agent reacts to gossip events, handshakes and operator commands that affect membership.
//!
//! Each input is decided in one transaction of the [`Ledger`], and its follow-up actions run after the commit:
//!
//! ```text
//! input --> Member::commit, ::accept, ::remove_peer, … (ledger) --> Vec<FollowUp> --> committed --> Member::follow
//! ```
//!
//! A failed transaction has no effect. A gossip event stays at the head of the queue until it has been committed.

use super::{
    Acceptance, Attempts, Author, By, IDENTITY_CONFLICT_HINT, Ledger, LedgerView, Own, accept, approval, discovered,
    forget, forget_unvouched, merge_records, peer_was_revoked, remove_peer, renew_vouchers, resume_writing,
    retire_revoked_credentials, rewrite_record, take_grounds, trim_tombstones, withdraw_trust,
};
use crate::{
    gossip::{Event, Facts, Gossip, Local, Reject},
    handshake::Failure,
    license::median_time,
};
use arctic_core::{
    model::{Code, CollectMap, Endpoint, Mono, PeerId, Refused, Rng, UPGRADE_HINT, UnixTime, VERSION, clip},
    wire::record::{AdmissionMode, Record, RevocationBody, kind},
};
use serde_json::json;
use std::{collections::BTreeSet, sync::Arc};

/// A follow-up action to run after a membership decision has been committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowUp {
    /// The set of trusted peers may have changed, so the gossip state machine must be given the new set. It must first
    /// be given the listed records, which were stored without passing through gossip and may include revocations or
    /// readmissions.
    Trust(Vec<Record>),
    /// A handshake with the peer succeeded, whichever side initiated it.
    Accepted(PeerId),
    /// A trusted peer vouches for the given peer, so a handshake at these endpoints should be attempted.
    Vouched(PeerId, Vec<Endpoint>),
    /// Gossip has reported new endpoints for the peer.
    Moved(PeerId, Vec<Endpoint>),
    /// The peer has initiated a handshake with this agent.
    Contacted(PeerId),
    /// The trusted peer no longer knows this agent, which means that it has lost its database (cluster.md §4).
    Unknown(PeerId),
    /// Some peers may have been deleted from the ledger, so any handshakes that are scheduled with them must be cancelled.
    Forgotten,
}

/// The in-memory membership state of a bootstrapped agent: its gossip state machine and its scheduled handshakes.
#[derive(Debug)]
pub struct Member {
    pub gossip: Gossip,
    pub attempts: Attempts,
    pub(super) id: PeerId,
    pub(super) pacing: super::pacing::Pacing,
    /// The gossip event that has been taken from the state machine but not yet committed to the ledger.
    uncommitted: Option<Arc<Event>>,
}

/// The membership operations that change the ledger. Each must run in one transaction.
impl Member {
    /// Handles a gossip event that does not change the ledger, and returns its follow-up actions. Returns `None` if the
    /// event must be committed instead.
    pub fn note(event: &Event) -> Option<Vec<FollowUp>> {
        match event {
            Event::PeerStatus { peer, status } => tracing::info!(%peer, ?status, "peer status changed"),
            Event::TwoCopies(peer) => {
                tracing::warn!(%peer, "two running agents use this peer's identity; rejecting the second agent");
            }
            Event::Moved(peer, endpoints) => return Some(vec![FollowUp::Moved(*peer, endpoints.clone())]),
            _ => return None,
        }
        Some(Vec::new())
    }

    pub fn commit<L: Ledger>(
        ledger: &L,
        own: Own<'_>,
        event: &Event,
        now: UnixTime,
    ) -> Result<Vec<FollowUp>, L::Error> {
        let author = own.author;
        match event {
            Event::Merge(records) => {
                merge_records(ledger, author, records)?;
                if records.iter().any(revokes_client) {
                    retire_revoked_credentials(ledger, author)?;
                }
                if records.iter().any(ends_a_voucher) {
                    return forget_unvouched_candidates(ledger, own, now);
                }
            }
            Event::Revoked { peer, void } => {
                let mode = approval::mode_change(ledger)?.filter(|_| *peer != author.peer_id);
                if peer_was_revoked(ledger, author, *peer, void)? {
                    tracing::warn!(%peer, local = *peer == author.peer_id, "peer was removed from the cluster");
                }
                approval::keep_mode(ledger, author, mode)?;
                return end_of_trust(ledger, own, now);
            }
            Event::Vouched(voucher) => {
                let met = discovered(ledger, own, voucher, now)?;
                return Ok(met.map(|(peer, endpoints)| FollowUp::Vouched(peer, endpoints)).into_iter().collect());
            }
            Event::AdoptOwnVersion(version) => {
                tracing::warn!(
                    version,
                    "a peer returned a record of this agent that is newer than the local database; continuing \
                     from that record's version"
                );
                ledger.set_own_version((*version).max(ledger.own_version()?))?;
            }
            Event::WriteAnew(key) => rewrite_record(ledger, author, key)?,
            Event::Forgotten(gone) => forget(ledger, gone)?,
            Event::Contested(true) => {
                tracing::warn!(
                    hint = IDENTITY_CONFLICT_HINT,
                    "peers reject this agent because another running agent uses the same identity; this \
                         agent's services are inactive, and it will not change cluster state"
                );
                ledger.set_contested(true)?;
            }
            Event::Contested(false) => {
                tracing::warn!("peers accept this agent's identity again, so this agent's services can become active");
                ledger.set_contested(false)?;
                resume_writing(ledger, author)?;
            }
            Event::PeerStatus { .. } | Event::TwoCopies(_) | Event::Moved(..) => {}
        }
        Ok(Vec::new())
    }

    /// Stores a peer that has passed a handshake.
    pub fn accept<L: Ledger>(ledger: &L, own: Own<'_>, acceptance: &Acceptance) -> Result<Vec<FollowUp>, Refused> {
        let peer = acceptance.accepted.peer_id;
        if acceptance.begun == By::Agent && ledger.peer(peer).map_err(Into::into)?.is_none() {
            // The voucher for the peer's key was withdrawn or expired while the handshake was running.
            return Err(Refused::new(Code::HandshakeFailed, format!("no trusted peer vouches for {peer} any longer")));
        }
        let brought = accept(ledger, own, acceptance)?;
        Ok(vec![FollowUp::Accepted(peer), FollowUp::Trust(brought)])
    }

    /// Removes a remote peer for `peers delete`. Returns `None` if the peer is unknown. The removed host still has the
    /// license, so the cluster switches to the admission mode `approval`.
    pub fn remove_peer<L: Ledger>(
        ledger: &L,
        own: Own<'_>,
        peer: PeerId,
        now: UnixTime,
    ) -> Result<Option<Vec<FollowUp>>, L::Error> {
        let name = ledger.peer(peer)?.map(|row| clip(&row.display_name()));
        if remove_peer(ledger, own.author, peer, now)?.is_none() {
            return Ok(None);
        }
        approval::set_admission_mode(ledger, own.author, AdmissionMode::Approval, name, now)?;
        end_of_trust(ledger, own, now).map(Some)
    }

    /// Stops trusting a peer that has rejected this agent. Trust returns only when an operator runs `peers add` on one
    /// of the two hosts to add the other.
    pub fn withdraw_trust<L: Ledger>(
        ledger: &L,
        own: Own<'_>,
        peer: PeerId,
        now: UnixTime,
    ) -> Result<Vec<FollowUp>, L::Error> {
        if withdraw_trust(ledger, own.author, peer)? {
            tracing::warn!(%peer, "peer does not accept this agent, so this agent no longer trusts the peer; add the peer again to \
                 restore trust");
        }
        end_of_trust(ledger, own, now)
    }

    /// Handles a trusted peer's response that it does not trust this agent. A valid revocation in `grounds` means that
    /// this agent was removed. Without one, the peer has lost its database.
    pub fn take_refusal<L: Ledger>(
        ledger: &L,
        own: Own<'_>,
        peer: PeerId,
        grounds: &[Record],
    ) -> Result<Vec<FollowUp>, L::Error> {
        let revocations = take_grounds(ledger, own.author, grounds)?;
        Ok(vec![if revocations.is_empty() { FollowUp::Unknown(peer) } else { FollowUp::Trust(revocations) }])
    }

    /// Runs periodic maintenance: renews this agent's vouchers, repeats readmissions, drops expired approvals to join and
    /// untrusted peers that no longer have a voucher (cluster.md §4), and garbage-collects tombstones. Call it every
    /// [`VOUCHER_CHECK_INTERVAL`](super::VOUCHER_CHECK_INTERVAL).
    pub fn tend_records<L: Ledger>(ledger: &L, own: Own<'_>, now: UnixTime) -> Result<Vec<FollowUp>, L::Error> {
        let count = renew_vouchers(ledger, own, now)?;
        if count > 0 {
            tracing::debug!(count, "renewed vouchers for trusted peers");
        }
        super::readmission::repeat_readmissions(ledger, own.author, now)?;
        approval::expire_approvals(ledger, own.author, now)?;
        trim_tombstones(ledger, own.author)?;
        super::ledger::tunnel_keys::warn_of_shared_keys(ledger)?;
        forget_unvouched_candidates(ledger, own, now)
    }
}

impl Member {
    /// Builds the gossip state machine and the handshake schedule from the ledger. The argument `facts` is what this
    /// agent's heartbeats say about it, and comes from the function [`facts`].
    pub fn start<L: LedgerView>(
        ledger: &L,
        author: &Author,
        facts: Facts,
        rng: Rng,
        now: Mono,
    ) -> Result<Self, L::Error> {
        let local = Local { peer_id: author.peer_id, public_key: author.key.public() };
        let peers = ledger.peers()?;
        let trusted = peers.iter().filter(|row| row.trusted).map(|row| (row.peer_id, row.public_key)).collect_map();
        let gossip = Gossip::new(local, facts, ledger.all_records()?, &trusted, rng, now);
        let mut attempts = Attempts::default();
        attempts.resume(&peers);
        Ok(Self { gossip, attempts, id: author.peer_id, pacing: Default::default(), uncommitted: None })
    }

    /// Returns the next gossip event. It returns the same event until [`committed`](Self::committed) is called, because
    /// the state machine has already applied the event and would never emit it again.
    pub fn next_event(&mut self) -> Option<Arc<Event>> {
        self.uncommitted = self.uncommitted.take().or_else(|| self.gossip.poll_event().map(Arc::new));
        self.uncommitted.clone()
    }

    pub fn committed(&mut self) {
        self.uncommitted = None;
    }

    /// Returns whether the gossip state machine has applied an event that is not yet committed to the ledger.
    pub fn is_ahead(&self) -> bool {
        self.uncommitted.is_some()
    }

    /// Runs the follow-up actions of a committed membership change. Returns whether a handshake should now be started.
    pub fn follow<L: LedgerView>(&mut self, ledger: &L, steps: Vec<FollowUp>, now: Mono) -> Result<bool, L::Error> {
        let mut is_due = false;
        for step in steps {
            let attempts = &mut self.attempts;
            is_due |= match step {
                FollowUp::Trust(brought) => {
                    self.sync_trust(ledger, brought, now)?;
                    false
                }
                FollowUp::Accepted(peer) => {
                    attempts.handle_trusted(peer, now);
                    false
                }
                FollowUp::Vouched(peer, endpoints) => {
                    attempts.handle_voucher(peer, endpoints);
                    true
                }
                FollowUp::Moved(peer, endpoints) => {
                    ledger.peer(peer)?.is_some_and(|row| attempts.handle_endpoints(&row, &endpoints))
                }
                FollowUp::Contacted(peer) => ledger.peer(peer)?.is_some_and(|row| attempts.handle_contact(&row, now)),
                FollowUp::Unknown(peer) => {
                    let is_due = ledger.peer(peer)?.is_some_and(|row| attempts.handle_unknown_there(&row, now));
                    if is_due {
                        tracing::info!(%peer, "peer no longer knows this agent; starting a new handshake");
                    }
                    is_due
                }
                FollowUp::Forgotten => {
                    let known: BTreeSet<PeerId> = ledger.peers()?.into_iter().map(|row| row.peer_id).collect();
                    attempts.retain(|peer| known.contains(&peer));
                    false
                }
            };
        }
        Ok(is_due)
    }

    fn sync_trust<L: LedgerView>(&mut self, ledger: &L, brought: Vec<Record>, now: Mono) -> Result<(), L::Error> {
        let mut records = ledger.records_since(self.id, self.gossip.told_version())?;
        records.extend(brought.into_iter().filter(|record| record.key.owner != self.id));
        let trusted = ledger.trusted_peers()?.into_iter().map(|row| (row.peer_id, row.public_key)).collect_map();
        self.gossip.handle_local_change(&records, now);
        self.gossip.handle_trust(&trusted, now);
        Ok(())
    }

    /// Passes all of this peer's newly written records to the gossip state machine. Call it before handling a gossip
    /// message, because the message may contain old copies of this peer's records, which gossip must compare with the
    /// latest versions.
    pub fn tell_own_changes<L: LedgerView>(&mut self, ledger: &L, now: Mono) -> Result<(), L::Error> {
        let told = self.gossip.told_version();
        if ledger.own_version()? > told {
            let records = ledger.records_since(self.id, told)?;
            if !records.is_empty() {
                self.gossip.handle_local_change(&records, now);
            }
        }
        Ok(())
    }

    /// Returns whether this failure of an automatic handshake ends trust in the peer.
    pub fn ends_trust(&self, peer: PeerId, failure: &Failure) -> bool {
        // A voucher from the peer counts like a heartbeat: it shows that the peer accepted this agent, and survives a restart.
        failure.ends_trust(
            self.gossip.peer_view(peer).is_some_and(|view| view.heard.is_some()) || self.gossip.is_vouched_by(peer),
        )
    }

    /// Returns the median of the healthy peers' clocks, extrapolated to now, or `None` if no peer is healthy.
    pub fn median_peer_time(&self, now: Mono) -> Option<UnixTime> {
        median_time(self.gossip.peer_times(now).collect())
    }
}

/// Returns the information about this agent, such as its version and license state, that its heartbeats carry.
pub fn facts<L: LedgerView>(ledger: &L, own: Own<'_>, instance: &str, now: UnixTime) -> Result<Facts, L::Error> {
    let row = ledger.peer(own.author.peer_id)?;
    Ok(Facts {
        instance: instance.to_owned(),
        starts: ledger.starts()?,
        version: VERSION.to_owned(),
        endpoints: row.map(|row| row.all_endpoints()).unwrap_or_default(),
        license_state: own.entitlement.state.to_string(),
        time: now,
    })
}

/// Builds the error response for a gossip request that the state machine rejected.
impl From<Reject> for Refused {
    fn from(reject: Reject) -> Self {
        let refused = |code| Refused::new(code, reject.to_string());
        match reject {
            Reject::NotTrusted => refused(Code::Unauthorized),
            Reject::Malformed(_) | Reject::Unexpected => refused(Code::InvalidRequest),
            Reject::TooOld => refused(Code::Forbidden).with_hint(UPGRADE_HINT),
            Reject::IdentityConflict => refused(Code::IdentityConflict).with_hint(IDENTITY_CONFLICT_HINT),
            Reject::Busy | Reject::OverQuota | Reject::Unsettled => {
                refused(Code::RateLimited).with_details(json!({"retry_after_s": 1}))
            }
        }
    }
}

fn end_of_trust<L: Ledger>(ledger: &L, own: Own<'_>, now: UnixTime) -> Result<Vec<FollowUp>, L::Error> {
    let mut steps = forget_unvouched_candidates(ledger, own, now)?;
    steps.insert(0, FollowUp::Trust(Vec::new()));
    Ok(steps)
}

/// Forgets the untrusted peers that no trusted peer vouches for any longer, and returns the actions to run after the commit.
fn forget_unvouched_candidates<L: Ledger>(ledger: &L, own: Own<'_>, now: UnixTime) -> Result<Vec<FollowUp>, L::Error> {
    let met = forget_unvouched(ledger, own, now)?;
    let met = met.into_iter().map(|(peer, endpoints)| FollowUp::Vouched(peer, endpoints));
    Ok(std::iter::once(FollowUp::Forgotten).chain(met).collect())
}

fn revokes_client(record: &Record) -> bool {
    record.key.kind == kind::REVOCATION && record.body_as::<RevocationBody>().is_ok_and(|body| body.client_id.is_some())
}

/// Returns whether this record may invalidate a voucher, by deleting it or by revoking its issuer.
fn ends_a_voucher(record: &Record) -> bool {
    record.key.kind == kind::REVOCATION || (record.key.kind == kind::VOUCHER && record.deleted)
}
