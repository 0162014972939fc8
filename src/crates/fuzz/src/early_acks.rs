//! Fuzzes early ACKs with the frames of a local program, and with the packets, streams and notices of a peer.

use crate::{Target, steps};
use arctic_core::{model::Mono, wire::inline::Notice};
use arctic_transport::{
    inline::{
        early_acks::{Conditions, Connection, OPENING_BYTES, Outputs},
        segment::{ACK, Head, SYN, Segment, Seq},
    },
    iptun::{
        offload::{GsoSegments, Offload},
        packet::Header,
    },
};
use std::{net::SocketAddr, time::Duration};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step whose body is a frame from the wire, with its `virtio_net_hdr`.
const LEAVING: u8 = 0;
/// The same for a packet of the peer.
const ARRIVING: u8 = 1;
/// A fuzz step whose body begins the stream of the peer's burst.
const OPENING: u8 = 2;
const RECORDS: u8 = 3;
const PROGRESS: u8 = 4;
/// A fuzz step whose first byte has the conditions, and whose second one says how much time passes.
const WAIT: u8 = 5;
const NOTICE: u8 = 6;
const STREAM_ENDS: u8 = 7;
const OPERATIONS: u8 = 8;

fn ends() -> [SocketAddr; 2] {
    [([192, 0, 2, 1], 1).into(), ([192, 0, 2, 2], 2).into()]
}

fn frame(head: Head, data: &[u8]) -> Vec<u8> {
    let [source, dest] = ends();
    [&head.write(source, dest, data.len()), data].concat()
}

fn parse(frame: &[u8]) -> Option<Segment<'_>> {
    let (offload, packet) = Offload::of(frame)?;
    Segment::parse(packet, &Header::parse(packet).ok()?, offload)
}

/// Counts the segments that a connection produces, and checks that each makes a valid frame.
struct Checked(usize);

impl Outputs for Checked {
    fn deliver(&mut self, segment: &Segment<'_>) {
        let mut frame = frame(segment.head, segment.data);
        assert_eq!(parse(&frame).map(|read| (read.head.seq, read.data)), Some((segment.head.seq, segment.data)));
        assert!(GsoSegments::of(&mut frame).is_ok());
        self.0 += 1;
    }

    fn send(&mut self, segment: &Segment<'_>) {
        self.deliver(segment);
    }

    fn tell(&mut self, _: Notice) {}
}

/// Runs one fuzz input, and returns the number of segments that the connection has produced.
fn run(input: &[u8]) -> usize {
    let (mut connection, mut now, out) = (Connection::default(), Mono::default(), &mut Checked(0));
    let mut conditions = Conditions { may_hold: true, is_heard: true, must_end: false, round_trip: Duration::ZERO };
    for (operation, mut body) in steps::split(input, OPERATIONS) {
        match operation {
            LEAVING => {
                parse(body).map(|segment| connection.handle_leaving(now, &segment, conditions.may_hold, out));
                cut(body);
            }
            ARRIVING => _ = parse(body).map(|segment| connection.handle_arriving(now, &segment, None, out)),
            OPENING => _ = connection.start_feeding(now, body),
            RECORDS if connection.handle_stream(now, body.to_vec().into()).is_ok() => {}
            RECORDS | STREAM_ENDS => connection.stop_feeding(now, out),
            PROGRESS => connection.handle_progress(now, body),
            WAIT => {
                let [bits, time] = steps::take(&mut body);
                [conditions.may_hold, conditions.is_heard] = [1, 2].map(|bit| bits & bit == 0);
                conditions.must_end = bits & 4 != 0;
                now = now + Duration::from_millis(u64::from(time).pow(3));
            }
            NOTICE => {
                connection.handle_notice(now, if body.is_empty() { Notice::Lost } else { Notice::Understood }, out)
            }
            _ => unreachable!(),
        }

        connection.handle_recorded();
        let _ = connection.poll(now, conditions, out);
        connection.unwritten_progress().into_iter().for_each(Vec::clear);
        assert!(connection.poll_timeout().is_none_or(|due| due >= now), "the connection would run in a busy loop");
        assert!(connection.held_bytes() <= 10 * input.len(), "the connection holds more than it was given");
    }
    out.0
}

/// Cuts a frame into packets, as for one that travels unchanged.
fn cut(frame: &[u8]) {
    let (mut frame, mut packet) = (frame.to_vec(), vec![0; frame.len()]);
    if let Ok(mut packets) = GsoSegments::of(&mut frame) {
        while packets.next_into(&mut packet).is_some() {}
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let head = |seq, ack, flags| Head {
        seq: Seq(seq),
        ack: Seq(ack),
        flags,
        window: 60_000,
        hop_limit: 64,
        packet_data_max: 500,
        ..Head::default()
    };
    let burst = vec![
        (LEAVING, frame(head(0, 0, SYN), &[])),
        (ARRIVING, frame(head(0, 1, SYN | ACK), &[])),
        (LEAVING, frame(head(1, 1, ACK), &[7; 4400])),
    ];

    // The stream of this burst also fits the other direction, whose sequence numbers are the same.
    let mut sender = Connection::default();
    for (operation, body) in &burst {
        let segment = parse(body).expect("the frame is valid");
        match *operation {
            LEAVING => sender.handle_leaving(Mono::default(), &segment, true, &mut Checked(0)),
            _ => sender.handle_arriving(Mono::default(), &segment, None, &mut Checked(0)),
        };
    }
    sender.restart_stream();
    let opening = sender.unwritten().expect("a burst has begun").to_vec();
    sender.handle_written(OPENING_BYTES);
    let records = sender.unwritten().expect("the burst has a segment").to_vec();

    let progress = [&4401u32.to_be_bytes()[..], &[255; 6]].concat();
    let endings = [
        vec![(PROGRESS, progress), (WAIT, vec![0, 9])],
        vec![
            (OPENING, opening),
            (RECORDS, records),
            (LEAVING, frame(head(4401, 2001, ACK), &[])),
            (WAIT, vec![0, 9]),
            (STREAM_ENDS, vec![]),
        ],
        vec![(WAIT, vec![4, 1]), (WAIT, vec![4, 30]), (NOTICE, vec![1])],
    ];
    endings.map(|ending| steps::join([burst.clone(), ending].concat())).into()
}
