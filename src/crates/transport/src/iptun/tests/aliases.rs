//! Tests of the lifetime of aliases, and of the flows that a gate inherits from an earlier process.

use super::*;
use crate::iptun::{
    aliases::{Aliases, BORROWING_LIMIT, MAX_ALIASES, Owner, number_of},
    flows::FLOW_IDLE,
    gate::tables::{Inherited, Tables},
};
use arctic_core::model::Policy;

fn request(client: &str) -> Vec<u8> {
    udp(client, "10.9.0.2", 5060, 5060, b"x")
}

fn number(delivered: &[u8]) -> u16 {
    number_of(ends(delivered).0).unwrap()
}

/// Makes the gate try this number first for the next new client.
fn offer(three: &mut Three, number: u16) {
    Tables(&mut three.exit).inherit(&[], vec![], number - 1, three.now);
}

/// Assigns aliases to a peer until one is refused, and returns how many it got.
fn fill(aliases: &mut Aliases, peer: PeerId, peers: usize) -> usize {
    let owners = (0u32..).map(|n| Owner { peer, client: n.to_be_bytes().into() });
    owners.take_while(|owner| aliases.of(*owner, peers, Mono::default()).is_some()).count()
}

#[test]
fn each_peer_gets_its_share_whatever_the_others_have_taken() {
    let mut aliases = Aliases::default();
    let taken: Vec<_> = (0..20).map(|n| fill(&mut aliases, id(n), 20)).collect();
    assert_eq!((taken[0], taken[19]), (BORROWING_LIMIT, usize::from(MAX_ALIASES) / 2 / 20));
    aliases.expire(&[].into(), FLOW_IDLE, Mono::default() + FLOW_IDLE);
    assert_eq!(fill(&mut aliases, id(19), 20), BORROWING_LIMIT);
}

#[test]
fn a_full_table_refuses_only_new_clients_and_is_reported_for_a_while() {
    let mut three = Three::new(&[V4]);
    let first = three.there(&request("10.1.0.2")).unwrap();
    Tables(&mut three.exit).handle_conntrack(&(0..=MAX_ALIASES + 1).collect(), three.now);
    assert!(refused(TunnelRefusal::Busy)(&three.there(&request("10.1.0.3")).unwrap_err()));
    assert_eq!(three.there(&request("10.1.0.2")), Ok(first));
    assert_eq!(Tables(&mut three.exit).refused_peers(three.now), [id(1)]);
    three.now = three.now + FLOW_IDLE;
    Tables(&mut three.exit).handle_conntrack(&[].into(), three.now);
    three.there(&request("10.1.0.3")).unwrap();
    assert_eq!(Tables(&mut three.exit).refused_peers(three.now), []);
}

#[test]
fn the_alias_of_a_removed_peer_is_reused_only_after_its_last_conntrack_entry() {
    let (mut three, mut delivered) = (Three::new(&[V4]), request("10.1.0.2"));
    three.exit.take_from_peer(id(2), &mut delivered, three.now).unwrap();
    three.exit.follow(Arc::new(snapshot(3, &[1, 3], &[1], 3, &[V4])));
    let old = number(&delivered);
    for (client, tracked) in [("10.1.0.2", Some(old)), ("10.1.0.3", None)] {
        three.now = three.now + 100 * FLOW_IDLE;
        Tables(&mut three.exit).handle_conntrack(&tracked.into_iter().collect(), three.now);
        offer(&mut three, old);
        assert_eq!(number(&three.there(&request(client)).unwrap()) == old, tracked.is_none());
    }
}

#[test]
fn an_alias_that_was_used_during_the_listing_does_not_expire() {
    let mut three = Three::new(&[V4]);
    three.now = three.now + FLOW_IDLE;
    let delivered = three.there(&request("10.1.0.2")).unwrap();
    Tables(&mut three.exit).handle_conntrack(&[].into(), Mono::default());
    three.back(&answer(&delivered, b"y")).unwrap();
}

#[test]
fn the_next_owner_of_an_alias_does_not_get_the_flows_of_the_previous_one() {
    let mut three = Three::new(&[V4, (None, Some("10.8.0.0/16"))]);
    let old = number(&three.there(&request("10.1.0.2")).unwrap());
    three.now = three.now + FLOW_IDLE / 2;
    Tables(&mut three.exit).handle_conntrack(&[].into(), three.now);
    offer(&mut three, old);
    assert_eq!(number(&three.there(&udp("10.2.0.2", "10.8.0.2", 1, 2, b"x")).unwrap()), old);
    let stop = three.exit.take_from_peer(id(1), &mut request("10.2.0.2"), three.now).unwrap_err();
    assert!(refused(TunnelRefusal::OutsideRoutes)(&stop));
}

#[test]
fn without_conntrack_an_alias_expires_when_both_ends_are_silent() {
    let mut three = Three::new(&[V4]);
    let [streamed, silent] = ["10.1.0.2", "10.1.0.3"].map(|client| three.there(&request(client)).unwrap());
    for _ in 0..4 {
        three.now = three.now + FLOW_IDLE / 2;
        three.there(&request("10.1.0.4")).unwrap();
        three.back(&answer(&streamed, b"y")).unwrap();
    }
    assert_eq!(Tables(&mut three.exit).owner(ends(&silent).0), None);
}

#[test]
fn an_inherited_stream_continues_at_both_ends_unless_the_policy_denies_it() {
    for (client, server) in [("10.1.0.2", "10.9.0.2"), ("fd01::2", "fd09::2")] {
        let (mut old, mut new, now) = (Three::new(&[V4, V6]), Three::new(&[]), Mono::default());
        let delivered = old.there(&udp(client, server, 5000, 53, b"x")).unwrap();
        let key = FlowKey { client: ends(&delivered).0, server: ip(server), protocol: UDP, numbers: Some((5000, 53)) };
        let owners: Vec<_> = Tables(&mut old.exit).owners().collect();
        Tables(&mut new.exit).inherit(&owners, vec![Inherited::Remote(key, None)], 77, now);
        Tables(&mut new.one).inherit(&[], Tables(&mut old.one).recent_flows(now), 77, now);
        for (new, old) in [(&mut new.one, &old.one), (&mut new.exit, &old.exit)] {
            for forwarding in [Arc::default(), old.snapshot().clone()] {
                new.follow(forwarding);
                Tables(new).resume(now);
            }
        }
        assert_eq!(new.back(&answer(&delivered, b"y")), Ok(udp(server, client, 53, 5000, b"y")));

        let mut closed = snapshot(3, &[1, 3], &[1], 3, &[V4, V6]);
        closed.policy = Some(Policy::default().into());
        new.exit = gate(3, closed);
        Tables(&mut new.exit).inherit(&owners, vec![Inherited::Remote(key, None)], 77, now);
        Tables(&mut new.exit).resume(now);
        assert!(refused(TunnelRefusal::Policy)(&new.back(&answer(&delivered, b"y")).unwrap_err()));
    }
}
