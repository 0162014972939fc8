//! Checks that the packets of a running transfer cause no heap allocations.

use super::*;
use crate::kcp::{
    fec::{LossRate, ParityDecoder, ParityEncoder},
    stream::{Spare, Stream},
};
use arctic_testing::count;

const PIECE_BYTES: usize = 32 << 10;

struct Transfer {
    world: World,
    handles: [Handle; 2],
    stream: StreamId,
    data: Vec<u8>,
    datagram: Vec<u8>,
    got: Vec<u8>,
    carried: usize,
}

impl Transfer {
    fn new() -> Self {
        let (mut world, handle) = World::connected(Link::new(0), 4);
        let stream = world.ends[0].multiplexer(handle).unwrap().open(world.now).unwrap();
        let handles = [handle, world.established[1][0]];
        let (datagram, got) = (Vec::with_capacity(2 * MTU_BYTES), Vec::with_capacity(1 << 20));
        Self { world, handles, stream, data: pattern(PIECE_BYTES, 1), datagram, got, carried: 0 }
    }

    /// Simulates one millisecond, in which both ends write, exchange datagrams and read.
    fn step(&mut self) {
        let World { ends, now, .. } = &mut self.world;
        for from in [1, 0] {
            *now = *now + Duration::from_micros(500);
            ends[from].multiplexer(self.handles[from]).unwrap().write(self.stream, &self.data);
            ends[from].handle_timeout(*now);
            self.datagram.clear();
            while ends[from].poll_transmit(*now, &mut self.datagram).is_some() {
                let arrived = ends[1 - from].handle_datagram(*now, arrival_at(1 - from), &self.datagram);
                arrived.unwrap();
                self.datagram.clear();
            }
        }
        for (end, handle) in ends.iter_mut().zip(self.handles) {
            while end.poll_event().is_some() {}
            self.got.clear();
            end.multiplexer(handle).unwrap().read(*now, self.stream, usize::MAX, &mut self.got);
            self.carried += self.got.len();
        }
    }
}

#[test]
fn a_running_transfer_does_not_allocate() {
    let mut transfer = Transfer::new();
    (0..1000).for_each(|_| transfer.step());
    let before = transfer.carried;
    let allocations = count(|| (0..500).for_each(|_| transfer.step()));
    assert!(transfer.carried - before > 500 * PIECE_BYTES, "data must flow in both directions");
    assert_eq!(allocations, 0);
}

// Computing parity, recovering packets and ACKs with many gaps do allocate.
#[test]
fn storing_packets_for_parity_or_reassembly_does_not_allocate() {
    let (now, payload, mut got) = (Mono::default(), [7; 1000], vec![]);
    let (mut encoder, mut decoder) = (ParityEncoder::new(), ParityDecoder::new());
    let share = crate::budget::Budget::for_memory(1 << 30).share(crate::budget::Pool::Streams);
    let (mut receiving, mut spare) = (Stream::new(now, share).receiving, Spare::default());
    let mut group = |first: u64| {
        let allocations = count(|| {
            (first..first + 20).for_each(|number| _ = encoder.add(now, number, &payload));
            for number in (first + 1..first + 20).chain([first]) {
                decoder.arrived(number, &payload);
                receiving.take(number * 1000, &payload, None, &mut spare);
            }
            got.clear();
            assert_eq!(receiving.read(usize::MAX, &mut got, &mut spare), 20_000);
        });
        encoder.close(&LossRate::new(), true);
        allocations
    };
    let allocations: Vec<_> = (0..1000).step_by(20).map(&mut group).collect();
    assert_eq!(allocations[30..], [0; 20]);
}
