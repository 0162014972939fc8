//! Tests of the whole life of a DHCP lease, and of misbehaving servers.

use super::*;
use crate::model::Rng;
use proptest::prelude::*;

const MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];
const SERVER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

struct World {
    client: Client,
    now: Mono,
    rng: Rng,
}

impl World {
    fn new() -> Self {
        let now = Mono::from_ms(5_000);
        Self { client: Client::new(MAC, now), now, rng: Rng::from_seed([1; 32]) }
    }

    /// Advances time to the client's next timeout, and returns the messages that the client sends.
    fn advance(&mut self) -> Vec<SentFrame> {
        self.now = self.now.max(self.client.poll_timeout());
        self.client.handle_timeout(self.now, &mut self.rng);
        self.sent()
    }

    fn sent(&mut self) -> Vec<SentFrame> {
        std::iter::from_fn(|| self.client.poll_frame()).map(|frame| SentFrame::read(&frame)).collect()
    }

    fn receive(&mut self, answer: &ServerMessage) -> Result<(), Reject> {
        let frame = frame::answered(SERVER_MAC, &message::encoded(answer));
        self.client.handle_frame(self.now, &frame, &mut self.rng)
    }

    fn answer(&self, kind: Answering) -> ServerMessage {
        ServerMessage {
            kind,
            transaction: self.client.transaction,
            mac: MAC,
            address: Ipv4Addr::new(10, 0, 0, 9),
            server: Ipv4Addr::new(10, 0, 0, 1),
            prefix: Some(24),
            lease_s: Some(3600),
            renewal_s: None,
            rebinding_s: None,
        }
    }

    fn bound() -> Self {
        let mut world = Self::new();
        world.advance();
        world.receive(&world.answer(Answering::Offer)).unwrap();
        world.sent();
        world.receive(&world.answer(Answering::Ack)).unwrap();
        world
    }

    fn address(&self) -> Option<String> {
        self.client.lease().map(|lease| lease.address.to_string())
    }
}

/// The fields that the tests check in an Ethernet frame sent by the DHCP client.
#[derive(Debug, PartialEq, Eq)]
struct SentFrame {
    kind: u8,
    to: Ipv4Addr,
    from: Ipv4Addr,
    has_server: bool,
}

impl SentFrame {
    fn read(frame: &[u8]) -> Self {
        let octets = |at: usize| Ipv4Addr::new(frame[at], frame[at + 1], frame[at + 2], frame[at + 3]);
        let message = &frame[42..];
        let options = &message[240..];
        let has_server = options.windows(6).any(|w| w[..2] == [54, 4] && w[2..] == [10, 0, 0, 1]);
        Self { kind: options[2], to: octets(30), from: octets(42 + 12), has_server }
    }
}

fn sent(kind: u8, to: &str, from: &str, has_server: bool) -> Vec<SentFrame> {
    vec![SentFrame { kind, to: to.parse().unwrap(), from: from.parse().unwrap(), has_server }]
}

const ALL: &str = "255.255.255.255";
const NONE: &str = "0.0.0.0";

#[test]
fn an_address_is_leased_renewed_rebound_and_lost() {
    let mut world = World::new();
    assert_eq!(world.advance(), sent(1, ALL, NONE, false));
    assert_eq!(world.address(), None);
    world.receive(&world.answer(Answering::Offer)).unwrap();
    assert_eq!(world.sent(), sent(3, ALL, NONE, true));
    world.receive(&world.answer(Answering::Ack)).unwrap();
    assert_eq!(world.address().as_deref(), Some("10.0.0.9/24"));
    let bound = world.now;

    // After half of the lease time, the client asks its server, which responds.
    assert_eq!(world.advance(), sent(3, "10.0.0.1", "10.0.0.9", false));
    assert_eq!(world.now.saturating_since(bound), Duration::from_secs(1800));
    world.receive(&world.answer(Answering::Ack)).unwrap();
    let renewed = world.now;

    // The server stays silent, so the client broadcasts and finally loses the address.
    let mut all = Vec::new();
    while world.client.lease().is_some() {
        all.push((world.advance(), world.now.saturating_since(renewed).as_secs()));
        assert!(all.len() < 100);
    }
    let (last, at) = all.pop().unwrap();
    assert_eq!((last, at), (sent(1, ALL, NONE, false), 3600));
    let (unicast, broadcast): (Vec<_>, Vec<_>) = all.iter().partition(|(_, at)| *at < 3150);
    assert!(unicast.iter().all(|(s, _)| *s == sent(3, "10.0.0.1", "10.0.0.9", false)), "{unicast:?}");
    assert!(broadcast.iter().all(|(s, _)| *s == sent(3, ALL, "10.0.0.9", false)) && !broadcast.is_empty());
}

#[test]
fn a_lease_is_renewed_and_rebound_at_the_times_that_the_server_set() {
    let mut world = World::new();
    world.advance();
    world.receive(&world.answer(Answering::Offer)).unwrap();
    world.sent();
    let ack = ServerMessage { renewal_s: Some(600), rebinding_s: Some(1200), ..world.answer(Answering::Ack) };
    world.receive(&ack).unwrap();
    let bound = world.now;
    assert_eq!(world.advance(), sent(3, "10.0.0.1", "10.0.0.9", false));
    assert_eq!(world.now.saturating_since(bound).as_secs(), 600);
    while world.advance() == sent(3, "10.0.0.1", "10.0.0.9", false) {}
    assert_eq!(world.now.saturating_since(bound).as_secs(), 1200, "the client broadcasts at the rebinding time");
}

#[test]
fn releasing_the_address_sends_a_release_to_the_server() {
    let mut world = World::bound();
    world.client.handle_release(world.now, &mut world.rng);
    assert_eq!(world.sent(), sent(7, "10.0.0.1", "10.0.0.9", true));
    assert_eq!(world.address(), None);
    assert!(world.client.poll_timeout() > world.now + Duration::from_secs(1_000_000));
    let mut never = World::new();
    never.client.handle_release(never.now, &mut never.rng);
    assert!(never.sent().is_empty(), "there was no lease to release");
}

#[test]
fn retransmits_back_off_and_an_unconfirmed_offer_restarts_discovery() {
    let mut world = World::new();
    let mut times = Vec::new();
    for _ in 0..8 {
        assert_eq!(world.advance(), sent(1, ALL, NONE, false));
        times.push(world.now);
    }
    let pauses: Vec<u64> = times.windows(2).map(|t| t[1].saturating_since(t[0]).as_secs()).collect();
    let fits = |(pause, wanted): (&u64, u64)| (wanted - 1..=wanted + 1).contains(pause);
    assert!(pauses.iter().zip([4, 8, 16, 32, 64, 64, 64]).all(fits), "{pauses:?}");
    world.receive(&world.answer(Answering::Offer)).unwrap();
    world.sent();
    let kinds: Vec<u8> = (0..4).map(|_| world.advance()[0].kind).collect();
    assert_eq!(kinds, [3, 3, 3, 1]);
}

#[test]
fn a_nak_drops_the_address_immediately() {
    let mut world = World::bound();
    world.advance();
    world.receive(&world.answer(Answering::Nak)).unwrap();
    assert_eq!(world.address(), None);
    assert_eq!(world.advance(), sent(1, ALL, NONE, false));
}

#[test]
fn replies_that_do_not_match_the_request_change_nothing() {
    let mut world = World::new();
    world.advance();
    let good = world.answer(Answering::Offer);
    let bad_address = |text: &str| ServerMessage { address: text.parse().unwrap(), ..good.clone() };
    for (bad, why) in [
        (ServerMessage { transaction: good.transaction ^ 1, ..good.clone() }, Reject::Transaction),
        (ServerMessage { mac: [2; 6], ..good.clone() }, Reject::Mac),
        (ServerMessage { kind: Answering::Ack, ..good.clone() }, Reject::Unexpected),
        (ServerMessage { kind: Answering::Nak, ..good.clone() }, Reject::Unexpected),
        (ServerMessage { prefix: None, ..good.clone() }, Reject::Incomplete),
        (ServerMessage { lease_s: None, ..good.clone() }, Reject::Incomplete),
        (bad_address("127.0.0.1"), Reject::Address("127.0.0.1".parse().unwrap())),
        (bad_address("224.0.0.1"), Reject::Address("224.0.0.1".parse().unwrap())),
        (bad_address("10.0.0.0"), Reject::Address("10.0.0.0".parse().unwrap())),
        (bad_address("10.0.0.255"), Reject::Address("10.0.0.255".parse().unwrap())),
        (bad_address("0.0.0.0"), Reject::Address("0.0.0.0".parse().unwrap())),
    ] {
        assert_eq!(world.receive(&bad), Err(why), "{bad:?}");
        assert!(world.sent().is_empty() && world.address().is_none());
    }
    world.receive(&good).unwrap();
    world.sent();
    let ack = world.answer(Answering::Ack);
    let other = Ipv4Addr::new(10, 0, 0, 2);
    assert_eq!(world.receive(&ServerMessage { server: other, ..ack.clone() }), Err(Reject::Server));
    assert_eq!(
        world.receive(&ServerMessage { server: other, kind: Answering::Nak, ..ack.clone() }),
        Err(Reject::Server)
    );
    let moved = Ipv4Addr::new(10, 0, 0, 10);
    assert_eq!(world.receive(&ServerMessage { address: moved, ..ack.clone() }), Err(Reject::Address(moved)));
    world.receive(&ack).unwrap();
    assert_eq!(world.receive(&ack), Err(Reject::Transaction), "no request is outstanding");
}

#[test]
fn a_frame_that_could_not_be_sent_is_retried_soon() {
    let mut world = World::bound();
    world.client.handle_unsent(world.now);
    assert!(world.client.poll_timeout() > world.now + UNSENT_PAUSE, "there was no request to retry");
    world.advance();
    let asked = world.now;
    world.client.handle_unsent(world.now);
    assert_eq!(world.advance(), sent(3, "10.0.0.1", "10.0.0.9", false));
    assert_eq!(world.now.saturating_since(asked), UNSENT_PAUSE);
    world.receive(&world.answer(Answering::Ack)).unwrap();
}

#[test]
fn a_zero_lease_time_does_not_make_the_client_send_requests_constantly() {
    let mut world = World::new();
    world.advance();
    world.receive(&world.answer(Answering::Offer)).unwrap();
    world.sent();
    let ack =
        ServerMessage { lease_s: Some(0), renewal_s: Some(0), rebinding_s: Some(0), ..world.answer(Answering::Ack) };
    world.receive(&ack).unwrap();
    let bound = world.now;
    world.advance();
    assert!(world.now.saturating_since(bound) >= RENEWAL_MIN);
}

#[test]
fn every_truncation_of_a_message_is_rejected() {
    let mut world = World::new();
    world.advance();
    let frame = frame::answered(SERVER_MAC, &message::encoded(&world.answer(Answering::Offer)));
    for length in 0..frame.len() {
        assert!(world.client.handle_frame(world.now, &frame[..length], &mut world.rng).is_err(), "{length}");
    }
    let bytes = message::encoded(&world.answer(Answering::Offer));
    // The last byte is only the end option.
    for length in 0..bytes.len() - 1 {
        let whole = ServerMessage::decode(&bytes[..length]);
        assert!(whole.as_ref() != Ok(&world.answer(Answering::Offer)), "{length}");
    }
    assert!(world.client.handle_frame(world.now, &frame, &mut world.rng).is_ok());
}

proptest! {
    #[test]
    fn arbitrary_frames_and_times_do_not_break_the_client(
        steps in proptest::collection::vec((any::<u8>(), proptest::collection::vec(any::<u8>(), 0..400), 0u64..4000), 0..60),
    ) {
        let mut world = World::new();
        let mut asked = 0u64;
        for (kind, noise, seconds) in steps {
            world.now = world.now + Duration::from_secs(seconds);
            world.client.handle_timeout(world.now, &mut world.rng);
            let answering = [Answering::Offer, Answering::Ack, Answering::Nak][usize::from(kind % 3)];
            let mut bytes = message::encoded(&world.answer(answering));
            if kind & 0x40 != 0 {
                bytes.truncate(COOKIE_END);
                bytes.extend(&noise);
            }
            let before = world.client.state;
            let frame = frame::answered(SERVER_MAC, &bytes);
            let rejected = world.client.handle_frame(world.now, &frame, &mut world.rng).is_err();
            prop_assert!(!rejected || world.client.state == before);
            let _ = world.client.handle_frame(world.now, &noise, &mut world.rng);
            asked += world.sent().len() as u64;
            if let Some(lease) = world.client.lease() {
                prop_assert!(lease.until >= world.now && lease.address.prefix_len() > 0);
            }
        }
        prop_assert!(asked <= 200);
    }
}

const COOKIE_END: usize = 240;

#[test]
fn an_address_in_use_is_declined_and_discovery_restarts_after_a_delay() {
    let mut world = World::bound();
    let (now, mut rng) = (world.now, Rng::from_seed([2; 32]));
    world.client.handle_conflict(Ipv4Addr::new(10, 0, 0, 8), now, &mut rng);
    assert_eq!(
        (world.sent(), world.address().as_deref()),
        (vec![], Some("10.0.0.9/24")),
        "the conflict was about another address"
    );
    world.client.handle_conflict(Ipv4Addr::new(10, 0, 0, 9), now, &mut rng);
    assert_eq!((world.sent(), world.address()), (sent(4, ALL, NONE, true), None));
    assert_eq!(world.advance(), sent(1, ALL, NONE, false));
    assert!(world.now.saturating_since(now) >= Duration::from_secs(10));
}

#[test]
fn after_a_suspend_the_lease_is_verified_immediately_and_kept_meanwhile() {
    let mut world = World::bound();
    world.client.handle_wake(world.now, &mut world.rng);
    assert_eq!((world.sent(), world.address().as_deref()), (sent(3, ALL, "10.0.0.9", false), Some("10.0.0.9/24")));
    world.receive(&world.answer(Answering::Nak)).unwrap();
    assert_eq!(world.address(), None);
}

#[test]
fn a_request_repeats_the_elapsed_seconds_of_the_preceding_discover() {
    let seconds = |frame: Vec<u8>| u16::from_be_bytes([frame[42 + 8], frame[42 + 9]]);
    let mut world = World::new();
    world.advance();
    world.now = world.client.poll_timeout();
    world.client.handle_timeout(world.now, &mut world.rng);
    let searched = seconds(world.client.poll_frame().unwrap());
    world.now = world.now + Duration::from_secs(2);
    world.receive(&world.answer(Answering::Offer)).unwrap();
    assert!(searched >= 3);
    assert_eq!(seconds(world.client.poll_frame().unwrap()), searched);
}

#[test]
fn options_may_overload_the_server_name_and_file_fields() {
    let answer = World::new().answer(Answering::Offer);
    let mut bytes = message::encoded(&ServerMessage { prefix: None, lease_s: None, ..answer.clone() });
    let end = bytes.len() - 1;
    bytes.splice(end.., [52, 1, 3, 255]);
    bytes[108..115].copy_from_slice(&[51, 4, 0, 0, 14, 16, 255]);
    bytes[44..51].copy_from_slice(&[1, 4, 255, 255, 255, 0, 255]);
    assert_eq!(ServerMessage::decode(&bytes), Ok(answer));
}
