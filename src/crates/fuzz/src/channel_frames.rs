//! Fuzzes the parser of the frames on a channel between two peers.

use crate::{Target, peer_id};
use arctic_core::wire::channel::{Frame, Hello, Probe, Ticket};

pub const TARGET: Target = Target { run, seeds };

/// Parses the frame at the start of `input`, and returns it with the rest of the input.
fn next(input: &[u8]) -> Option<(Option<Frame>, &[u8])> {
    let (head, rest) = input.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(Frame::payload_bytes(*head).ok()?)?;
    Some((Frame::decode(*head, payload.to_vec()).ok()?, rest))
}

fn run(mut input: &[u8]) -> usize {
    let mut accepted = 0;
    while let Some((frame, rest)) = next(input) {
        input = rest;
        let Some(frame) = frame else { continue };
        let mut encoded = Vec::new();
        frame.encode(&mut encoded);
        assert_eq!(next(&encoded), Some((Some(frame), &[][..])), "a frame survives a round trip");
        accepted += 1;
    }
    accepted
}

fn seeds() -> Vec<Vec<u8>> {
    let frames = [
        Frame::Hello(Hello { peer_id: peer_id(1), relay: Some(peer_id(2)) }),
        Frame::Requests(b"PRI * HTTP/2.0".to_vec()),
        Frame::Responses(Vec::new()),
        Frame::Probe(Probe { sent_at: 1, can_dial: Some(false) }),
        Frame::Echo(1),
        Frame::CallBack(Ticket([7; 16])),
        Frame::Address("[fd00::1]:8080".parse().expect("a valid endpoint")),
        Frame::Closing,
    ];
    let mut all = Vec::new();
    frames.iter().for_each(|frame| frame.encode(&mut all));
    vec![all]
}
