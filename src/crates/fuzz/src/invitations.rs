//! Fuzzes the text of an invitation, and the request and response that redeem it.

use crate::{Target, key, rng, steps};
use arctic_cluster::handshake::{Asking, InvitationBook, InvitationTerms, Inviter, Reason, fuzzing};
use arctic_core::{
    model::{ClusterId, Invitation, UnixTime},
    wire::{
        canonical,
        handshake::decode,
        invitation::{LicensePart, Redeem, Redeemed, transcript},
    },
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that parses its body as the text of an invitation that a user has pasted.
const TEXT: u8 = 0;
/// A fuzz step whose body is the binary content of an invitation, to which a valid checksum is added.
const CONTENT: u8 = 1;
/// A fuzz step whose body is the JSON of a request to redeem an invitation.
const REQUEST: u8 = 2;
/// A fuzz step whose body is the JSON of a request to redeem an invitation. The request gets a valid MAC and signature.
const AUTHENTIC_REQUEST: u8 = 3;
/// A fuzz step whose body is the JSON of the inviting peer's response to a request to redeem an invitation. The
/// response gets that peer's signature.
const SIGNED_ANSWER: u8 = 4;
/// A fuzz step whose body is parsed as the decrypted license that the inviting peer sends to a joining host.
const LICENSE: u8 = 5;
const OPERATIONS: u8 = 6;

const MEMBER: u8 = 1;
const NEW_HOST: u8 = 2;
const PREFIX: &str = "inv_";
const CHECKSUM_BYTES: usize = 4;

/// Runs one fuzz input, and returns the number of invitations and messages that were accepted. The input's steps are
/// independent of each other.
fn run(input: &[u8]) -> usize {
    let is_accepted = |&(operation, body): &(u8, &[u8])| match operation {
        TEXT => parse(&String::from_utf8_lossy(body)),
        CONTENT => {
            let code = URL_SAFE_NO_PAD.encode([body, &Sha256::digest(body)[..CHECKSUM_BYTES]].concat());
            parse(&format!("{PREFIX}{code}"))
        }
        REQUEST | AUTHENTIC_REQUEST => decode(body).is_ok_and(|ask| request(ask, operation == AUTHENTIC_REQUEST)),
        SIGNED_ANSWER => decode(body).is_ok_and(signed_answer),
        LICENSE => decode(body).is_ok_and(|part: LicensePart| transfer(&part.license)),
        _ => unreachable!(),
    };
    steps::split(input, OPERATIONS).filter(is_accepted).count()
}

fn parse(text: &str) -> bool {
    let Ok(first) = text.parse::<Invitation>() else { return false };
    let second: Invitation = first.reveal().parse().expect("an accepted invitation can be written and read again");
    assert_eq!((first.cluster_id, first.public_key), (second.cluster_id, second.public_key));
    assert_eq!((&first.secret, &first.endpoints), (&second.secret, &second.endpoints));
    true
}

fn request(mut ask: Redeem, authenticate: bool) -> bool {
    let (mut member, invitation) = Member::inviting();
    if authenticate {
        fuzzing::authenticate(&mut ask, &invitation, &key(NEW_HOST));
    }
    let is_accepted = member.answer(&ask, &license()).is_ok();
    // A rejected request must not spend the invitation, and an accepted one must spend it.
    assert_eq!(member.invitations.0[0].is_used_up(), is_accepted);
    is_accepted
}

fn signed_answer(mut answer: Redeemed) -> bool {
    let (_, invitation) = Member::inviting();
    let asking = asking(&invitation);
    let signed = transcript(&asking.ask, invitation.cluster_id, &answer.ephemeral, &answer.sealed);
    answer.signature = signed.sign(&key(MEMBER));
    // The only valid ciphertext that the fuzzer knows is the one in its starting input.
    asking.license_in(&answer).inspect(|received| assert_eq!(*received, license())).is_some()
}

fn transfer(license: &Value) -> bool {
    let (mut member, invitation) = Member::inviting();
    let asking = asking(&invitation);
    let Ok(answer) = member.answer(&asking.ask, license) else { return false };
    let received = asking.license_in(&answer).expect("the new host can decrypt the inviting member's response");
    // A floating-point number may lose its last digit, but no license can contain one.
    assert!(received == *license || canonical::digest(license).is_err());
    true
}

struct Member {
    cluster_id: ClusterId,
    invitations: InvitationBook,
}

impl Member {
    fn inviting() -> (Self, Invitation) {
        let mut member = Self { cluster_id: ClusterId::from_bytes([1; 16]), invitations: InvitationBook::default() };
        let endpoints = ["192.0.2.1", "[2001:db8::1]:81", "agent.example.net:8080"].map(|text| text.parse().unwrap());
        let mut invitation = Invitation::mint(member.cluster_id, key(MEMBER).public(), endpoints.into(), &mut rng(3));
        member.invitations.add(&mut invitation, InvitationTerms::default(), UnixTime::default());
        (member, invitation)
    }

    fn answer(&mut self, ask: &Redeem, license: &Value) -> Result<Redeemed, Reason> {
        let inviter = Inviter { cluster_id: self.cluster_id, key: &key(MEMBER), license };
        let issued = self.invitations.find(ask)?;
        let answer = issued.answer(&inviter, ask, &mut rng(4))?;
        issued.take_use(ask, UnixTime::default()).map(|_| answer)
    }
}

fn asking(invitation: &Invitation) -> Asking<'_> {
    Asking::new(invitation, &key(NEW_HOST), &mut rng(5))
}

fn license() -> Value {
    json!({"license_id": "lic_1", "max_nodes": 3, "features": ["kcp"]})
}

fn seeds() -> Vec<Vec<u8>> {
    let (mut member, invitation) = Member::inviting();
    let text = invitation.reveal();
    let content = URL_SAFE_NO_PAD.decode(&text[PREFIX.len()..]).unwrap();
    let ask = asking(&invitation).ask;
    let answer = member.answer(&ask, &license()).unwrap();
    let steps = [
        (TEXT, format!("> arctic up --join {}\r\n> {}.", &text[..40], &text[40..]).into_bytes()),
        (CONTENT, content[..content.len() - CHECKSUM_BYTES].to_vec()),
        (REQUEST, serde_json::to_vec(&ask).unwrap()),
        (AUTHENTIC_REQUEST, serde_json::to_vec(&ask).unwrap()),
        (SIGNED_ANSWER, serde_json::to_vec(&answer).unwrap()),
        (LICENSE, serde_json::to_vec(&LicensePart { license: license() }).unwrap()),
    ];
    steps.map(|step| steps::join([step])).into()
}
