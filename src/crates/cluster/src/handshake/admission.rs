//! The rules by which a peer is let in: identity, license, customer, node limit, record. Cheap checks come first.

use super::failure::{Reason, Refusal};
use super::{Accepted, Here};
use crate::license::State;
use arctic_core::model::{ClusterId, CustomerId, Endpoint, LicenseId, PeerId, PublicKey, SigningKey, words};
use arctic_core::wire::handshake::{Identity, Init, InitiatorPart};
use arctic_core::wire::record::{PeerBody, Record, Voucher, kind};
use arctic_core::wire::sign::{Domain, Transcript};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

/// What a verified license document says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerLicense {
    pub license_id: LicenseId,
    pub customer_id: CustomerId,
    pub max_nodes: u32,
}

/// Verifies license documents against the trust roots of this build.
pub trait LicenseCheck {
    /// The claims of a genuine document, or why it is not one.
    fn verify(&self, document: &Value) -> Result<PeerLicense, String>;
    /// The document with its signature replaced by an object that proves knowledge of the signature for `challenge`.
    fn prove(&self, document: &Value, challenge: &[u8]) -> Result<Value, String>;
    /// The claims of what [`Self::prove`] made from a genuine document for `challenge`, or why it is not that.
    fn verify_proof(&self, proof: &Value, challenge: &[u8]) -> Result<PeerLicense, String>;
}

/// Binds a proof of the license to the handshake that `session` describes, so that it cannot be passed on.
pub(super) fn proof_challenge(session: &Transcript) -> Transcript {
    Transcript::new(Domain::LicenseProof).field(session.as_bytes())
}

words! {
    /// Why a host was let in, with the verb of its entry in the audit list.
    pub enum Ground {
        /// It called in with the license, in the admission mode `license`.
        License, "joinByLicense";
        Invitation, "joinByInvitation";
        Approval, "joinByApproval";
        /// Another member let it in before.
        Voucher, "joinByVoucher";
        /// An operator of this agent added it.
        Operator, "joinByOperator";
    }
}

/// What this side presents. Has no `Debug`: it holds the private key.
#[derive(Clone)]
pub struct Local {
    pub peer_id: PeerId,
    pub key: SigningKey,
    /// The license document, unchanged.
    pub license: Value,
    pub license_id: LicenseId,
    pub customer_id: CustomerId,
    pub max_nodes: u32,
    pub cluster_id: ClusterId,
    /// Own endpoints in order; empty if none is known.
    pub endpoints: Vec<Endpoint>,
    /// Port of the own API, for peers that call back to the address they saw.
    pub api_port: NonZeroU16,
    /// Own `peer` record, signed.
    pub record: Record,
    /// Everyone trusted here; the own id may be left out.
    pub members: BTreeSet<PeerId>,
    /// Of the own license: read-only lets no new peer in, suspended is no handshake at all (licensing.md §3).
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

/// What is held of others: keys from handshakes and vouchers, trust, revocations.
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
    /// Holds `key` for `peer`, from a voucher or an earlier handshake.
    pub fn hold(&mut self, peer: PeerId, key: PublicKey) {
        if let Some(old) = self.keys.insert(peer, key) {
            self.owners.remove(&old);
        }
        self.owners.insert(key, peer);
    }

    /// Trusts `peer`, whose key becomes held.
    pub fn trust(&mut self, peer: PeerId, key: PublicKey) {
        self.hold(peer, key);
        self.trusted.insert(peer);
    }

    /// A trusted peer vouches for `peer`: it was counted where it was taken in.
    pub fn count_in(&mut self, peer: PeerId) {
        self.vouched.insert(peer);
    }

    /// Revokes an identity: neither its id under another key nor its key under another id returns.
    pub fn revoke(&mut self, peer: PeerId, key: PublicKey) {
        self.trusted.remove(&peer);
        self.revoked.insert(peer, key);
        self.revoked_keys.insert(key);
    }

    /// The admission mode is `approval`.
    pub fn require_approval(&mut self) {
        self.requires_approval = true;
    }

    /// The holder of `key` redeemed an invitation here, or an operator approved it.
    pub fn approve(&mut self, key: PublicKey, ground: Ground) {
        self.approved.insert(key, ground);
    }

    /// What speaks for this host besides its license. A voucher counts only for the key that it names.
    pub fn ground_for(&self, peer: &PeerId, key: &PublicKey) -> Option<Ground> {
        let is_vouched = self.vouched.contains(peer) && self.key_of(peer) == Some(key);
        self.approved.get(key).copied().or(is_vouched.then_some(Ground::Voucher))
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

    /// Whether the key conflicts with what is held: another key for that id, or another id for that key.
    pub(super) fn conflicts(&self, peer: &PeerId, key: &PublicKey) -> bool {
        self.keys.get(peer).is_some_and(|k| k != key) || self.owners.get(key).is_some_and(|p| p != peer)
    }

    pub(super) fn revocation_names(&self, peer: &PeerId, key: &PublicKey) -> bool {
        self.revoked.get(peer) == Some(key)
    }
}

/// How a peer stands before it has proven anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PriorTrust {
    pub trusted: bool,
    /// A trusted peer has taken it in.
    pub vouched: bool,
    pub readmitted: bool,
}

/// Judges an id and a key by what is held. `readmit`: an operator here asked for this very peer.
pub(super) fn identity(here: Here<'_>, peer: &PeerId, key: &PublicKey, readmit: bool) -> Result<PriorTrust, Reason> {
    let Here { local, held, .. } = here;
    if *peer == local.peer_id || *key == local.key.public() {
        return Err(Reason::OwnId);
    }
    let revoked = held.is_revoked(peer, key);
    // A removed peer readmits nobody: its readmission would be void, and the trust end at once.
    let may_readmit = readmit && !held.is_revoked(&local.peer_id, &local.key.public());
    if revoked && !(may_readmit && held.revocation_names(peer, key)) {
        return Err(Reason::Revoked);
    }
    if held.conflicts(peer, key) {
        return Err(Reason::KeyChanged);
    }
    let standing = PriorTrust {
        trusted: held.trusts(peer) && !revoked,
        vouched: held.vouched.contains(peer) && !revoked,
        readmitted: revoked,
    };
    match local.license_state {
        State::Suspended => Err(Reason::LicenseSuspended),
        State::ReadOnly if !standing.trusted => Err(Reason::LicenseReadOnly),
        _ => Ok(standing),
    }
}

/// Whether the admission mode lets in a host that has called and proved its key and its license (cluster.md §13).
pub fn is_let_in(here: Here<'_>, peer: &PeerId, key: &PublicKey) -> bool {
    let Here { local, held, .. } = here;
    // A removed agent has forgotten every member, and any of them must be able to take it back.
    let is_removed = held.is_revoked(&local.peer_id, &local.key.public());
    !held.requires_approval || is_removed || held.trusts(peer) || held.ground_for(peer, key).is_some()
}

/// Refuses one more stranger where there is no room for any.
pub(super) fn room_for_one(here: Here<'_>, peer: PeerId, standing: PriorTrust) -> Result<(), Reason> {
    node_limit(here, peer, standing, &[], u32::MAX)
}

/// cluster.md §3: the union of both member lists must fit both licenses. Nobody is added by a renewal, by a peer that a
/// trusted one has taken in, or by one whose cluster counts this agent already: the limit was judged where that was
/// done, and judged again it would leave members that differ for good.
fn node_limit(
    here: Here<'_>,
    peer: PeerId,
    standing: PriorTrust,
    members: &[PeerId],
    their_max_nodes: u32,
) -> Result<(), Reason> {
    if standing.trusted || standing.vouched || members.contains(&here.local.peer_id) {
        return Ok(());
    }
    let own = here.local.members.iter().chain([&here.local.peer_id]);
    let union: BTreeSet<&PeerId> = own.chain(members).chain([&peer]).collect();
    let limit = here.local.max_nodes.min(their_max_nodes);
    if union.len() > usize::try_from(limit).unwrap_or(usize::MAX) { Err(Reason::NodeLimitExceeded) } else { Ok(()) }
}

/// Judges a proven peer once more, against what is held when it is stored: a revocation, a change of the license or
/// another handshake may have come between.
pub fn judge_again(here: Here<'_>, accepted: &Accepted) -> Result<(), Reason> {
    let standing = identity(here, &accepted.peer_id, &accepted.public_key, accepted.readmitted)?;
    node_limit(here, accepted.peer_id, standing, &accepted.members, accepted.max_nodes)
}

/// What a peer says of itself before the sealed part is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Claim {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub license_id: LicenseId,
    pub cluster_id: ClusterId,
}

impl Claim {
    /// None of a peer that belongs to no cluster.
    pub fn of(identity: &Identity) -> Option<Self> {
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

/// The claims and the sealed part of a peer whose license is genuine and of this customer.
#[derive(Debug, Clone)]
pub(super) struct Licensed {
    claim: Claim,
    part: InitiatorPart,
    max_nodes: u32,
}

/// Judges the sealed license. The verification is spent only where the document names this customer and differs from
/// the own document, which is already known to be genuine. With a `session`, a proof may stand for the signature.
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
    pub fn node_limit(&self, here: Here<'_>, standing: PriorTrust) -> Result<(), Reason> {
        node_limit(here, self.claim.peer_id, standing, &self.part.members, self.max_nodes)
    }

    /// The peer's own record, which it must have signed with the key just proven.
    pub fn record(&self) -> Result<PeerBody, Refusal> {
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
        Ok(body)
    }

    /// What to store of the peer, once it has proven all of it.
    pub fn accepted(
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
