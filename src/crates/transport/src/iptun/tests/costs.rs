//! Measures the CPU time and allocations that a packet costs in the IP tunnel, from one peer's TUN device to the
//! other's.

use super::*;
use crate::iptun::offload::{FRAME_HEADER_BYTES, GroBatch, GsoSegments};
use arctic_testing::{count, print_cost};

const BATCH_PACKETS: usize = 32;

/// The state machines of both ends, called in the same order as the data plane's driver calls them.
struct Passage {
    gates: Three,
    peer: PeerId,
    /// A GSO frame as read from the source peer's TUN device.
    frame: Vec<u8>,
    space: Vec<u8>,
    gro_batch: GroBatch,
    delivered_bytes: usize,
}

impl Passage {
    fn new() -> Self {
        let (mut gro_batch, mut frame) = (GroBatch::default(), vec![]);
        let mut packet = udp("10.1.0.2", "10.9.0.2", 5000, 443, &[7; 1200]);
        // Set Don't Fragment, as QUIC does.
        (packet[6], packet[10], packet[11]) = (0x40, 0, 0);
        let sum = arctic_core::wire::ip::checksum(&packet[..20]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
        (0..BATCH_PACKETS).for_each(|_| gro_batch.push(&packet, true));
        gro_batch.drain(|joined| frame = joined.to_vec());
        assert!(frame.len() > FRAME_HEADER_BYTES + BATCH_PACKETS * 1200);
        let (gates, space) = (Three::new(&[(None, Some("10.9.0.0/16"))]), vec![0; 2000]);
        Self { gates, peer: id(1), frame, space, gro_batch, delivered_bytes: 0 }
    }

    fn carry_batch(&mut self) {
        let now = &mut self.gates.now;
        *now = *now + Duration::from_micros(1);
        let mut segments = GsoSegments::of(&mut self.frame).unwrap();
        while let Some(len) = segments.next_into(&mut self.space) {
            self.gates.one.take_from_device(&mut self.space[..len], *now).unwrap();
            let packet = &mut self.space[..len];
            let passed = self.gates.exit.take_from_peer(self.peer, packet, *now).unwrap();
            self.gro_batch.push(&packet[..passed.len], true);
        }
        self.gro_batch.drain(|frame| self.delivered_bytes += frame.len());
    }
}

#[test]
fn forwarding_packets_does_not_allocate() {
    let mut passage = Passage::new();
    passage.carry_batch();
    assert_eq!(count(|| (0..20).for_each(|_| passage.carry_batch())), 0);
    assert_eq!(passage.delivered_bytes, 21 * passage.frame.len());
}

// Computing parity and recovering packets do allocate.
#[test]
fn storing_packets_for_parity_does_not_allocate() {
    use crate::iptun::parity::{Solver, Window};
    let (mut window, mut solver) = (Window::default(), Solver::default());
    let mut keep = |number| {
        window.push(Mono::default(), number, &[7; 1200]);
        solver.forget(number);
        solver.arrived(number, &[7; 1200]);
    };
    (0..100).for_each(&mut keep);
    assert_eq!(count(|| (100..300).for_each(&mut keep)), 0);
}

#[test]
#[ignore = "a benchmark"]
fn cost_of_the_tunnel() {
    let mut passage = Passage::new();
    print_cost("tunnel: 32 packets, both ends", || passage.carry_batch());
}
