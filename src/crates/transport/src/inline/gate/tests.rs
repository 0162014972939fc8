use super::*;
use crate::{
    inline::probe::{Subject, hop_limit_of},
    iptun::packet::Header,
};
use etherparse::PacketBuilder;
use std::collections::VecDeque;

const CLIENT: usize = 0;
const SERVER: usize = 1;
const ADDRESSES: [[u8; 4]; 2] = [[192, 0, 2, 1], [203, 0, 113, 2]];
const PORTS: [u16; 2] = [40_000, 7000];
const DELAY: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
const ROUTERS: u8 = 7;

enum Message {
    Probe(Vec<u8>),
    Packet(Vec<u8>),
    Verdict(Flow, Verdict),
}

/// Two gates, the session between them, and a wire that passes a side's probes or not.
struct Pair {
    gates: [Gate; 2],
    now: Mono,
    standing: Standing,
    passes: [bool; 2],
    lost_probes: usize,
    in_flight: VecDeque<(Mono, usize, Message)>,
    delivered: [usize; 2],
    released: [usize; 2],
    probes: usize,
    others: Vec<Effect>,
}

fn builder(from: usize) -> etherparse::PacketBuilderStep<etherparse::IpHeaders> {
    PacketBuilder::ipv4(ADDRESSES[from], ADDRESSES[1 - from], 64)
}

fn datagram(from: usize) -> Vec<u8> {
    let mut out = vec![];
    builder(from).udp(PORTS[from], PORTS[1 - from]).write(&mut out, b"payload").unwrap();
    out
}

fn segment(from: usize, has_syn: bool, has_ack: bool) -> Vec<u8> {
    let mut tcp = builder(from).tcp(PORTS[from], PORTS[1 - from], 1000, 1000);
    tcp = if has_syn { tcp.syn() } else { tcp };
    tcp = if has_ack { tcp.ack(1001) } else { tcp };
    let mut out = vec![];
    tcp.write(&mut out, &[]).unwrap();
    out
}

impl Pair {
    fn new(passes: [bool; 2]) -> Self {
        Self {
            gates: Default::default(),
            now: Mono::default(),
            standing: Standing::Carried,
            passes,
            lost_probes: 0,
            in_flight: VecDeque::new(),
            delivered: [0; 2],
            released: [0; 2],
            probes: 0,
            others: vec![],
        }
    }

    fn connected(passes: [bool; 2]) -> Self {
        let mut pair = Self::new([true; 2]);
        for (from, has_syn, has_ack) in [(CLIENT, true, false), (SERVER, true, true), (CLIENT, false, true)] {
            assert_eq!(pair.send(from, &segment(from, has_syn, has_ack)), Way::Session);
            pair.run(DELAY);
        }
        Self { passes, ..pair }
    }

    fn send(&mut self, from: usize, packet: &[u8]) -> Way {
        let header = Header::parse(packet).unwrap();
        let outlook = Outlook { standing: self.standing, adopts: false, round_trip: 2 * DELAY };
        let captured = Captured { frame: packet, packet, header: &header };
        let way = self.gates[from].handle_leaving(self.now, Subject::of(packet, &header, true), captured, outlook);

        self.apply(from);
        match way {
            Way::Session => self.inject(from, packet),
            Way::Wire => self.released[from] += 1,
            Way::Undecided => {}
        }
        way
    }

    /// Sends a packet through the session without asking the sender's gate, as a changed agent would.
    fn inject(&mut self, from: usize, packet: &[u8]) {
        self.in_flight.push_back((self.now + DELAY, 1 - from, Message::Packet(packet.to_vec())));
    }

    fn apply(&mut self, at: usize) {
        for effect in std::mem::take(&mut self.gates[at].effects) {
            let mut send = |message| self.in_flight.push_back((self.now + DELAY, 1 - at, message));
            match effect {
                Effect::Probe(probe) => {
                    self.probes += 1;
                    if self.passes[at] && self.probes > self.lost_probes {
                        send(Message::Probe(probe));
                    }
                }
                Effect::Tell(Flow { protocol, local, remote }, verdict) => {
                    send(Message::Verdict(Flow { protocol, local: remote, remote: local }, verdict))
                }
                Effect::Carry(packet) => send(Message::Packet(packet)),
                Effect::Release(_) => self.released[at] += 1,
                Effect::Deliver(..) => self.delivered[at] += 1,
                other => self.others.push(other),
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + Duration::from_millis(10);
            while let Some((_, to, message)) = self.in_flight.pop_front_if(|(at, ..)| *at <= self.now) {
                self.receive(to, message);
            }
            for at in [CLIENT, SERVER] {
                self.gates[at].handle_timeout(self.now);
                self.gates[at].expire(self.now);
                self.apply(at);
            }
        }
    }

    fn receive(&mut self, at: usize, message: Message) {
        let read = |packet: &[u8]| {
            let header = Header::parse(packet).unwrap();
            (Subject::of(packet, &header, false), hop_limit_of(packet, &header))
        };
        let gate = &mut self.gates[at];
        match message {
            Message::Probe(probe) => gate.handle_probe(self.now, read(&probe).0, read(&probe).1 - ROUTERS),
            Message::Packet(packet) => {
                let (subject, hop_limit) = read(&packet);
                let is_unneeded = |_| self.standing == Standing::Unneeded;
                self.delivered[at] +=
                    usize::from(gate.handle_arriving(self.now, subject, hop_limit, &packet, is_unneeded));
            }
            Message::Verdict(flow, verdict) => gate.handle_verdict(self.now, flow, verdict, 2 * DELAY),
        }
    }
}

// accepts: 127-1
#[test]
fn a_flow_that_the_wire_passes_waits_for_nothing_and_its_replies_need_no_probe() {
    for (first, reply) in
        [(datagram(CLIENT), datagram(SERVER)), (segment(CLIENT, true, false), segment(SERVER, true, true))]
    {
        let mut pair = Pair::new([true, false]);
        pair.send(CLIENT, &first);
        pair.run(DELAY);
        assert_eq!(pair.delivered, [0, 1]);

        pair.send(SERVER, &reply);
        pair.run(10 * SECOND);
        assert_eq!((pair.delivered, pair.released, pair.probes), ([1, 1], [0, 0], 1));
        for address in ADDRESSES {
            assert!(pair.others.contains(&Effect::Routers(address.into(), ROUTERS)), "{:?}", pair.others);
        }
    }
}

// accepts: 127-1
#[test]
fn a_flow_that_the_wire_stops_is_left_to_it_after_a_few_probes() {
    for first in [datagram(CLIENT), segment(CLIENT, true, false)] {
        let mut pair = Pair::new([false, true]);
        pair.send(CLIENT, &first);
        pair.run(SECOND / 2);
        assert_eq!(pair.released, [1, 0]);

        assert_eq!(pair.send(CLIENT, &first), Way::Wire);
        pair.run(10 * SECOND);
        assert_eq!((pair.delivered, pair.probes), ([0, 0], 6));
        assert_eq!(pair.gates.map(|gate| gate.kept_bytes), [0, 0]);
    }
}

// accepts: 128-1
#[test]
fn a_flow_counts_as_blocked_only_if_the_peer_has_missed_its_probes() {
    for is_peer_alive in [true, false] {
        let mut pair = Pair::new([false, true]);
        pair.send(CLIENT, &datagram(CLIENT));
        let flow = *pair.gates[CLIENT].flows.keys().next().unwrap();
        match is_peer_alive {
            true => pair.run(SECOND),
            false => pair.gates[CLIENT].handle_timeout(pair.now + 10 * SECOND),
        }

        assert_eq!(pair.gates[CLIENT].way_of(flow), Some((Way::Wire, false)));
        assert_eq!(pair.gates[CLIENT].is_blocked(flow), is_peer_alive);
    }
}

#[test]
fn a_syn_whose_test_met_an_outage_is_tested_again_afterwards() {
    for noticed_after in [SECOND, 10 * SECOND] {
        let mut pair = Pair::new([true; 2]);
        pair.send(CLIENT, &segment(CLIENT, true, false));
        pair.in_flight.clear();
        pair.now = pair.now + noticed_after;
        pair.gates[CLIENT].handle_timeout(pair.now);
        pair.gates[CLIENT].abandon_tests(|_| true);
        pair.run(SECOND);
        assert_eq!(pair.released, [1, 0]);

        assert_eq!(pair.send(CLIENT, &segment(CLIENT, true, false)), Way::Session);
        pair.run(SECOND);
        assert_eq!((pair.delivered, pair.released), ([0, 1], [1, 0]));
    }
}

#[test]
fn a_connection_that_opened_by_the_wire_as_an_outage_began_is_carried_afterwards() {
    let mut pair = Pair::new([true; 2]);
    pair.send(CLIENT, &segment(CLIENT, true, false));
    pair.in_flight.retain(|(.., message)| matches!(message, Message::Probe(_)));
    pair.run(DELAY);
    pair.gates.iter_mut().for_each(|gate| gate.abandon_tests(|_| true));
    pair.run(SECOND);

    for from in [CLIENT, SERVER, CLIENT, SERVER] {
        pair.send(from, &segment(from, false, true));
        pair.run(SECOND);
    }
    assert_eq!((pair.delivered, pair.released), ([2, 2], [1, 0]));
}

#[test]
fn a_syn_that_the_wire_has_stopped_stays_there_after_an_outage() {
    let mut pair = Pair::new([false, true]);
    pair.send(CLIENT, &segment(CLIENT, true, false));
    pair.run(SECOND);
    pair.gates[CLIENT].abandon_tests(|_| true);
    assert_eq!(pair.send(CLIENT, &segment(CLIENT, true, false)), Way::Wire);
}

// accepts: 127-4
#[test]
fn replies_to_the_wire_get_no_probe_unless_the_flow_is_the_peers() {
    let mut pair = Pair::new([true; 2]);
    let reply = |pair: &mut Pair, from: usize| {
        let packet = datagram(from);
        let Subject::Own(flow, _) = Subject::of(&packet, &Header::parse(&packet).unwrap(), true) else { panic!() };
        if pair.gates[from].would_begin(pair.now, flow) {
            pair.gates[from].answer_on_wire(pair.now, flow);
        }
        let way = pair.send(from, &packet);
        pair.run(SECOND);
        way
    };

    assert!((0..400).all(|_| reply(&mut pair, SERVER) == Way::Wire));
    assert_eq!(pair.probes, 0);

    // Both servers are behind NAT, and the flow is older than their agents.
    let ways = [CLIENT, SERVER, CLIENT, SERVER].map(|from| reply(&mut pair, from));
    assert_eq!(ways, [Way::Wire, Way::Session, Way::Session, Way::Session]);
    assert_eq!(pair.delivered, [2, 1]);
}

#[test]
fn lost_probes_send_nothing_in_clear() {
    for first in [datagram(CLIENT), segment(CLIENT, true, false)] {
        let mut pair = Pair { lost_probes: 5, ..Pair::new([true; 2]) };
        pair.send(CLIENT, &first);
        pair.run(10 * SECOND);
        assert_eq!((pair.delivered, pair.released), ([0, 1], [0, 0]));
    }
}

// accepts: 127-1
#[test]
fn a_changed_agent_opens_nothing_without_the_right_probe() {
    let mut pair = Pair::new([true; 2]);
    pair.in_flight.push_back((pair.now, SERVER, Message::Probe(segment(CLIENT, false, true))));
    pair.inject(CLIENT, &segment(CLIENT, true, false));
    pair.inject(CLIENT, &datagram(CLIENT));
    pair.run(10 * SECOND);
    assert_eq!(pair.delivered, [0, 0]);
}

// accepts: 127-1
#[test]
fn a_busy_datagram_flow_follows_the_rules_of_the_wire_within_a_minute() {
    let mut pair = Pair::new([true; 2]);
    for passes in [true, false, true] {
        pair.passes[CLIENT] = passes;
        for second in 0..90 {
            let before = pair.delivered[SERVER];
            pair.send(CLIENT, &datagram(CLIENT));
            pair.run(SECOND);
            assert!(second < 60 || (pair.delivered[SERVER] > before) == passes, "{passes} after {second} s");
        }
    }
}

#[test]
fn a_datagram_flow_outlasts_a_new_process_at_either_end() {
    let mut pair = Pair::new([true, false]);
    pair.send(CLIENT, &datagram(CLIENT));
    pair.run(SECOND);

    pair.gates[SERVER] = Gate::default();
    pair.send(CLIENT, &datagram(CLIENT));
    pair.run(SECOND);
    assert_eq!(pair.delivered, [0, 2]);

    let flow = *pair.gates[CLIENT].flows.keys().next().unwrap();
    pair.gates[CLIENT] = Gate::default();
    pair.gates[CLIENT].inherit(pair.now, flow);
    pair.send(SERVER, &datagram(SERVER));
    pair.run(SECOND);
    assert_eq!((pair.delivered, pair.released), ([1, 2], [0, 0]));
}

// accepts: 127-1
#[test]
fn a_stream_that_answers_one_datagram_needs_no_probe_however_long_it_lasts() {
    let mut pair = Pair::new([true, false]);
    pair.send(CLIENT, &datagram(CLIENT));
    for _ in 0..60 {
        pair.run(10 * SECOND);
        pair.send(SERVER, &datagram(SERVER));
    }
    pair.run(SECOND);
    assert_eq!((pair.delivered, pair.released, pair.probes), ([60, 1], [0, 0], 1));
}

// accepts: 127-1
#[test]
fn datagrams_that_both_ends_send_at_once_arrive_only_if_the_wire_passes_one_direction() {
    for (passes, delivered) in [([false, false], [0, 0]), ([true, false], [1, 1]), ([true, true], [1, 1])] {
        let mut pair = Pair::new(passes);
        [CLIENT, SERVER].into_iter().for_each(|from| _ = pair.send(from, &datagram(from)));
        pair.run(10 * SECOND);
        assert_eq!(pair.delivered, delivered, "{passes:?}");
    }
}

#[test]
fn a_new_process_that_only_opens_connections_learns_the_number_of_routers() {
    let mut pair = Pair::connected([true; 2]);
    pair.run(20 * SECOND);
    pair.gates[CLIENT] = Gate::default();
    for (from, has_ack) in [(CLIENT, false), (SERVER, true)] {
        pair.send(from, &segment(from, true, has_ack));
        pair.run(DELAY);
    }
    pair.run(SECOND);
    assert_eq!(pair.gates[CLIENT].routers, [(ADDRESSES[SERVER].into(), ROUTERS)].into());
}

// accepts: 126-2
#[test]
fn the_pin_of_a_kept_connection_ends_with_it() {
    let mut pair = Pair::connected([true; 2]);
    pair.gates[CLIENT].keep_connections(|_| true);
    let mut reset = vec![];
    builder(CLIENT).tcp(PORTS[CLIENT], PORTS[SERVER], 1001, 0).rst().write(&mut reset, &[]).unwrap();
    pair.send(CLIENT, &reset);
    pair.run(CLOSED_MAX + SECOND);
    assert!(
        matches!(pair.others[..], [.., Effect::Pin(_, Pin::Kept), Effect::Pin(_, Pin::Released)]),
        "{:?}",
        pair.others
    );
}

// accepts: 127-4
#[test]
fn a_connection_stays_on_the_wire_if_another_machine_has_answered_it() {
    let mut pair = Pair::new([false; 2]);
    pair.send(CLIENT, &segment(CLIENT, true, false));
    pair.run(2 * DELAY);
    assert_eq!(pair.send(CLIENT, &segment(CLIENT, false, true)), Way::Wire);
    assert_eq!(pair.send(SERVER, &segment(SERVER, true, true)), Way::Wire, "its SYN has not come through the session");
}

// accepts: 127-2
#[test]
fn an_open_connection_moves_to_the_wire_only_if_that_passes_both_directions() {
    for passes in [[true, true], [true, false], [false, true], [false, false]] {
        let mut pair = Pair { standing: Standing::Unneeded, ..Pair::connected(passes) };
        let mut ways = vec![];
        for _ in 0..100 {
            ways = [CLIENT, SERVER].map(|from| pair.send(from, &segment(from, false, true))).to_vec();
            pair.run(SECOND);
        }
        assert_eq!(ways, [if passes == [true; 2] { Way::Wire } else { Way::Session }; 2], "{passes:?}");
        assert!(pair.probes <= 15, "{} probes", pair.probes);
    }
}

// accepts: 127-2
#[test]
fn both_directions_of_a_connection_take_the_wire_if_one_end_has_chosen_it() {
    let (mut pair, mut next_syn) = (Pair::connected([true; 2]), vec![]);
    builder(CLIENT).tcp(PORTS[CLIENT], PORTS[SERVER], 9000, 1000).syn().write(&mut next_syn, &[]).unwrap();
    pair.send(CLIENT, &next_syn);
    pair.run(2 * DELAY);

    // The SYN-ACK has left before the server's table took the address.
    assert_eq!(pair.send(CLIENT, &segment(CLIENT, false, true)), Way::Wire);
    pair.run(2 * DELAY);
    assert_eq!(pair.send(SERVER, &segment(SERVER, false, true)), Way::Wire);
}

// accepts: 127-2
#[test]
fn a_connection_that_the_wire_stops_is_still_carried_after_a_reload() {
    let mut pair = Pair { standing: Standing::Unneeded, ..Pair::connected([false; 2]) };
    let flow = *pair.gates[CLIENT].flows.keys().next().unwrap();
    pair.gates[CLIENT] = Gate::default();
    pair.gates[CLIENT].inherit(pair.now, flow);
    assert_eq!(pair.send(CLIENT, &segment(CLIENT, false, true)), Way::Session);
}

#[test]
fn segments_that_no_program_answers_are_soon_forgotten() {
    let mut pair = Pair::new([true; 2]);
    pair.inject(CLIENT, &segment(CLIENT, false, true));
    pair.run(SECOND);
    pair.gates[SERVER].expire(pair.now + UNOPENED_MAX);
    assert!(pair.gates[SERVER].flows.is_empty());
}

#[test]
fn a_connection_stays_carried_if_the_peer_has_sent_its_probe_before_its_upgrade_was_known() {
    let mut pair = Pair::new([true; 2]);
    pair.in_flight.push_back((pair.now, SERVER, Message::Probe(segment(CLIENT, true, false))));
    pair.run(DELAY);

    let answer = segment(SERVER, true, true);
    pair.gates[SERVER].follow_exempt(pair.now, Subject::of(&answer, &Header::parse(&answer).unwrap(), true));
    assert_eq!(pair.send(SERVER, &segment(SERVER, false, true)), Way::Session);
}

/// Both ends repeat their part of a handshake after one second, so the two segments often cross.
#[test]
fn a_syn_that_crosses_its_response_leaves_the_connection_carried() {
    for is_reloaded in [false, true] {
        let mut pair = Pair::new([true; 2]);
        pair.send(CLIENT, &segment(CLIENT, true, false));
        pair.run(DELAY);
        if is_reloaded {
            pair.gates[CLIENT] = Gate::default();
        }
        pair.send(SERVER, &segment(SERVER, true, true));
        pair.run(DELAY);

        assert_eq!(pair.send(CLIENT, &segment(CLIENT, true, false)), Way::Session);
        assert_eq!(pair.send(CLIENT, &segment(CLIENT, false, true)), Way::Session);
    }
}

// accepts: 127-4
#[test]
fn a_connection_that_began_unseen_is_carried_once_its_probe_has_reached_the_peer() {
    for passes in [true, false] {
        let mut pair = Pair::new([passes; 2]);
        for _ in 0..3 {
            assert_eq!(pair.send(CLIENT, &segment(CLIENT, false, true)), Way::Undecided);
        }
        pair.run(SECOND);
        assert_eq!([pair.delivered[SERVER], pair.released[CLIENT]], if passes { [3, 0] } else { [0, 3] });

        for from in [CLIENT, SERVER] {
            pair.send(from, &segment(from, false, true));
            pair.run(SECOND);
        }
        assert_eq!((pair.delivered, pair.released), if passes { ([1, 4], [0, 0]) } else { ([0, 0], [4, 1]) });
        assert_eq!(pair.gates.map(|gate| gate.kept_bytes), [0, 0]);
    }
}

#[test]
fn the_wire_learns_of_the_end_of_a_connection_only_if_it_has_seen_its_middle() {
    for is_exposed in [false, true] {
        let mut pair = Pair::connected([true; 2]);
        pair.gates[CLIENT].expose(|_| is_exposed);
        for from in [SERVER, CLIENT, CLIENT] {
            let mut last = vec![];
            builder(from).tcp(PORTS[from], PORTS[1 - from], 1001, 1000).ack(1001).fin().write(&mut last, &[]).unwrap();
            assert_eq!(pair.send(from, &last), Way::Session);
            pair.run(DELAY);
        }
        assert_eq!(pair.probes, if is_exposed { 3 } else { 1 });
    }
}

#[test]
fn the_wire_also_learns_of_an_end_that_a_burst_has_carried() {
    let mut pair = Pair::connected([true; 2]);
    pair.gates[CLIENT].expose(|_| true);
    let mut packet = vec![];
    builder(CLIENT).tcp(PORTS[CLIENT], PORTS[SERVER], 1001, 1000).ack(1001).fin().write(&mut packet, &[]).unwrap();
    let header = Header::parse(&packet).unwrap();
    let subject @ Subject::Own(flow, _) = Subject::of(&packet, &header, true) else { panic!() };

    pair.gates[CLIENT].follow_fed(pair.now, flow, crate::inline::segment::FIN);
    pair.gates[CLIENT].follow_held(pair.now, subject, Captured { frame: &packet, packet: &packet, header: &header });
    pair.run(SECOND);
    assert_eq!(pair.probes, 3);
}

#[test]
fn a_connection_that_a_new_process_adopts_takes_one_way_in_both_directions() {
    for is_remembered in [true, false] {
        let mut pair = Pair::new([false; 2]);
        pair.send(SERVER, &segment(SERVER, false, true));
        pair.run(if is_remembered { SECOND } else { 2 * UNOPENED_MAX });

        pair.passes = [true; 2];
        pair.send(CLIENT, &segment(CLIENT, false, true));
        pair.run(SECOND);
        let ways = [CLIENT, SERVER].map(|from| pair.send(from, &segment(from, false, true)));
        assert_eq!(ways, [if is_remembered { Way::Wire } else { Way::Session }; 2]);
        assert_eq!(pair.others.iter().any(|effect| matches!(effect, Effect::Pin(_, Pin::Released))), !is_remembered);
    }
}

// accepts: 126-2
#[test]
fn an_adopted_connection_is_pinned_only_where_the_kernel_would_leave_it_on_the_wire() {
    for standing in [Standing::Carried, Standing::Unneeded] {
        let mut pair = Pair::new([true; 2]);
        pair.send(CLIENT, &segment(CLIENT, false, true));
        pair.standing = standing;
        pair.run(SECOND);

        let is_pinned = pair.others.iter().any(|effect| matches!(effect, Effect::Pin(_, Pin::Kept)));
        assert_eq!(is_pinned, standing == Standing::Unneeded);
    }
}

#[test]
fn only_a_flow_whose_probe_has_passed_corrects_a_damaged_table() {
    for passes in [true, false] {
        // A reload also hands over the replies to other machines behind the peer's NAT, whose probes do not pass.
        let mut pair = Pair::new([passes; 2]);
        let [local, remote] = [CLIENT, SERVER].map(|side| (ADDRESSES[side], PORTS[side]).into());
        let flow = Flow { protocol: UDP, local, remote };
        pair.gates[CLIENT].follow_reload(pair.now, Some(&[flow].into()));
        pair.gates[CLIENT].follow_damage();
        for _ in 0..3 {
            pair.send(CLIENT, &datagram(CLIENT));
            pair.run(SECOND);
        }

        let corrections = pair.others.iter().filter(|effect| **effect == Effect::Pin(flow, Pin::Begun));
        assert_eq!(corrections.count(), usize::from(passes));
    }
}
