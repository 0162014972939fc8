//! The rules of one subflow. `scripts/sweep --moves` checks whole streams under random faults.

use super::*;
use crate::{
    budget::Budget,
    multiplexer::{Duty, PathId, Progress},
    packet::frame::End,
    streams::WINDOW_INITIAL_BYTES,
};

const TICKET: u64 = 7;
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// Two multiplexers with a stream that end 0 has opened.
struct Pair {
    now: Mono,
    ends: [Multiplexer; 2],
    stream: StreamId,
}

impl Pair {
    fn new() -> (Self, [Subflow; 2]) {
        let now = Mono::from_ms(1000);
        let mut ends = [true, false].map(|even| Multiplexer::new(now, even, Budget::for_memory(1 << 30)));
        for end in &mut ends {
            end.open_path(now, PathId(0), ROUND_TRIP, true, None);
            end.set_duty(PathId(0), Duty { takes_streams: true, ..Duty::default() });
        }

        let stream = ends[0].open(now).unwrap();
        let mut pair = Self { now, ends, stream };
        pair.ends[0].write(stream, b"header");
        pair.exchange_packets();
        assert_eq!(pair.read().0, b"header");

        let subflows = pair.ends.each_mut().map(|end| {
            end.streams.set_ticket(stream, TICKET);
            end.streams.events.clear();
            Subflow::open(pair.now, end, stream).unwrap()
        });
        (pair, subflows)
    }

    fn exchange_packets(&mut self) {
        let mut payload = vec![];
        for from in (0..200).map(|n| n % 2) {
            self.now = self.now + ROUND_TRIP / 2;
            self.ends[from].handle_timeout(self.now);
            while let Some((path, number)) = self.ends[from].poll_packet(self.now, &mut payload) {
                self.ends[1 - from].receive(self.now, path, number, &payload).unwrap();
            }
        }
    }

    fn record(&mut self, from: usize, subflow: &mut Subflow) -> Vec<u8> {
        let mut record = vec![0; 1 << 20];
        let length = subflow.poll_transmit(self.now, &mut self.ends[from], &mut record);
        record[..length].to_vec()
    }

    fn deliver(&mut self, to: usize, subflow: &mut Subflow, bytes: &[u8]) -> Result<(), SubflowEnd> {
        subflow.handle_bytes(self.now, &mut self.ends[to], bytes)
    }

    /// Returns what end 1 can read, and why there is no more.
    fn read(&mut self) -> (Vec<u8>, Progress) {
        let mut bytes = vec![];
        self.ends[1].read(self.now, self.stream, usize::MAX, &mut bytes);
        let last = self.ends[1].read(self.now, self.stream, usize::MAX, &mut bytes);
        (bytes, last)
    }

    fn has_event(&mut self, end: usize, event: fn(StreamId) -> StreamEvent) -> bool {
        std::mem::take(&mut self.ends[end].streams.events).contains(&event(self.stream))
    }
}

fn head(acknowledged: u64, offset: u64, length: u32) -> Vec<u8> {
    [&acknowledged.to_be_bytes()[..], &offset.to_be_bytes(), &length.to_be_bytes()].concat()
}

#[test]
fn an_end_that_overtakes_the_data_waits_for_it() {
    for end in [End::Finished, End::Cut] {
        let (mut pair, [mut sender, mut receiver]) = Pair::new();
        pair.ends[0].write(pair.stream, b"data");
        pair.ends[0].streams.end(pair.stream, end);
        pair.exchange_packets();
        let record = pair.record(0, &mut sender);
        assert_eq!(record, [head(0, 6, 4), b"data".to_vec()].concat());

        pair.exchange_packets();
        assert_eq!(pair.read(), (vec![], Progress::Blocked));
        pair.deliver(1, &mut receiver, &record).unwrap();
        assert_eq!(pair.read(), (b"data".to_vec(), Progress::Ended(end)));

        assert!(!pair.ends[0].streams.is_delivered(pair.stream));
        let acknowledgement = pair.record(1, &mut receiver);
        pair.deliver(0, &mut sender, &acknowledgement).unwrap();
        assert!(pair.ends[0].streams.is_delivered(pair.stream));
    }
}

#[test]
fn unacknowledged_data_arrives_once_wherever_the_connection_breaks() {
    for cut in 0..=HEAD_BYTES + 4 {
        let (mut pair, [mut sender, mut receiver]) = Pair::new();
        pair.ends[0].write(pair.stream, b"data");
        let record = pair.record(0, &mut sender);
        pair.deliver(1, &mut receiver, &record[..cut]).unwrap();

        sender.close(&mut pair.ends[0]);
        pair.ends[0].write(pair.stream, b"more");
        pair.exchange_packets();
        let expected = if cut >= HEAD_BYTES { Err(SubflowEnd::Left) } else { Ok(()) };
        assert_eq!(receiver.check(pair.now, &pair.ends[1]), expected);

        pair.deliver(1, &mut receiver, &record[cut..]).unwrap();
        assert_eq!(pair.read().0, b"datamore");
    }
}

proptest::proptest! {
    #[test]
    fn shared_and_copied_bytes_are_read_in_their_order(
        steps in proptest::collection::vec((0..6u8, proptest::prop_oneof![4 => 1..4000usize, 1 => 1..70_000usize]), 1..60),
    ) {
        let (mut pair, [mut sender, mut receiver]) = Pair::new();
        let sent = Bytes::from_iter((0..200_000).map(|at| (at % 251) as u8));
        pair.ends[0].write_shared(pair.stream, &sent);
        let (head, pieces) = sender.poll_shared(pair.now, &mut pair.ends[0], 1 << 20).unwrap();
        let mut unarrived = Bytes::from([head.to_vec(), pieces.concat()].concat());

        let (now, stream, mut received) = (pair.now, pair.stream, vec![]);
        for (kind, length) in steps {
            let end = &mut pair.ends[1];
            let mut arriving = || unarrived.split_to(length.min(unarrived.len()));
            match kind {
                0 => receiver.handle_bytes(now, end, &arriving()).unwrap(),
                1 => _ = end.read(now, stream, length, &mut received),
                2 => received.extend(end.read_shared(now, stream, length)),
                _ => receiver.handle_shared(now, end, &arriving()).unwrap(),
            }
        }

        // The session's packets bring the rest, and repeat what is not acknowledged.
        sender.close(&mut pair.ends[0]);
        pair.exchange_packets();
        received.extend(pair.read().0);
        proptest::prop_assert!(received == sent);
    }
}

#[test]
fn only_a_large_piece_of_data_keeps_the_buffer_in_which_it_has_arrived() {
    for length in [1, SHARED_PIECE_MIN_BYTES] {
        let (mut pair, [_, mut receiver]) = Pair::new();
        let filler = head(0, 6, 0).repeat(4000);
        let arrived = Bytes::from([filler, head(0, 6, length as u32), vec![7; length]].concat());
        receiver.handle_shared(pair.now, &mut pair.ends[1], &arrived).unwrap();

        assert_eq!(arrived.is_unique(), length == 1);
        assert_eq!(pair.read().0, vec![7; length]);
    }
}

#[test]
fn the_next_subflow_resends_what_the_last_one_has_lost() {
    let (mut pair, [mut sender, receiver]) = Pair::new();
    pair.ends[0].write(pair.stream, b"lost");
    pair.record(0, &mut sender);
    sender.close(&mut pair.ends[0]);
    receiver.close(&mut pair.ends[1]);

    let [mut sender, mut receiver] = pair.ends.each_mut().map(|end| Subflow::open(pair.now, end, pair.stream).unwrap());
    pair.ends[0].write(pair.stream, b" and new");
    pair.exchange_packets();
    assert_eq!(pair.read().0, b"", "the session's packets are slow, so they leave the data to the subflow");

    for expected in [head(0, 10, 0), [head(0, 6, 12), b"lost and new".to_vec()].concat()] {
        let record = pair.record(0, &mut sender);
        assert_eq!(record, expected);
        pair.deliver(1, &mut receiver, &record).unwrap();
        assert_eq!(receiver.check(pair.now, &pair.ends[1]), Ok(()));
    }
    assert_eq!(pair.read().0, b"lost and new");
}

#[test]
fn flow_control_holds_and_each_change_wakes_the_one_who_waits_for_it() {
    let (mut pair, [mut sender, mut receiver]) = Pair::new();
    let data = vec![1; 1 << 20];
    while pair.ends[0].write(pair.stream, &data) != Progress::Blocked {}
    assert!(pair.has_event(0, StreamEvent::Subflow));

    let record = pair.record(0, &mut sender);
    assert_eq!(record.len() - HEAD_BYTES + b"header".len(), WINDOW_INITIAL_BYTES as usize);
    assert!(pair.has_event(0, StreamEvent::Writable));
    assert!(pair.record(0, &mut sender).is_empty());

    pair.deliver(1, &mut receiver, &record).unwrap();
    pair.read();
    pair.exchange_packets();
    assert!(pair.has_event(0, StreamEvent::Subflow), "a window update has arrived");

    pair.ends[0].streams.detach(pair.stream);
    pair.exchange_packets();
    for (end, subflow) in [&mut sender, &mut receiver].into_iter().enumerate() {
        assert!(pair.has_event(end, StreamEvent::Subflow));
        assert_eq!(subflow.check(pair.now, &pair.ends[end]), Err(SubflowEnd::Finished));
    }
}

#[test]
fn a_subflow_ends_if_it_stalls_or_is_idle() {
    let (mut pair, [mut sender, mut receiver]) = Pair::new();
    pair.ends[0].write(pair.stream, b"data");
    pair.record(0, &mut sender);
    assert_eq!(sender.check(pair.now + STALL_TIMEOUT / 2, &pair.ends[0]), Ok(()));
    assert_eq!(sender.check(pair.now + STALL_TIMEOUT * 2, &pair.ends[0]), Err(SubflowEnd::Stalled));

    pair.deliver(1, &mut receiver, &[head(0, 6, IDLE_BYTES as u32), vec![0; IDLE_BYTES as usize]].concat()).unwrap();
    assert_eq!(receiver.check(pair.now + IDLE_PERIOD, &pair.ends[1]), Ok(()));
    assert_eq!(receiver.check(pair.now + IDLE_PERIOD * 2, &pair.ends[1]), Err(SubflowEnd::Idle));
}

#[test]
fn an_invalid_record_is_rejected_and_changes_nothing() {
    for (record, violation) in [
        (head(1, 6, 1), Violation::Acknowledgement),
        (head(0, WINDOW_INITIAL_BYTES, 1), Violation::Stream),
        (head(0, u64::MAX, u32::MAX), Violation::Stream),
    ] {
        let (mut pair, [_, mut receiver]) = Pair::new();
        assert_eq!(pair.deliver(1, &mut receiver, &[record, vec![9]].concat()), Err(violation.into()));
        assert_eq!(pair.read(), (vec![], Progress::Blocked));
    }
}

// accepts: 118-2
#[test]
fn only_its_opener_moves_a_stream_and_never_twice_or_in_the_class_background() {
    let (mut pair, subflows) = Pair::new();
    let Pair { now, ends, stream } = &mut pair;
    assert!(Subflow::open(*now, &mut ends[1], *stream).is_none());
    assert_eq!(ends[0].streams.subflow_candidates().count(), 0);

    subflows.into_iter().zip(&mut *ends).for_each(|(subflow, end)| subflow.close(end));
    ends[0].open(*now).expect("a stream without a ticket");
    assert_eq!(ends.each_ref().map(|end| end.streams.subflow_candidates().count()), [1, 0]);
    assert_eq!(ends.each_ref().map(|end| end.streams.find_accepted(TICKET)), [None, Some(*stream)]);

    for end in ends {
        end.streams.set_class(*stream, TrafficClass::Background);
        assert!(end.streams.subflow_candidates().next().is_none() && Subflow::open(*now, end, *stream).is_none());
    }
}
