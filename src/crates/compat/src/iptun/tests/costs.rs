//! Checks that sealing and opening packets causes no heap allocations.

use super::{wire::Wire, *};
use arctic_testing::count;

#[test]
fn forwarding_packets_does_not_allocate() {
    let mut wire = Wire::new();
    wire.rekey(0);
    let Wire { ends: [source, exit], ways, now, .. } = &mut wire;
    let (packet, to) = (udp("10.1.0.2", "10.9.0.2", 5000, 443, &[7; 1200]), Wire::peer_of(0));
    let (mut out, mut answers, mut space) = (Outbox::default(), Outbox::default(), [0; 2000]);
    let mut carry_train = || {
        *now = *now + Duration::from_micros(1);
        (0..32).for_each(|_| assert!(source.send(to, &packet, *now, &mut out)));
        assert_eq!(out.datagrams().count(), 32);
        for (_, datagram) in out.datagrams() {
            let arrived = &mut space[..datagram.len()];
            arrived.copy_from_slice(datagram);
            assert!(matches!(exit.receive(ways[0], arrived, *now, &mut answers), Received::Packet(..)));
        }
        out.clear();
    };
    carry_train();
    assert_eq!(count(|| (0..20).for_each(|_| carry_train())), 0);
}
