//! Invitations (cluster.md §11). An invitation lets a new host fetch the cluster's license from the peer that created it.

mod book;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;

pub use book::{INVITATION_LIFETIME_MAX, INVITATION_USES_MAX, InvitationBook, InvitationTerms, IssuedInvitation};

use super::seal::{DirectionKey, Ephemeral, derive_key};
use arctic_core::model::{ClusterId, Invitation, Rng, Signature, SigningKey, X25519Public};
use arctic_core::wire::handshake::{InvitationId, decode};
use arctic_core::wire::invitation::{LicensePart, Redeem, Redeemed, request_transcript, transcript};
use serde_json::Value;
use std::time::Duration;
use zeroize::Zeroizing;

pub const INVITATION_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// The limit on remembered invitations, not counting valid multi-use or long-lived ones. Beyond it, the oldest is dropped.
pub(crate) const INVITATIONS_MAX: usize = 64;

/// The cluster id, signing key and license of the agent that created an invitation.
pub struct Inviter<'a> {
    pub cluster_id: ClusterId,
    pub key: &'a SigningKey,
    pub license: &'a Value,
}

/// The state of a new host's request to exchange an invitation for the cluster's license.
pub struct Asking<'a> {
    invitation: &'a Invitation,
    pub ask: Redeem,
    ephemeral: Ephemeral,
}

impl<'a> Asking<'a> {
    /// Builds the request to redeem `invitation`. `own` is the key of the new host.
    pub fn new(invitation: &'a Invitation, own: &SigningKey, rng: &mut Rng) -> Self {
        let ephemeral = Ephemeral::mint(rng);
        let ask = signed_request(invitation, own, ephemeral.public());
        Self { invitation, ask, ephemeral }
    }

    /// Decrypts the license in the response to a redeemed invitation. Returns `None` unless the response comes from the
    /// agent that created the invitation.
    pub fn license_in(self, answer: &Redeemed) -> Option<Value> {
        let Self { invitation, ask, ephemeral } = self;
        let signed = transcript(&ask, invitation.cluster_id, &answer.ephemeral, &answer.sealed);
        if !signed.verify(&invitation.public_key, &answer.signature) {
            return None;
        }
        let key = DirectionKey::of_secret(proof_of(invitation).as_slice(), &ephemeral.shared(&answer.ephemeral)?);
        let plain = key.open(&answer.sealed, ask.public_key.as_bytes())?;
        decode::<LicensePart>(&plain).ok().map(|part| part.license)
    }
}

/// The request has a MAC instead of the invitation's id, so an eavesdropper learns nothing with which it could redeem it.
fn signed_request(invitation: &Invitation, own: &SigningKey, ephemeral: X25519Public) -> Redeem {
    let mut ask = Redeem {
        invitation: InvitationId([0; 32]),
        public_key: own.public(),
        ephemeral,
        signature: Signature([0; 64]),
    };
    ask.invitation = mac_of(&proof_of(invitation), &ask);
    ask.signature = request_transcript(&ask).sign(own);
    ask
}

fn id_of(invitation: &Invitation) -> InvitationId {
    InvitationId(*derive_key::<32>(None, invitation.secret.as_slice(), &[b"arctic/invitation/id/v1"]))
}

/// Computes a MAC that proves that the sender of `ask` knows the invitation's secret. It is valid only for the keys in
/// this request.
fn mac_of(proof: &[u8; 32], ask: &Redeem) -> InvitationId {
    let info: [&[u8]; 3] = [b"arctic/invitation/mac/v1", ask.public_key.as_bytes(), ask.ephemeral.as_bytes()];
    InvitationId(*derive_key::<32>(None, proof, &info))
}

/// Derives a key from an invitation's secret, with which the inviting agent and the new host prove to each other that
/// they know the invitation. The key is never sent.
fn proof_of(invitation: &Invitation) -> Zeroizing<[u8; 32]> {
    derive_key(None, invitation.secret.as_slice(), &[b"arctic/invitation/proof/v1"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handshake::Reason;
    use arctic_core::model::UnixTime;
    use serde_json::json;

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    struct Member {
        cluster_id: ClusterId,
        key: SigningKey,
        license: Value,
        made: InvitationBook,
        rng: Rng,
    }

    impl Member {
        fn new(seed: u8) -> Self {
            let mut rng = Rng::from_seed([seed; 32]);
            Self {
                cluster_id: ClusterId::mint(UnixTime::from_ms(1), &mut rng),
                key: SigningKey::from_seed(rng.bytes()),
                license: json!({"license_id": "lic_1", "max_nodes": 3}),
                made: InvitationBook::default(),
                rng,
            }
        }
        fn invite(&mut self, now: UnixTime) -> Invitation {
            let at = vec!["10.0.0.1".parse().unwrap()];
            let mut invitation = Invitation::mint(self.cluster_id, self.key.public(), at, &mut self.rng);
            self.made.add(&mut invitation, InvitationTerms::default(), now);
            invitation
        }
        fn answer(&mut self, ask: &Redeem, now: UnixTime) -> Result<Redeemed, Reason> {
            let inviter = Inviter { cluster_id: self.cluster_id, key: &self.key, license: &self.license };
            let issued = self.made.find(ask)?;
            issued.take_use(ask, now)?;
            issued.answer(&inviter, ask, &mut self.rng)
        }
    }

    /// Returns a new host that holds the invitation, with a key derived from `seed`.
    fn host(seed: u8, invitation: &Invitation) -> Asking<'_> {
        Asking::new(invitation, &SigningKey::from_seed([seed; 32]), &mut Rng::from_seed([seed; 32]))
    }

    #[test]
    fn a_used_invitation_rejects_a_host_that_claims_the_first_hosts_key() {
        let mut member = Member::new(1);
        let invitation = member.invite(NOW);
        let asking = host(7, &invitation);
        let public_key = asking.ask.public_key;
        let answer = member.answer(&asking.ask, NOW).unwrap();
        assert_eq!(asking.license_in(&answer), Some(member.license.clone()));

        let mut forged = Redeem { public_key, ..host(8, &invitation).ask };
        forged.invitation = mac_of(&proof_of(&invitation), &forged);
        forged.signature = request_transcript(&forged).sign(&SigningKey::from_seed([8; 32]));
        assert_eq!(member.answer(&forged, NOW), Err(Reason::InvalidSignature));
    }

    #[test]
    fn an_intercepted_request_does_not_let_another_host_redeem_the_invitation() {
        let mut member = Member::new(1);
        let invitation = member.invite(NOW);
        let (overheard, key) = (host(7, &invitation).ask, SigningKey::from_seed([8; 32]));
        let mut copy = Redeem { public_key: key.public(), ..overheard.clone() };
        assert_eq!(member.answer(&copy, NOW), Err(Reason::InvitationUnknown));
        copy.signature = request_transcript(&copy).sign(&key);
        assert_eq!(member.answer(&copy, NOW), Err(Reason::InvitationUnknown));
        assert!(member.answer(&overheard, NOW).is_ok());
    }

    #[test]
    fn only_the_first_host_can_redeem_an_invitation_and_it_may_retry() {
        let mut member = Member::new(1);
        let invitation = member.invite(NOW);
        for _ in 0..2 {
            let asking = host(7, &invitation);
            let answer = member.answer(&asking.ask, NOW).unwrap();
            assert_eq!(asking.license_in(&answer), Some(member.license.clone()));
        }
        assert_eq!(member.answer(&host(8, &invitation).ask, NOW), Err(Reason::InvitationUsed));
    }

    #[test]
    fn an_invitation_expires_after_an_hour_and_works_only_in_its_cluster() {
        let mut member = Member::new(1);
        let invitation = member.invite(NOW);
        let ask = host(7, &invitation).ask;
        assert_eq!(member.answer(&ask, NOW.plus(INVITATION_LIFETIME)), Err(Reason::InvitationExpired));
        assert!(member.answer(&ask, NOW.plus(INVITATION_LIFETIME - Duration::from_millis(1))).is_ok());
        assert_eq!(Member::new(2).answer(&ask, NOW), Err(Reason::InvitationUnknown));
    }

    #[test]
    fn a_response_from_or_for_another_host_yields_no_license() {
        let (mut member, mut other) = (Member::new(1), Member::new(2));
        let mut invitation = member.invite(NOW);
        // An attacker who has read the invitation knows its secret, but not the inviter's private key.
        other.made.add(&mut invitation, InvitationTerms::default(), NOW);
        let asking = host(7, &invitation);
        let forged = other.answer(&asking.ask, NOW).unwrap();
        assert_eq!(asking.license_in(&forged), None);
        let asking = host(7, &invitation);
        let answer = member.answer(&asking.ask, NOW).unwrap();
        assert_eq!(host(8, &invitation).license_in(&answer), None);
        assert!(asking.license_in(&answer).is_some());
    }

    #[test]
    fn the_invitation_alone_cannot_decrypt_a_recorded_exchange() {
        let mut member = Member::new(1);
        let invitation = member.invite(NOW);
        let asking = host(7, &invitation);
        let answer = member.answer(&asking.ask, NOW).unwrap();
        let recorded = asking.ask.clone();
        let thief = Asking { ask: recorded, ..host(8, &invitation) };
        assert_eq!(thief.license_in(&answer), None);
    }

    #[test]
    fn drops_the_oldest_invitations_beyond_the_limit() {
        let mut member = Member::new(1);
        let invitations: Vec<Invitation> =
            (0..=INVITATIONS_MAX as u64).map(|ms| member.invite(NOW.plus(Duration::from_millis(ms)))).collect();
        assert_eq!(member.made.0.len(), INVITATIONS_MAX);
        let mut is_known = |i: usize| member.answer(&host(7, &invitations[i]).ask, NOW).is_ok();
        assert_eq!([0, 1, INVITATIONS_MAX].map(&mut is_known), [false, true, true]);
    }
}
