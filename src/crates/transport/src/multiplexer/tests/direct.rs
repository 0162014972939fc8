//! Two multiplexers that hand their packets straight to each other.

use super::*;
use crate::{
    datagrams::DatagramError,
    multiplexer::{Duty, Multiplexer, PathId},
};
use arctic_core::model::TrafficClass::Normal;

const PATH: PathId = PathId(3);
const DUTY: Duty = Duty {
    rank: 0,
    is_metered: false,
    takes_streams: true,
    takes_datagrams: true,
    takes_copies: true,
    slots: (0, 0),
    is_suspect: false,
};

struct Pair {
    now: Mono,
    ends: [Multiplexer; 2],
    payload: Vec<u8>,
}

impl Pair {
    fn new() -> Self {
        let now = Mono::from_ms(1000);
        Self {
            now,
            ends: [true, false].map(|even| Multiplexer::new(now, even, Budget::for_memory(1 << 30))),
            payload: vec![],
        }
    }

    fn open(&mut self, path: PathId, duty: Duty) {
        for end in &mut self.ends {
            end.open_path(self.now, path, Duration::from_millis(1), true, None);
            end.set_duty(path, duty);
        }
    }

    fn run(&mut self, ms: usize) {
        for from in (0..2 * ms).map(|n| n % 2) {
            self.now = self.now + Duration::from_micros(500);
            self.ends[from].handle_timeout(self.now);
            while let Some((path, number)) = self.ends[from].poll_packet(self.now, &mut self.payload) {
                // A router marks every packet that is ECN-capable.
                let is_capable = self.ends[from].sent_tos() != 0;
                self.ends[1 - from].mark_next(is_capable);
                self.ends[1 - from].receive(self.now, path, number, &self.payload).unwrap();
            }
        }
    }

    fn send(&mut self, packet: &[u8], flow: u64) -> Result<(), DatagramError> {
        self.ends[0].send_datagram(self.now, packet, None, flow, false, Normal)
    }

    fn arrivals(&mut self) -> Vec<Vec<u8>> {
        let mut all = vec![];
        self.run(20);
        self.ends[1].take_datagrams(|packet, _| all.push(packet.to_vec()));
        all
    }
}

#[test]
fn streams_of_both_ends_and_datagrams_of_any_size_wait_for_the_first_path() {
    let mut pair = Pair::new();
    let packets: Vec<_> = [0, 1, 9000, 65_535]
        .into_iter()
        .chain(1150..1500)
        .map(|size| (0..size).map(|n| n as u8).collect::<Vec<_>>())
        .collect();
    packets.iter().for_each(|packet| pair.send(packet, 1).unwrap());
    let streams = pair.ends.each_mut().map(|end| end.open(pair.now).unwrap());
    (0..2).for_each(|side| _ = pair.ends[side].write(streams[side], b"hello"));
    pair.run(1500);
    pair.open(PATH, DUTY);
    assert!(pair.arrivals() == packets);
    for (side, stream) in streams.into_iter().enumerate() {
        assert_eq!(pair.ends[1 - side].poll_event(), Some(StreamEvent::Opened(stream)));
    }
}

#[test]
fn a_flood_fills_only_its_own_queue_and_is_counted_when_it_is_stale() {
    let mut pair = Pair::new();
    pair.open(PATH, Duty::default());
    let queued = (0..5000).take_while(|_| pair.send(&[7; 1400], 1).is_ok()).count() as u64;
    pair.run(900);
    assert_eq!((pair.send(b"flood", 1), pair.send(b"voice", 2)), (Err(DatagramError::QueueFull), Ok(())));
    pair.run(200);
    pair.ends[0].set_duty(PATH, DUTY);
    assert_eq!(pair.arrivals(), [b"voice"]);
    assert_eq!(pair.ends[0].take_datagram_counts().dropped, queued);
}

#[test]
fn a_flow_that_avoids_metered_paths_takes_one_for_streams_or_is_refused() {
    let mut pair = Pair::new();
    pair.open(PATH, Duty { is_metered: true, ..DUTY });
    assert_eq!(pair.ends[0].send_datagram(pair.now, b"first", None, 1, true, Normal), Err(DatagramError::Metered));
    pair.open(PathId(4), Duty { rank: 8, takes_datagrams: false, ..DUTY });
    pair.ends[0].send_datagram(pair.now, b"second", None, 1, true, Normal).unwrap();
    assert_eq!(pair.arrivals(), [b"second"]);
    pair.ends[0].send_datagram(pair.now, b"third", None, 1, true, Normal).unwrap();
    pair.ends[0].close_path(pair.now, PathId(4));
    assert!(pair.arrivals().is_empty());
}

#[test]
fn tcp_is_a_download_from_its_first_answered_segment() {
    use crate::iptun::packet::Header;
    use arctic_core::model::{ExchangeId, Treatment};
    let mut pair = Pair::new();
    pair.open(PATH, DUTY);
    pair.ends.iter_mut().for_each(|end| end.set_shows_dscp(true));
    for (from, bytes) in [(0, 60u16), (1, 1400)] {
        let (own, other) = (1 + from as u8, 2 - from as u8);
        let [high, low] = bytes.to_be_bytes();
        let mut packet =
            vec![0x45, 0, high, low, 0, 0, 0, 0, 64, 6, 0, 0, 10, 0, 0, own, 10, 0, 0, other, 0, own, 0, other];
        packet.resize(bytes.into(), 0x50);
        pair.ends[from]
            .send_datagram(pair.now, &packet, Some(&Header::parse(&packet).unwrap()), 1, false, Normal)
            .unwrap();
        pair.run(5);
    }
    let id = ExchangeId::new(6, [1, 2].map(|end| ([10, 0, 0, end], end.into()).into()));
    assert_eq!(pair.ends.each_ref().map(|end| end.treatments(pair.now).remove(&id)), [Some(Treatment::Download); 2]);
}

#[test]
fn a_running_flow_of_datagrams_does_not_allocate() {
    let (mut pair, mut arrived) = (Pair::new(), 0);
    pair.open(PATH, DUTY);
    let mut step = |_| {
        (0..20).for_each(|n| pair.send(&[7; 1420], n % 3).unwrap());
        pair.run(1);
        pair.ends[1].take_datagrams(|_, _| arrived += 1);
    };
    (0..1500).for_each(&mut step);
    assert_eq!(arctic_testing::count(|| (0..500).for_each(&mut step)), 0);
    assert_eq!(arrived, 40_000);
}

#[test]
fn a_congestion_mark_reaches_the_datagrams_that_are_ecn_capable() {
    let mut pair = Pair::new();
    pair.open(PATH, DUTY);
    for (ecn, size) in [(2, 40), (0, 40), (1, 3000), (0, 3000), (2, 2)] {
        pair.send(&[vec![0x45, ecn], vec![0; size - 2]].concat(), 1).unwrap();
    }
    assert_eq!(pair.arrivals().iter().map(|packet| packet[1]).collect::<Vec<_>>(), [3, 0, 3, 0, 3]);
}
