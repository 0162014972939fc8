//! Measures the CPU time and the allocations of the per-packet hot paths.

use super::{
    SOURCE_MAX_BYTES,
    fec::{LossRate, ParityDecoder, ParityEncoder},
    frame::{self, Ack, Frame},
};
use crate::{
    replay::Replay,
    streams::stream::{Spare, Stream},
};
use arctic_core::model::Mono;
use arctic_testing::{count, print_cost};
use smallvec::SmallVec;
use std::hint::black_box;

#[test]
#[ignore = "a benchmark"]
fn cost_of_kcp() {
    let now = Mono::from_ms(1);
    let payload = vec![7; SOURCE_MAX_BYTES];
    let (mut replay, mut number) = (Replay::new(), 0);
    print_cost("kcp: replay window, a packet", || {
        assert!(replay.is_fresh(number));
        replay.mark(number);
        number += 1;
    });

    let mut out = Vec::with_capacity(2 * SOURCE_MAX_BYTES);
    let ack = Frame::Ack(Ack {
        delay_us: 5,
        recovered: 9,
        ranges: SmallVec::from([(90_000, 91_000), (80_000, 89_998)]),
        feedback: Default::default(),
    });
    let stream = Frame::Stream { stream: 9, offset: 1 << 30, end: None, data: &payload[40..] };
    print_cost("kcp: frames of a full packet, written", || {
        out.clear();
        ack.encode(&mut out);
        stream.encode(&mut out);
    });
    print_cost("kcp: frames of a full packet, read", || {
        black_box(frame::decode(black_box(&out)).is_ok());
    });

    let (mut encoder, loss, mut number) = (ParityEncoder::new(), LossRate::new(), 0);
    print_cost("kcp: parity of 20 packets", || {
        while !encoder.add(now, number, &payload) {
            number += 1;
        }
        number += 1;
        black_box(encoder.close(&loss, true));
    });

    let base = 100;
    print_cost("kcp: one lost packet of 20 rebuilt", || {
        let (mut encoder, mut decoder) = (ParityEncoder::new(), ParityDecoder::new());
        for number in base..base + 20 {
            encoder.add(now, number, &payload);
            if number != base {
                decoder.arrived(number, &payload);
            }
        }
        let (.., parity) = encoder.close(&loss, true);
        let first = parity.into_iter().next().expect("parity until the loss is known");
        assert_eq!(decoder.parity(base + 20, first).len(), 1);
    });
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
