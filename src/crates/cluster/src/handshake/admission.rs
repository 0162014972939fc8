//! The checks that a peer must pass in a handshake: identity, license, customer, node limit, `peer` record and version.
//! The cheap checks run first.

use super::failure::{Reason, Refusal};
use super::{Accepted, Here};
use crate::license::State;
use arctic_core::model::{
    ClusterId, CustomerId, Endpoint, LicenseId, PeerId, PublicKey, SigningKey, is_too_old, words,
};
use arctic_core::wire::handshake::{Identity, Init, InitiatorPart};
use arctic_core::wire::record::{PeerBody, Record, Voucher, kind};
use arctic_core::wire::sign::{Domain, Transcript};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

/// The fields of a verified license that a handshake needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerLicense {
    pub license_id: LicenseId,
    pub customer_id: CustomerId,
    pub max_nodes: u32,
}

/// Verifies license documents against the signing keys that this build of Arctic trusts.
pub trait LicenseCheck {
    /// Returns the claims of a valid license document, or the reason why it is invalid.
    fn verify(&self, document: &Value) -> Result<PeerLicense, String>;
    /// Returns the license document with its secret signature replaced by a proof that the caller knows the signature.
    /// The proof is valid only for `challenge`.
    fn prove(&self, document: &Value, challenge: &[u8]) -> Result<Value, String>;
    /// Verifies a peer's proof that it has a license, which [`Self::prove`] made for `challenge`. Returns the license's
    /// claims, or the reason why the proof is invalid.
    fn verify_proof(&self, proof: &Value, challenge: &[u8]) -> Result<PeerLicense, String>;
}

/// Returns the challenge that ties a license proof to the handshake that `session` describes, so that the receiver
/// cannot reuse the proof elsewhere.
pub(super) fn proof_challenge(session: &Transcript) -> Transcript {
    Transcript::new(Domain::LicenseProof).field(session.as_bytes())
}

words! {
    /// The reason why a host was admitted to the cluster. Each variant's text is the action name in the audit log.
    pub enum Ground {
        /// The host presented the license while the admission mode was `license`.
        License, "joinByLicense";
        Invitation, "joinByInvitation";
        /// The host redeemed an invitation that admits it only as a restricted member.
        RestrictedInvitation, "joinByRestrictedInvitation";
        Approval, "joinByApproval";
        /// Another peer had already admitted the host and vouches for it.
        Voucher, "joinByVoucher";
        /// The host was admitted because an operator of this agent added it as a peer.
        Operator, "joinByOperator";
    }
}

/// This agent's identity, license and endpoints, as it presents them in a handshake. It does not implement `Debug`
/// because it contains the private key.
#[derive(Clone)]
pub struct Local {
    pub peer_id: PeerId,
    pub key: SigningKey,
    /// This agent's license document, exactly as it was issued.
    pub license: Value,
    pub license_id: LicenseId,
    pub customer_id: CustomerId,
    pub max_nodes: u32,
    pub cluster_id: ClusterId,
    /// This agent's endpoints in order of preference. The list is empty if none is known.
    pub endpoints: Vec<Endpoint>,
    /// The port of this agent's API. If this agent lists no usable endpoint in a handshake, the other peer calls it
    /// back on this port, at the source address of the request.
    pub api_port: NonZeroU16,
    /// This agent's signed `peer` record.
    pub record: Record,
    /// All peers that this agent trusts. The local peer id may be omitted.
    pub members: BTreeSet<PeerId>,
    /// The state of this agent's license. A read-only license admits no new peer, and a suspended license allows no
    /// handshake at all (licensing.md §3).
    pub license_state: State,
}

impl Local {
    pub(super) fn sealed_part(&self) -> InitiatorPart {
        let members = self.members.iter().copied().chain([self.peer_id]).collect::<BTreeSet<_>>();
        InitiatorPart {
            license: self.license.clone(),
            members: members.into_iter().collect(),
            record: self.record.clone(),
        }
    }
}

/// What this agent knows about other peers: their keys from handshakes and vouchers, and whether they are trusted or revoked.
#[derive(Debug, Clone, Default)]
pub struct KnownPeers {
    keys: BTreeMap<PeerId, PublicKey>,
    owners: BTreeMap<PublicKey, PeerId>,
    trusted: BTreeSet<PeerId>,
    vouched: BTreeSet<PeerId>,
    revoked: BTreeMap<PeerId, PublicKey>,
    revoked_keys: BTreeSet<PublicKey>,
    approved: BTreeMap<PublicKey, Ground>,
    requires_approval: bool,
}

impl KnownPeers {
    /// Stores `key` as the key of `peer`, as learned from a voucher or an earlier handshake.
    pub fn hold(&mut self, peer: PeerId, key: PublicKey) {
        if let Some(old) = self.keys.insert(peer, key) {
            self.owners.remove(&old);
        }
        self.owners.insert(key, peer);
    }

    /// Marks `peer` as trusted and stores its key.
    pub fn trust(&mut self, peer: PeerId, key: PublicKey) {
        self.hold(peer, key);
        self.trusted.insert(peer);
    }

    /// Records that a trusted peer vouches for `peer`. A handshake with `peer` then skips the license's node limit,
    /// which was checked when the trusted peer admitted it.
    pub(crate) fn count_in(&mut self, peer: PeerId) {
        self.vouched.insert(peer);
    }

    /// Marks a peer id and its key as revoked. A handshake is then rejected if it uses either of them, even with a new
    /// key or a new id.
    pub fn revoke(&mut self, peer: PeerId, key: PublicKey) {
        self.trusted.remove(&peer);
        self.revoked.insert(peer, key);
        self.revoked_keys.insert(key);
    }

    /// Records that the admission mode is `approval`, so that a license alone does not let a host join.
    pub(crate) fn require_approval(&mut self) {
        self.requires_approval = true;
    }

    /// Records that the holder of `key` redeemed an invitation at this agent or was approved by an operator.
    pub fn approve(&mut self, key: PublicKey, ground: Ground) {
        self.approved.insert(key, ground);
    }

    /// Returns the grounds on which a host may join in `approval` mode (an invitation, an approval or a voucher), if
    /// there are any. A voucher counts only for the key that it names.
    pub fn ground_for(&self, peer: &PeerId, key: &PublicKey) -> Option<Ground> {
        let is_vouched = self.vouched.contains(peer) && self.key_of(peer) == Some(key);
        let fits = |ground: &Ground| *ground != Ground::RestrictedInvitation || peer.is_restricted();
        self.approved.get(key).copied().filter(fits).or(is_vouched.then_some(Ground::Voucher))
    }

    pub fn key_of(&self, peer: &PeerId) -> Option<&PublicKey> {
        self.keys.get(peer)
    }

    pub fn trusts(&self, peer: &PeerId) -> bool {
        self.trusted.contains(peer)
    }

    pub fn is_revoked(&self, peer: &PeerId, key: &PublicKey) -> bool {
        self.revoked.contains_key(peer) || self.revoked_keys.contains(key)
    }

    /// Returns whether a different key is stored for this peer id, or a different peer id for this key.
    pub(super) fn conflicts(&self, peer: &PeerId, key: &PublicKey) -> bool {
        self.keys.get(peer).is_some_and(|k| k != key) || self.owners.get(key).is_some_and(|p| p != peer)
    }

    pub(super) fn revocation_names(&self, peer: &PeerId, key: &PublicKey) -> bool {
        self.revoked.get(peer) == Some(key)
    }
}

/// What was known about a peer before the current handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PriorTrust {
    pub trusted: bool,
    /// Whether a trusted peer has admitted this peer and vouches for it.
    pub vouched: bool,
    pub readmitted: bool,
}

/// Checks that a handshake may continue with the host that claims this peer id and key: the identity is not this
/// agent's own, not revoked and not in conflict with a stored key, and the local license state allows the handshake.
/// `readmit` is true if a local operator asked to add this peer, which overrides its revocation.
pub(super) fn identity(here: Here<'_>, peer: &PeerId, key: &PublicKey, readmit: bool) -> Result<PriorTrust, Reason> {
    let Here { local, held, .. } = here;
    if *peer == local.peer_id || *key == local.key.public() {
        return Err(Reason::OwnId);
    }
    let revoked = held.is_revoked(peer, key);
    // A removed peer cannot readmit anyone. Its readmission would be invalid, and the new trust would end immediately.
    let may_readmit = readmit && !held.is_revoked(&local.peer_id, &local.key.public());
    if revoked && !(may_readmit && held.revocation_names(peer, key)) {
        return Err(Reason::Revoked);
    }
    if held.conflicts(peer, key) {
        return Err(Reason::KeyChanged);
    }
    let prior = PriorTrust {
        trusted: held.trusts(peer) && !revoked,
        vouched: held.vouched.contains(peer) && !revoked,
        readmitted: revoked,
    };
    match local.license_state {
        State::Suspended => Err(Reason::LicenseSuspended),
        State::ReadOnly if !prior.trusted => Err(Reason::LicenseReadOnly),
        _ => Ok(prior),
    }
}

/// Returns whether a host that started a handshake and proved its key and license may join (cluster.md §13). In
/// `approval` mode, the host must be trusted, invited, approved or vouched for, unless this agent was itself removed
/// from the cluster or is a restricted member that knows nobody.
pub(crate) fn is_let_in(here: Here<'_>, peer: &PeerId, key: &PublicKey) -> bool {
    let Here { local, held, .. } = here;
    // A removed agent admits any licensed host, because it has forgotten the members, and any of them may want to readmit it.
    let is_removed = held.is_revoked(&local.peer_id, &local.key.public());
    // A restricted member is always in `approval` mode. After the loss of its database it needs a first administrator,
    // which it admits by the license like any newly bootstrapped agent.
    let is_new = local.peer_id.is_restricted() && held.keys.is_empty() && held.revoked.is_empty();
    !held.requires_approval
        || is_removed
        || (is_new && !peer.is_restricted())
        || held.trusts(peer)
        || held.ground_for(peer, key).is_some()
}

/// Refuses a peer whose release is too old to share a cluster with this one.
pub(super) fn version(version: &str) -> Result<(), Refusal> {
    if is_too_old(version) {
        return Err(Refusal::because(Reason::TooOld, format!("the peer runs {version:?}")));
    }
    Ok(())
}

/// Rejects a new peer early in the handshake if the cluster has already reached the node limit of the local license.
pub(super) fn check_capacity(here: Here<'_>, peer: PeerId, prior: PriorTrust) -> Result<(), Reason> {
    node_limit(here, peer, prior, &[], u32::MAX)
}

/// Checks that the merged cluster, which is the union of both peers' member lists, stays within the node limits of both
/// licenses (cluster.md §3).
///
/// The check is skipped if the peer is already trusted, is vouched for, or already lists this agent as a member. The
/// limit was checked when that peer was first admitted, and checking it again could leave peers with permanently
/// different member lists.
fn node_limit(
    here: Here<'_>,
    peer: PeerId,
    prior: PriorTrust,
    members: &[PeerId],
    their_max_nodes: u32,
) -> Result<(), Reason> {
    if prior.trusted || prior.vouched || members.contains(&here.local.peer_id) {
        return Ok(());
    }
    let own = here.local.members.iter().chain([&here.local.peer_id]);
    let union: BTreeSet<&PeerId> = own.chain(members).chain([&peer]).collect();
    let limit = here.local.max_nodes.min(their_max_nodes);
    if union.len() > usize::try_from(limit).unwrap_or(usize::MAX) { Err(Reason::NodeLimitExceeded) } else { Ok(()) }
}

/// Repeats the identity and node limit checks when a verified peer is stored. A revocation, a license change or another
/// handshake may have happened in the meantime.
pub(crate) fn judge_again(here: Here<'_>, accepted: &Accepted) -> Result<(), Reason> {
    let prior = identity(here, &accepted.peer_id, &accepted.public_key, accepted.readmitted)?;
    node_limit(here, accepted.peer_id, prior, &accepted.members, accepted.max_nodes)
}

/// The identity that a peer claims in a handshake, before the encrypted part of its message is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Claim {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub license_id: LicenseId,
    pub cluster_id: ClusterId,
}

impl Claim {
    /// Extracts the claimed peer id and key from an agent's identity response. Returns `None` if that agent is not bootstrapped.
    pub(crate) fn of(identity: &Identity) -> Option<Self> {
        Some(Self {
            peer_id: identity.peer_id?,
            public_key: identity.public_key?,
            license_id: identity.license_id?,
            cluster_id: identity.cluster_id?,
        })
    }
}

impl From<&Init> for Claim {
    fn from(init: &Init) -> Self {
        let Init { peer_id, public_key, license_id, cluster_id, .. } = *init;
        Self { peer_id, public_key, license_id, cluster_id }
    }
}

/// The claimed identity and decrypted handshake part of a peer whose license is valid and belongs to the same customer.
#[derive(Debug, Clone)]
pub(super) struct Licensed {
    claim: Claim,
    part: InitiatorPart,
    max_nodes: u32,
}

/// Checks that the license that a peer sent in a handshake is valid and belongs to the local customer. A copy of this
/// agent's own license needs no signature check. If `session` is given, the peer may send a proof that it knows the
/// license's secret signature instead of the signature itself.
pub(super) fn license(
    here: Here<'_>,
    claim: Claim,
    part: InitiatorPart,
    session: Option<&Transcript>,
) -> Result<Licensed, Refusal> {
    let local = here.local;
    let customer = part.license.get("customer_id").and_then(Value::as_str).map(str::parse::<CustomerId>);
    match customer {
        Some(Ok(customer)) if customer == local.customer_id => {}
        Some(Ok(_)) => return Err(Reason::LicenseMismatch.into()),
        _ => return Err(Reason::LicenseInvalid.into()),
    }
    let max_nodes = if part.license == local.license {
        if claim.license_id != local.license_id {
            return Err(Reason::LicenseInvalid.into());
        }
        local.max_nodes
    } else {
        let verified = match session.filter(|_| part.license["signature"].is_object()) {
            Some(session) => here.licenses.verify_proof(&part.license, proof_challenge(session).as_bytes()),
            None => here.licenses.verify(&part.license),
        };
        let verified = verified.map_err(|cause| Refusal::because(Reason::LicenseInvalid, cause))?;
        if verified.customer_id != local.customer_id {
            return Err(Reason::LicenseMismatch.into());
        }
        if verified.license_id != claim.license_id {
            return Err(Reason::LicenseInvalid.into());
        }
        verified.max_nodes
    };
    Ok(Licensed { claim, part, max_nodes })
}

impl Licensed {
    pub(crate) fn node_limit(&self, here: Here<'_>, prior: PriorTrust) -> Result<(), Reason> {
        node_limit(here, self.claim.peer_id, prior, &self.part.members, self.max_nodes)
    }

    /// Verifies and returns the peer's `peer` record, which must be signed with the key used in this handshake.
    pub(crate) fn record(&self) -> Result<PeerBody, Refusal> {
        let (record, claim) = (&self.part.record, self.claim);
        let malformed = |cause: &str| Refusal::because(Reason::InvalidSignature, cause);
        let key = &record.key;
        if key.kind != kind::PEER || key.owner != claim.peer_id || key.id != claim.peer_id.to_string() {
            return Err(malformed("the peer sent a record that is not its own peer record"));
        }
        if record.deleted {
            return Err(malformed("the peer sent a peer record that is marked as deleted"));
        }
        let body: PeerBody = record.body_as().map_err(|e| malformed(&e.to_string()))?;
        if body.public_key != claim.public_key {
            return Err(malformed("the peer record contains a different key than the peer used in the handshake"));
        }
        record.verify(&claim.public_key).map_err(|e| malformed(&e.to_string()))?;
        version(&body.version)?;
        Ok(body)
    }

    /// Builds the data to store about a peer that has passed all checks.
    pub(crate) fn accepted(
        self,
        here: Here<'_>,
        endpoints: Vec<Endpoint>,
        own_endpoints: Vec<Endpoint>,
        voucher: Voucher,
    ) -> Accepted {
        let Self { claim, part, max_nodes } = self;
        Accepted {
            peer_id: claim.peer_id,
            public_key: claim.public_key,
            endpoints,
            record: part.record,
            members: part.members,
            license_id: claim.license_id,
            max_nodes,
            license_differs: claim.license_id != here.local.license_id,
            cluster_id: claim.cluster_id,
            voucher,
            own_endpoints,
            readmitted: false,
        }
    }
}
