//! Checks that the packets of a running transfer cause no heap allocations.

use super::*;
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
