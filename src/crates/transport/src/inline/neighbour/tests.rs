use super::*;

const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 10));
const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 10));
const SECOND: Duration = Duration::from_secs(1);

/// What happens to the challenges.
#[derive(Clone, Copy, PartialEq)]
enum Line {
    Sound,
    Dead,
    Indirect,
    /// The peer's reports arrive, but another machine gets its challenges.
    Misdirected,
    Uncaptured,
    /// Two of three challenges are lost.
    Lossy,
    Narrow,
}

struct Trial {
    neighbour: Neighbour,
    now: Mono,
    rng: Rng,
    challenges: u32,
    is_busy: bool,
    round_trip: Duration,
    peer_stance: Stance,
}

impl Trial {
    fn new() -> Self {
        let mut neighbour = Neighbour::default();
        let now = Mono::default() + SECOND;
        neighbour.set_offers(now, &[REMOTE], Choices::default());
        let (rng, round_trip) = (Rng::from_seed([1; 32]), Duration::from_millis(100));
        Self { neighbour, now, rng, challenges: 0, is_busy: true, round_trip, peer_stance: Stance::Ready }
    }

    fn run(&mut self, time: Duration, line: Line) -> Option<OnWire> {
        let end = self.now + time;
        while self.now < end {
            let measured = Measured { round_trip_min: self.round_trip, is_throttled: false };
            self.neighbour.follow_session(self.now, Some(measured));
            if self.is_busy {
                self.neighbour.handle_traffic(self.now, REMOTE, false);
            }
            for challenge in self.neighbour.poll_challenges(self.now, &mut self.rng) {
                self.respond(challenge, line);
            }
            self.now = self.now + TICK;
        }
        self.state()
    }

    fn respond(&mut self, challenge: Challenge, line: Line) {
        self.challenges += 1;
        if line != Line::Uncaptured {
            self.neighbour.handle_capture_probe(self.now, challenge.address);
        }
        let is_lost = match line {
            Line::Lossy => !self.challenges.is_multiple_of(3),
            Line::Narrow => challenge.size == Size::Large,
            _ => line == Line::Dead,
        };
        if !is_lost {
            self.neighbour
                .handle_report(self.now, &Report { stance: self.peer_stance, echo: None, accepts: vec![OWN] });
            let nonce = if line == Line::Misdirected { [0; 16] } else { challenge.nonce };
            self.neighbour.handle_echo(self.now, nonce, line != Line::Indirect);
        }
    }

    fn tell(&mut self, stance: Stance) -> Option<OnWire> {
        self.neighbour.handle_report(self.now, &Report { stance, ..Report::default() });
        self.state()
    }

    fn state(&self) -> Option<OnWire> {
        self.neighbour.states(self.now).next().unwrap().1
    }
}

#[test]
fn a_silent_peer_is_left_to_the_wire_within_four_seconds_and_returns_after_the_hold_down() {
    let mut trial = Trial::new();
    assert_eq!(trial.run(5 * SECOND, Line::Sound), None);
    assert_eq!(trial.run(4 * SECOND, Line::Dead), Some(OnWire::Silent));
    assert_eq!(trial.neighbour.report(trial.now).accepts, [] as [IpAddr; 0]);

    trial.is_busy = false;
    assert_eq!(trial.run(HOLD_DOWN - SECOND, Line::Sound), Some(OnWire::HoldDown));
    assert_eq!(trial.run(5 * SECOND, Line::Sound), None);
}

// accepts: 128-6
#[test]
fn an_address_whose_first_capture_probe_came_too_early_is_taken_at_the_next_tick() {
    let mut trial = Trial::new();
    assert_eq!(trial.run(TICK, Line::Uncaptured), Some(OnWire::Starting));
    assert_eq!(trial.run(TICK, Line::Sound), None);
}

#[test]
fn heavy_loss_is_no_failure() {
    let mut trial = Trial::new();
    trial.run(SECOND, Line::Sound);
    assert!((0..400).all(|_| trial.run(TICK, Line::Lossy).is_none()));
}

#[test]
fn a_pause_and_a_stop_take_effect_at_once_and_need_no_hold_down() {
    for (stance, reason) in [(Stance::Paused, OnWire::PeerPaused), (Stance::Stopping, OnWire::PeerStopped)] {
        let mut trial = Trial::new();
        trial.run(5 * SECOND, Line::Sound);
        assert_eq!(trial.tell(stance), Some(reason));
        if stance == Stance::Stopping {
            assert_eq!(trial.run(20 * SECOND, Line::Dead), Some(reason));
        }

        trial.is_busy = false;
        trial.neighbour.handle_report(trial.now, &Report { accepts: vec![OWN], ..Report::default() });
        assert_eq!(trial.run(SECOND, Line::Sound), None);
    }
}

#[test]
fn a_member_can_neither_draw_nor_send_the_traffic_of_another_machine() {
    let mut trial = Trial::new();
    assert_eq!(trial.run(10 * SECOND, Line::Misdirected), Some(OnWire::Unproven));
    assert!(!trial.neighbour.may_send_from(trial.now, REMOTE));

    trial.run(4 * SECOND, Line::Sound);
    assert!(trial.neighbour.may_send_from(trial.now, REMOTE));
    assert_eq!(trial.run(4 * SECOND, Line::Misdirected), Some(OnWire::Silent), "the address has moved");
}

// accepts: 127-2
#[test]
fn nothing_is_taken_without_a_direct_path_without_capture_or_with_a_small_mtu() {
    assert_eq!(Trial::new().run(5 * SECOND, Line::Indirect), Some(OnWire::NoDirectPath));
    assert_eq!(Trial::new().run(5 * SECOND, Line::Uncaptured), Some(OnWire::NotCaptured));
    assert_eq!(Trial::new().run(5 * SECOND, Line::Narrow), Some(OnWire::SmallMtu));
}

// accepts: 127-2
#[test]
fn the_mtu_of_an_idle_path_is_unknown_until_its_first_traffic_has_tested_it() {
    for (line, state) in [(Line::Sound, None), (Line::Narrow, Some(OnWire::SmallMtu))] {
        let mut trial = Trial { is_busy: false, ..Trial::new() };
        trial.run(60 * SECOND, Line::Sound);
        assert!(!trial.neighbour.knows_mtu(trial.now, REMOTE));

        trial.is_busy = true;
        assert_eq!(trial.run(TICK, line), None);
        assert_eq!(trial.neighbour.knows_mtu(trial.now, REMOTE), state.is_none());
        assert_eq!(trial.run(2 * SECOND, line), state);
    }
}

#[test]
fn nothing_is_taken_that_the_peer_would_not_accept() {
    let mut trial = Trial::new();
    trial.run(5 * SECOND, Line::Sound);
    assert_eq!(trial.tell(Stance::Ready), Some(OnWire::NotAccepted));
}

// accepts: 127-3
#[test]
fn an_idle_address_gets_no_challenge_and_its_first_traffic_finds_a_failure() {
    for (line, state) in [(Line::Sound, None), (Line::Dead, Some(OnWire::Unproven))] {
        let mut trial = Trial { is_busy: false, ..Trial::new() };
        trial.run(10 * SECOND, line);
        trial.challenges = 0;
        assert_eq!((trial.run(3600 * SECOND, line), trial.challenges), (state, 0));
    }

    for (line, state) in [(Line::Sound, None), (Line::Dead, Some(OnWire::Silent))] {
        let mut trial = Trial { is_busy: false, ..Trial::new() };
        trial.run(600 * SECOND, Line::Sound);
        trial.is_busy = true;
        assert_eq!(trial.run(TICK, line), None);
        assert_eq!(trial.run(2 * SECOND, line), state);
    }
}

// accepts: 127-2
#[test]
fn a_near_peer_stays_on_the_wire_unless_one_end_has_a_reason() {
    let near = || Trial { round_trip: Duration::from_millis(1), peer_stance: Stance::Near, ..Trial::new() };
    assert_eq!(near().run(60 * SECOND, Line::Sound), Some(OnWire::Near));
    assert_eq!(Trial { peer_stance: Stance::Ready, ..near() }.run(SECOND, Line::Sound), None);

    let mut chosen = near();
    chosen.neighbour.set_offers(chosen.now, &[REMOTE], Choices { carries_near: true, ..Choices::default() });
    assert_eq!(chosen.run(SECOND, Line::Sound), None);
}

#[test]
fn an_idle_address_is_tested_when_a_busy_one_falls_silent() {
    let mut trial = Trial::new();
    trial.neighbour.set_offers(trial.now, &[REMOTE, IpAddr::from([203, 0, 113, 11])], Choices::default());
    trial.run(10 * SECOND, Line::Sound);
    trial.run(7 * SECOND, Line::Dead);
    assert!(trial.neighbour.states(trial.now).all(|(_, state)| state == Some(OnWire::Silent)));
}
