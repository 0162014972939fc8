//! The invitations that an agent has created, in the form in which it stores them (cluster.md §11).

use super::{DirectionKey, Ephemeral, INVITATION_LIFETIME, INVITATIONS_MAX, Inviter, id_of, mac_of, proof_of};
use crate::handshake::Reason;
use arctic_core::{
    model::{ClusterId, Invitation, PublicKey, Rng, UnixTime},
    wire::{
        handshake::InvitationId,
        invitation::{LicensePart, Redeem, Redeemed, request_transcript, transcript},
        record::AnsweredRevocation,
    },
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use subtle::ConstantTimeEq;

pub const INVITATION_USES_MAX: usize = 1000;
pub const INVITATION_LIFETIME_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The most valid invitations that serve several hosts or last longer than an hour.
const LASTING_MAX: usize = 256;
/// The last bytes of every secret, which keeps 96 random bits. Without them, version 0.7.0 would not sign its request.
const SIGNED_REQUESTS_MARK: &[u8] = b"sig1";

#[derive(Clone, Serialize, Deserialize)]
pub struct InvitationTerms {
    pub uses: usize,
    pub valid_for: Duration,
    /// The networks that a new restricted member may offer, if the invitation names them.
    pub grant: Option<Vec<IpNet>>,
}

impl Default for InvitationTerms {
    fn default() -> Self {
        Self { uses: 1, valid_for: INVITATION_LIFETIME, grant: None }
    }
}

impl InvitationTerms {
    pub fn is_lasting(&self) -> bool {
        self.uses > 1 || self.valid_for > INVITATION_LIFETIME
    }
}

/// An invitation without its secret. It does not implement `Debug`, because its `proof` admits a host too.
#[derive(Clone, Serialize, Deserialize)]
pub struct IssuedInvitation {
    id: InvitationId,
    proof: [u8; 32],
    /// The cluster id when the invitation was created. The new host expects this id even if clusters have merged since.
    pub cluster_id: ClusterId,
    pub created_at: UnixTime,
    pub is_restricted: bool,
    pub terms: InvitationTerms,
    pub used_by: Vec<PublicKey>,
    /// The revocations that were in force when the invitation was created. It readmits only the hosts that these removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readmits: Vec<AnsweredRevocation>,
}

impl IssuedInvitation {
    /// Returns the short id by which an operator names the invitation.
    pub fn name(&self) -> String {
        self.id.0[..5].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub fn expires_at(&self) -> UnixTime {
        self.created_at.plus(self.terms.valid_for)
    }

    /// Returns whether the invitation has expired. It also counts as expired if the clock is over an hour before its creation, so
    /// that a clock that was reset, as on a host without a battery, cannot revive it.
    pub fn is_expired(&self, now: UnixTime) -> bool {
        now >= self.expires_at() || now.plus(INVITATION_LIFETIME) < self.created_at
    }

    pub fn is_used_up(&self) -> bool {
        self.used_by.len() >= self.terms.uses
    }

    /// Records that the requesting host has used the invitation, and returns whether that took up a use. Repeating a
    /// request takes none, because the response may have been lost.
    pub fn take_use(&mut self, ask: &Redeem, now: UnixTime) -> Result<bool, Reason> {
        let is_new = !self.used_by.contains(&ask.public_key);
        if is_new && self.is_used_up() {
            return Err(Reason::InvitationUsed);
        }
        if self.is_expired(now) {
            return Err(Reason::InvitationExpired);
        }
        self.used_by.extend(is_new.then_some(ask.public_key));
        Ok(is_new)
    }

    /// Encrypts the license for the host of a request. Send this only once [`Self::take_use`] has succeeded.
    pub fn answer(&self, inviter: &Inviter<'_>, ask: &Redeem, rng: &mut Rng) -> Result<Redeemed, Reason> {
        let own = Ephemeral::mint(rng);
        let ephemeral = own.public();
        let shared = own.shared(&ask.ephemeral).ok_or(Reason::MalformedMessage)?;
        let part = LicensePart { license: inviter.license.clone() };
        let sealed = DirectionKey::of_secret(&self.proof, &shared).seal(&part, ask.public_key.as_bytes(), rng)?;
        let signature = transcript(ask, inviter.cluster_id, &ephemeral, &sealed).sign(inviter.key);
        Ok(Redeemed { ephemeral, sealed, signature })
    }
}

/// The invitations in the order of their creation.
#[derive(Default, Serialize, Deserialize)]
pub struct InvitationBook(pub Vec<IssuedInvitation>);

impl InvitationBook {
    /// Stores a new invitation, and adds the marker which tells its recipient that this agent accepts signed requests.
    /// Returns `None` if there are too many lasting ones, because those are never dropped while they are valid.
    pub fn add(
        &mut self,
        invitation: &mut Invitation,
        terms: InvitationTerms,
        now: UnixTime,
    ) -> Option<&mut IssuedInvitation> {
        let stays = |old: &IssuedInvitation| old.terms.is_lasting() && now < old.expires_at() && !old.is_used_up();
        let staying = self.0.iter().filter(|old| stays(old)).count();
        if terms.is_lasting() && staying >= LASTING_MAX {
            return None;
        }
        while self.0.len() - staying >= INVITATIONS_MAX {
            self.0.remove(self.0.iter().position(|old| !stays(old))?);
        }
        let mark_at = invitation.secret.len() - SIGNED_REQUESTS_MARK.len();
        invitation.secret[mark_at..].copy_from_slice(SIGNED_REQUESTS_MARK);
        self.0.push(IssuedInvitation {
            id: id_of(invitation),
            proof: *proof_of(invitation),
            cluster_id: invitation.cluster_id,
            created_at: now,
            is_restricted: invitation.is_restricted,
            terms,
            used_by: vec![],
            readmits: vec![],
        });
        self.0.last_mut()
    }

    pub fn find(&mut self, ask: &Redeem) -> Result<&mut IssuedInvitation, Reason> {
        let fits = |issued: &&mut IssuedInvitation| mac_of(&issued.proof, ask).0.ct_eq(&ask.invitation.0).into();
        let issued = self.0.iter_mut().find(fits).ok_or(Reason::InvitationUnknown)?;
        let is_genuine = request_transcript(ask).verify(&ask.public_key, &ask.signature);
        if is_genuine { Ok(issued) } else { Err(Reason::InvalidSignature) }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Asking, *};
    use arctic_core::model::SigningKey;

    #[test]
    fn a_lasting_invitation_outlives_many_short_ones_and_serves_only_its_hosts_and_its_time() {
        let (mut book, mut rng) = (InvitationBook::default(), Rng::from_seed([1; 32]));
        let (key, day) = (|n| SigningKey::from_seed([n; 32]), |n: u64| UnixTime::from_secs(n * 86_400));
        let mut mint = || Invitation::mint(ClusterId::from_bytes([1; 16]), key(0).public(), vec![], &mut rng);
        let mut lasting = mint();
        book.add(
            &mut lasting,
            InvitationTerms { uses: 2, valid_for: 720 * INVITATION_LIFETIME, grant: None },
            day(100),
        );
        for _ in 0..2 * INVITATIONS_MAX {
            book.add(&mut mint(), InvitationTerms::default(), day(101));
        }
        let (used, expired) = (Err(Reason::InvitationUsed), Err(Reason::InvitationExpired));
        for (host, on, expected) in [
            (1, 130, expired),
            (1, 0, expired),
            (1, 129, Ok(true)),
            (2, 129, Ok(true)),
            (3, 129, used),
            (1, 129, Ok(false)),
        ] {
            let ask = Asking::new(&lasting, &key(host), &mut rng).ask;
            assert_eq!(book.find(&ask).unwrap().take_use(&ask, day(on)), expected, "host {host} on day {on}");
            assert!(book.find(&Redeem { invitation: id_of(&lasting), ..ask }).is_err());
        }
    }
}
