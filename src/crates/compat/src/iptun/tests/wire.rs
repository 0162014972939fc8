//! Tests of two WireGuard sessions and the encrypted datagrams between them.

use super::*;

/// The sessions of two peers and the simulated link between them.
pub(super) struct Wire {
    pub ends: [Sessions; 2],
    pub ways: [Way; 2],
    pub now: Mono,
    /// The receiver, source and content of every datagram delivered so far.
    pub seen: Vec<(usize, Way, Vec<u8>)>,
}

impl Wire {
    pub fn new() -> Self {
        let now = Mono::from_ms(1);
        let way = |n: u8| Way::to(SocketAddr::new(ip(&format!("192.0.2.{n}")), 51840));
        let ends = [(1, 2), (2, 1)].map(|(own, other)| sessions(own, other, now, wall(now)));
        Self { ends, ways: [way(1), way(2)], now, seen: vec![] }
    }

    pub fn peer_of(end: usize) -> PeerId {
        id([2, 1][end])
    }

    /// Delivers datagrams until none is in flight. Returns the decrypted packets, each with its receiver.
    pub fn settle(&mut self, from: usize, out: Vec<Outgoing>) -> Vec<(usize, Vec<u8>)> {
        let mut packets = vec![];
        let mut going: Vec<_> = out.into_iter().map(|o| (1 - from, o)).collect();
        while let Some((to, sent)) = going.pop() {
            assert_eq!(sent.way.remote, self.ways[to].remote);
            let from = self.ways[1 - to];
            let Arrival { packet, answers, .. } = self.arrive(to, from, &sent.datagram);
            self.seen.push((to, from, sent.datagram));
            packets.extend(packet.map(|packet| (to, packet)));
            going.extend(answers.into_iter().map(|o| (1 - to, o)));
        }
        packets
    }

    pub fn arrive(&mut self, to: usize, from: Way, datagram: &[u8]) -> Arrival {
        arrive(&mut self.ends[to], from, datagram, self.now)
    }

    /// Returns the datagrams that sending `packet` produces, without delivering them.
    pub fn seal(&mut self, from: usize, packet: &[u8]) -> Vec<Outgoing> {
        sent(|out| assert!(self.ends[from].send(Self::peer_of(from), packet, self.now, out)))
    }

    pub fn send(&mut self, from: usize, packet: &[u8]) -> Vec<(usize, Vec<u8>)> {
        let out = self.seal(from, packet);
        self.settle(from, out)
    }

    pub fn initiate(&mut self, from: usize) -> Outgoing {
        sent(|out| self.ends[from].rekey(Self::peer_of(from), self.now, out)).remove(0)
    }

    pub fn rekey(&mut self, from: usize) {
        let initiation = self.initiate(from);
        self.settle(from, vec![initiation]);
    }

    pub fn greet(&mut self, from: usize) -> Vec<Outgoing> {
        sent(|out| self.ends[from].greet([Self::peer_of(from)].into_iter(), self.now, out))
    }

    pub fn tick(&mut self, end: usize) -> Vec<Outgoing> {
        sent(|out| self.ends[end].tick(self.now, wall(self.now), out))
    }
}

pub(super) fn numbered(n: u32) -> Vec<u8> {
    udp("10.1.0.2", "10.9.0.2", 5000, 53, &n.to_be_bytes())
}

/// Strips the padding from a packet, using the length in its IP header.
fn cut(packet: &[u8]) -> &[u8] {
    &packet[..Header::parse(packet).unwrap().len]
}

#[test]
fn the_first_packet_waits_for_the_handshake_and_all_packets_are_encrypted() {
    let mut wire = Wire::new();
    for (from, n) in [(0, 1), (1, 2), (0, 3)] {
        let got = wire.send(from, &numbered(n));
        assert_eq!(got.len(), 1);
        assert_eq!((got[0].0, cut(&got[0].1)), (1 - from, numbered(n).as_slice()));
        let text = &numbered(n)[20..];
        assert!(wire.seen.iter().all(|(_, _, d)| !d.windows(text.len()).any(|w| w == text)));
    }
}

// accepts: 001-13
#[test]
fn replayed_datagrams_are_dropped_in_any_order_across_rekey_and_restart() {
    const EACH_ROUND: u32 = 33_334;
    let mut wire = Wire::new();
    let mut delivered = 0;
    for round in 0..3 {
        for n in 0..EACH_ROUND {
            delivered += wire.send((n % 2) as usize, &numbered(round * EACH_ROUND + n)).len() as u32;
        }
        wire.rekey((round % 2) as usize);
    }
    assert_eq!(delivered, 3 * EACH_ROUND);
    let seen = wire.seen.clone();
    let mut rng = Rng::from_seed([8; 32]);
    for order in 0..5 {
        let mut again: Vec<_> = seen.clone();
        match order {
            0 => {}
            1 => again.reverse(),
            _ => (1..again.len()).for_each(|i| again.swap(i, rng.below(i as u64 + 1) as usize)),
        }
        if order == 4 {
            // A restart loses all state except the static keys.
            wire.now = Mono::from_ms(10);
            wire.ends = [(1, 2), (2, 1)].map(|(own, other)| sessions(own, other, wire.now, wall(wire.now)));
        }
        for (to, from, datagram) in &again {
            assert_eq!(wire.arrive(*to, *from, datagram).packet, None, "order {order}");
        }
    }
    let out = wire.greet(0);
    wire.settle(0, out);
    assert_eq!((wire.send(0, &numbered(1)).len(), wire.send(1, &numbered(2)).len()), (1, 1));
}

#[test]
fn an_unresponsive_peer_is_reported_with_its_address_until_it_responds() {
    let mut wire = Wire::new();
    let out = wire.greet(0);
    for _ in 0..SILENT_TICKS {
        assert_eq!(wire.ends[0].silent().count(), 0);
        wire.tick(0);
    }
    assert_eq!(wire.ends[0].silent().collect::<Vec<_>>(), [(id(2), "192.0.2.2:51840".parse().unwrap())]);
    wire.settle(0, out);
    assert_eq!((wire.ends[0].silent().count(), wire.send(0, &numbered(1)).len()), (0, 1));
}

#[test]
fn unknown_senders_and_modified_datagrams_get_no_response() {
    let mut wire = Wire::new();
    wire.send(0, &numbered(1));
    let foreign = sent(|out| sessions(9, 2, wire.now, wall(wire.now)).send(id(2), &numbered(1), wire.now, out));
    let from = Way::to("198.51.100.9:9".parse().unwrap());
    let recorded = wire.seen.iter().filter(|(to, ..)| *to == 1).map(|(.., d)| d.clone());
    let changed = recorded.map(|mut d| {
        *d.last_mut().unwrap() ^= 1;
        d
    });
    let noise = [vec![], vec![0; 4], vec![4; 32], vec![1; 148]];
    for datagram in foreign.into_iter().map(|o| o.datagram).chain(noise).chain(changed.collect::<Vec<_>>()) {
        let arrival = wire.arrive(1, from, &datagram);
        assert!(arrival.is_refused && arrival.answers.is_empty(), "{arrival:?}");
    }
}

#[test]
fn a_modified_message_is_rejected_and_does_not_affect_the_original() {
    let mut wire = Wire::new();
    let mut true_one = wire.seal(0, &numbered(1)).remove(0).datagram;
    // The messages are an initiation, a response and data. The mac2 field of the first two is not checked.
    for (to, unread) in [(1, 16), (0, 16), (1, 0)] {
        for at in 0..true_one.len() - unread {
            let mut changed = true_one.clone();
            changed[at] ^= 1;
            assert!(wire.arrive(to, wire.ways[1 - to], &changed).is_refused, "byte {at} of {}", true_one[0]);
        }
        let mut arrival = wire.arrive(to, wire.ways[1 - to], &true_one);
        assert_eq!((arrival.is_refused, arrival.packet.is_some()), (false, unread == 0));
        true_one = arrival.answers.pop().map(|o| o.datagram).unwrap_or_default();
    }
}

#[test]
fn a_responder_does_not_use_new_keys_before_the_initiator_does() {
    let mut wire = Wire::new();
    let initiation = wire.initiate(0);
    wire.arrive(1, wire.ways[0], &initiation.datagram);
    let kinds: Vec<_> = wire.seal(1, &numbered(1)).iter().map(|o| o.datagram[0]).collect();
    assert_eq!(kinds, [1], "the responder must send its own initiation");
}

#[test]
fn simultaneous_handshakes_lose_no_packets() {
    let mut wire = Wire::new();
    let initiations = [0, 1].map(|from| wire.seal(from, &numbered(from as u32)).remove(0));
    let responses = [0, 1].map(|to| wire.arrive(to, wire.ways[1 - to], &initiations[1 - to].datagram).answers);
    let waited: usize = (0..).zip(responses).map(|(from, out)| wire.settle(from, out).len()).sum();
    assert_eq!((waited, wire.send(0, &numbered(2)).len(), wire.send(1, &numbered(3)).len()), (2, 1, 1));
}

/// Sends initiations from an address until one is not answered by a cookie. Returns whether that one got a response.
fn is_answered(wire: &mut Wire, from: Way) -> bool {
    for _ in 0..2 {
        let initiation = wire.initiate(0);
        match wire.arrive(1, from, &initiation.datagram).answers.pop().map(|answer| answer.datagram) {
            Some(cookie) if cookie[0] == 3 => assert!(!wire.arrive(0, wire.ways[1], &cookie).is_refused),
            answer => return answer.is_some(),
        }
    }
    panic!("a valid cookie was not accepted");
}

fn stranger(n: u32) -> Way {
    Way::to(SocketAddr::new(IpAddr::from((0xc633_0000 + n).to_be_bytes()), 1))
}

/// Replays one initiation from 1,000 addresses, and returns how many of them were asked for a cookie.
fn flood(wire: &mut Wire) -> usize {
    let recorded = wire.initiate(0).datagram;
    let answers = (0..1000).flat_map(|n| wire.arrive(1, stranger(n), &recorded).answers);
    answers.filter(|answer| answer.datagram[0] == 3).count()
}

#[test]
fn every_sender_needs_a_cookie_while_over_100_handshakes_per_second_arrive() {
    let mut wire = Wire::new();
    assert_eq!(flood(&mut wire), 900);
    let answer = |wire: &mut Wire, from| {
        let initiation = wire.initiate(0);
        wire.arrive(1, from, &initiation.datagram).answers.remove(0).datagram
    };
    let (here, elsewhere) = (wire.ways[0], Way::to("192.0.2.1:1".parse().unwrap()));
    let cookie = answer(&mut wire, here);
    assert_eq!((cookie[0], cookie.len()), (3, 64));
    assert!(!wire.arrive(0, wire.ways[1], &cookie).is_refused);
    assert!(wire.arrive(0, wire.ways[1], &cookie).is_refused, "a cookie reply is accepted only once");
    assert_eq!([here, elsewhere].map(|from| answer(&mut wire, from)[0]), [2, 3]);
    let later = [1, 2].map(|_| {
        wire.now = wire.now + Duration::from_secs(1);
        answer(&mut wire, elsewhere)[0]
    });
    assert_eq!(later, [3, 2], "the load counts for one more second");
}

#[test]
fn under_load_each_address_has_a_limit_and_strangers_cannot_use_the_share_of_peers() {
    let mut wire = Wire::new();
    flood(&mut wire);
    let in_one_prefix = |n: u32| Way::to(format!("[2001:db8::{n}]:1").parse().unwrap());
    assert_eq!((0..30).filter(|_| is_answered(&mut wire, stranger(0))).count(), 20);
    assert_eq!((0..30).filter(|n| is_answered(&mut wire, in_one_prefix(*n))).count(), 20);
    assert_eq!((1..200).filter(|n| is_answered(&mut wire, stranger(*n))).count(), 160);
    let of_peer = wire.ways[0];
    assert_eq!((0..30).filter(|_| is_answered(&mut wire, of_peer)).count(), 20);
}

#[test]
fn a_peer_roams_to_a_new_address_only_with_an_authentic_packet() {
    let mut wire = Wire::new();
    wire.send(0, &numbered(1));
    let moved = Way { remote: "203.0.113.5:1234".parse().unwrap(), local: Some(ip("192.0.2.2")) };
    let next = |wire: &mut Wire| wire.seal(1, &numbered(9))[0].way;
    let authentic = wire.seal(0, &numbered(2)).remove(0).datagram;
    let mut changed = authentic.clone();
    changed[20] ^= 1;
    assert!(wire.arrive(1, moved, &changed).is_refused);
    assert_eq!(next(&mut wire), wire.ways[0]);
    assert!(wire.arrive(1, moved, &authentic).packet.is_some());
    assert_eq!(next(&mut wire), moved);
    // Neither a replayed packet nor a replayed initiation moves the session back.
    let recorded = wire.seen.clone();
    for (_, _, datagram) in recorded.iter().filter(|(to, ..)| *to == 1) {
        wire.arrive(1, wire.ways[0], datagram);
    }
    assert_eq!(next(&mut wire), moved);
}

#[test]
fn a_removed_local_address_is_no_longer_used_as_the_source() {
    let mut wire = Wire::new();
    let contacted = Way { local: Some(ip("192.0.2.2")), ..wire.ways[0] };
    wire.send(0, &numbered(1));
    let out = wire.seal(0, &numbered(2));
    wire.arrive(1, contacted, &out[0].datagram);
    let next = |wire: &mut Wire| wire.seal(1, &numbered(9))[0].way;
    assert_eq!(next(&mut wire), contacted);
    assert_eq!(wire.ends[1].leave(Way::to(contacted.remote)), wire.ways[0], "no session uses this path");
    assert_eq!(next(&mut wire), contacted);
    assert_eq!(wire.ends[1].leave(contacted), wire.ways[0]);
    assert_eq!(next(&mut wire), wire.ways[0]);
}

#[test]
fn rejects_datagrams_from_a_peer_that_is_no_longer_trusted() {
    let mut wire = Wire::new();
    wire.send(0, &numbered(1));
    let out = wire.seal(0, &numbered(2));
    wire.ends[1].follow(&BTreeMap::new());
    assert!(wire.arrive(1, wire.ways[0], &out[0].datagram).is_refused);
    assert!(!wire.ends[1].send(id(1), &numbered(3), wire.now, &mut Outbox::default()));
}

#[test]
fn an_unanswered_initiation_is_retried_at_the_next_address() {
    let mut wire = Wire::new();
    wire.ends[0].set_addresses(id(2), vec![ip("192.0.2.2"), ip("192.0.2.3")], wire.now, &mut Outbox::default());
    let tried = [(); 3].map(|()| wire.initiate(0).way.remote.ip());
    assert_eq!(tried, ["192.0.2.2", "192.0.2.3", "192.0.2.2"].map(ip));
}

#[test]
fn the_same_seed_gives_the_same_datagrams() {
    let story = || {
        let mut wire = Wire::new();
        wire.send(0, &numbered(1));
        wire.rekey(1);
        wire.send(1, &numbered(2));
        wire.seen
    };
    assert_eq!(story(), story());
}
