//! How the packets of one UDP flow are judged, on a path with an RTT of 100 ms.

use super::{behaviour::Kind, *};
use crate::multiplexer::Duty;
use arctic_testing::packets::udp;

const QUIC: &[u8] = &[0x41];
const WIREGUARD: &[u8] = &[4, 0, 0, 0];

struct Sender {
    now: Mono,
    session: Multiplexer,
}

fn packet(start: &[u8], bytes: usize) -> Vec<u8> {
    udp("10.0.0.1", "10.0.0.2", 1, 2, &[start, &vec![0; bytes - 28 - start.len()]].concat())
}

fn order(handling: Handling) -> Option<Order> {
    handling.marks.ordered_in.map(|(_, order)| order)
}

impl Sender {
    fn new() -> Self {
        let now = Mono::from_ms(1000);
        let mut session = Multiplexer::new(now, true, Budget::for_memory(1 << 30));
        session.set_shows_dscp(true);
        session.open_path(now, PathId(0), Duration::from_millis(100), true, None);
        session.set_duty(PathId(0), Duty { takes_datagrams: true, ..Duty::default() });
        Self { now, session }
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
    }

    fn offer(&mut self, packet: &[u8]) -> Handling {
        let header = Header::parse(packet).unwrap();
        let offer =
            Offer { packet, header: Some(&header), flow: 1, avoids_metered: false, class: TrafficClass::Normal };
        self.session.datagrams.classify(self.now, &self.session.spaces, offer)
    }

    fn send(&mut self, start: &[u8], bytes: usize) -> Handling {
        self.offer(&packet(start, bytes))
    }

    fn receive(&mut self, start: &[u8], bytes: usize) {
        let (now, packet) = (self.now, packet(start, bytes));
        let id = exchange_of(&packet, Header::parse(&packet).ok().as_ref());
        self.session.datagrams.exchanges.entry(now, id).on_received(now, bytes, None);
    }
}

/// Returns the number of packets that a download sends in the tick of 20 ms at this time after its start.
fn slow_start(ms: u64) -> usize {
    1 << (ms / 100).min(5)
}

#[test]
fn answered_full_packets_are_retransmitted_if_they_grow_but_never_those_of_media() {
    let (greased, rtp, srt_control) = (&[0x80, 0, 0, 0, 1][..], &[0x90, 96][..], &[0x80, 2][..]);
    for (reply, data, grows, expected) in [
        (Some(greased), QUIC, true, Some(Order::Reliable)),
        (None, QUIC, true, None),
        (Some(QUIC), rtp, false, Some(Order::Brief)),
        (Some(srt_control), QUIC, false, Some(Order::Brief)),
    ] {
        let mut sender = Sender::new();
        let highest = (0..3000).step_by(20).filter_map(|ms| {
            sender.wait(20);
            let packets = 0..if grows { slow_start(ms) } else { 12 };
            let last = packets.map(|_| {
                reply.inspect(|reply| sender.receive(reply, 80));
                order(sender.send(data, 1280))
            });
            last.max_by_key(|order| *order == Some(Order::Reliable))?
        });
        assert_eq!(highest.max_by_key(|order| *order == Order::Reliable), expected, "{reply:?} {data:?}");
    }
}

#[test]
fn a_call_inside_a_vpn_is_told_from_the_download_and_overtakes_it_only_in_wireguard() {
    for (start, is_wireguard) in [(WIREGUARD, true), (&[0x48][..], false)] {
        let mut sender = Sender::new();
        for ms in (0..2000).step_by(20) {
            sender.wait(20);
            sender.receive(start, 268);
            let speech = sender.send(start, 268);
            let full = Vec::from_iter((0..slow_start(ms)).map(|_| {
                sender.receive(start, 124);
                sender.send(start, 1400)
            }))[0];
            if ms >= 1500 {
                let expected = if is_wireguard { [None, Some(Order::Reliable)] } else { [Some(Order::Brief); 2] };
                assert_eq!(([speech, full].map(order), speech.key != full.key), (expected, is_wireguard), "{ms}");
                assert!(speech.has_call, "{start:?} {ms}");
            }
        }
    }
}

#[test]
fn the_short_last_fragments_of_a_download_are_no_call() {
    let (mut sender, [mut first, mut last]) = (Sender::new(), [1420, 80].map(|bytes| packet(WIREGUARD, bytes)));
    (first[6], last[7]) = (0x20, 175);
    for ms in (0..3000).step_by(20) {
        sender.wait(20);
        for _ in 0..slow_start(ms) {
            sender.receive(WIREGUARD, 124);
            for handling in [&first, &last].map(|part| sender.offer(part)) {
                assert!(ms < 500 || (handling.kind == Kind::Download && !handling.has_call), "{ms}");
            }
        }
    }
}

#[test]
fn single_requests_and_replies_are_messages() {
    let mut sender = Sender::new();
    for _ in 0..20 {
        sender.wait(300);
        sender.receive(QUIC, 1000);
        let reply = sender.send(QUIC, 1000);
        assert_eq!((reply.kind, order(reply)), (Kind::Messages, None));
    }
}

#[test]
fn a_flow_may_ignore_any_number_of_stalls() {
    let (mut sender, data) = (Sender::new(), packet(QUIC, 1280));
    let id = exchange_of(&data, Header::parse(&data).ok().as_ref());
    for _ in 0..4000 {
        sender.wait(20);
        sender.receive(QUIC, 80);
        sender.offer(&data);
        sender.session.datagrams.exchanges.entry(sender.now, id).on_gap(sender.now, Order::Reliable);
    }
    assert_ne!(sender.offer(&data).kind, Kind::Download);
}

#[test]
fn the_pause_between_the_frames_of_a_slow_video_is_no_reaction_to_a_stall() {
    let (mut sender, data) = (Sender::new(), packet(QUIC, 1280));
    let id = exchange_of(&data, Header::parse(&data).ok().as_ref());
    let kinds = Vec::from_iter((0..8000).step_by(100).map(|ms| {
        sender.wait(100);
        sender.receive(QUIC, 80);
        if ms > 1000 && ms % 500 == 0 {
            sender.session.datagrams.exchanges.entry(sender.now, id).on_gap(sender.now, Order::Reliable);
        }
        // The encoder raises its rate at first, which looks like slow start.
        Vec::from_iter((0..slow_start(ms)).map(|_| sender.offer(&data)))[0].kind
    }));
    assert_eq!([kinds[9], kinds[79]], [Kind::Download, Kind::Stream]);
}

#[test]
fn a_video_that_starts_behind_the_queue_of_other_traffic_becomes_a_stream() {
    let mut behaviour = behaviour::Behaviour::default();
    let rtt = Duration::from_millis(100);
    let kinds = Vec::from_iter((1000..5000).step_by(33).map(Mono::from_ms).map(|now| {
        behaviour.on_received(now, 80, None);
        let sending =
            |bytes| behaviour::Sending { bytes, rtt, has_backlog: true, is_tcp: false, allows_overtaking: false };
        [[1280; 5], [1280, 1280, 1280, 1280, 900]]
            .concat()
            .into_iter()
            .fold(Kind::Messages, |_, bytes| behaviour.on_sent(now, sending(bytes)).kind)
    }));
    assert_eq!(kinds.last(), Some(&Kind::Stream));
}
