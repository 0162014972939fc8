//! Combines what the two agents of a flow have observed into a verdict.
//!
//! The idea is the triage of Web100: a sender lacks data, the receiver's window, or the path's. A queue in front of the
//! path does not prove that the path is slow, because every later bottleneck causes one too. So each cause claims its
//! share of the time in turn, the most direct evidence first, and what nothing claims stays unsure.

use crate::{End, Period, Record, Silence, Wait, WaitTimes, ledger::PERIOD};
use arctic_core::model::words;
use std::time::Duration;

words! {
    /// What a flow waits for.
    pub enum Cause {
        Client, "client";
        Server, "server";
        Path, "path";
        Limit, "limit";
        SourceProcessor, "source_processor";
        TargetProcessor, "target_processor";
        RoundTrips, "round_trips";
        Idle, "idle";
        Unsure, "unsure";
    }
}

/// The states in which an agent waits for its own client or server to send.
const OWN_TURN: [Wait; 2] = [Wait::Responding, Wait::Pausing];
/// The states in which an agent has not said what the time went to.
const UNEXPLAINED: [Wait; 3] = [Wait::Idle, Wait::Silent, Wait::Unknown];
/// Smaller shares of the time are rounding errors.
const SHARE_MIN: f64 = 1e-9;
/// A state with a smaller share is an exception, such as a keepalive that has crossed a response.
const RARE_SHARE: f64 = 0.15;
/// Programs that keep less under way exchange messages, and have no window to speak of.
const WINDOW_MIN_BYTES: u64 = 16 << 10;
/// A window that has held this many times as much is not the limit now.
const SPARE_WINDOW_FACTOR: u64 = 3;

/// Why an end is named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    FullSocket,
    Turn,
    OwnPace,
}

/// What was seen of a flow whose cause is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    Silence(Silence),
    /// The path has room, and the programs keep this many bytes under way in each round trip.
    InFlight(u64),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    /// Each cause with its share of the time, the largest first. There is at least one, and the shares add up to 1.
    pub shares: Vec<(Cause, f64)>,
    /// This matters only if the main cause is the client or the server.
    pub evidence: Evidence,
    /// Only a verdict that is unsure has one.
    pub observation: Option<Observation>,
    /// How long an open flow has moved no data, if that is so for a whole period.
    pub stuck_for: Option<Duration>,
    /// The end that has sent more.
    pub main_sender: End,
    /// The mean time between a request and the beginning of its response, at the target peer.
    pub server_response: Option<Duration>,
}

/// The observations of the agent at one end. The times are zero if it has not contributed.
#[derive(Clone, Copy)]
struct Side {
    end: End,
    times: WaitTimes,
    /// The share that may have been this end's turn, although the report does not say so.
    doubt: f64,
}

impl Side {
    fn is_known(&self) -> bool {
        !self.times.total().is_zero()
    }

    fn share(&self, waits: &[Wait]) -> f64 {
        let total = self.times.total().max(Duration::from_micros(1));
        waits.iter().map(|wait| self.times.of(*wait).div_duration_f64(total)).sum()
    }

    fn is_rare(&self, waits: &[Wait]) -> bool {
        self.share(waits) <= RARE_SHARE * (1.0 - self.share(&[Wait::Idle, Wait::Silent]))
    }

    fn takes_turns(&self) -> bool {
        self.is_rare(&[Wait::Overlap])
    }

    fn evidence(&self) -> Evidence {
        let [full, turn, pauses] = [Wait::NotReading, Wait::Responding, Wait::Pausing].map(|wait| self.times.of(wait));
        if full > turn + pauses {
            Evidence::FullSocket
        } else if turn > pauses {
            Evidence::Turn
        } else {
            Evidence::OwnPace
        }
    }
}

impl End {
    fn program(self) -> Cause {
        if self == Self::Client { Cause::Client } else { Cause::Server }
    }

    fn processor(self) -> Cause {
        if self == Self::Client { Cause::SourceProcessor } else { Cause::TargetProcessor }
    }
}

/// Returns the share of the time in which the path held up the data from `sender` to `receiver`.
fn path_share(sender: &Side, receiver: &Side) -> f64 {
    if !sender.is_known() || !receiver.is_known() {
        return sender.share(&[Wait::Path]);
    }

    // A window is also full while the receiver waits for a lost packet, so only the receiver can say who is to blame.
    let queued = sender.share(&[Wait::Path, Wait::PeerWindow])
        - receiver.share(&[Wait::NotReading, Wait::Limit, Wait::Processor]);
    if !sender.takes_turns() {
        return queued;
    }

    // In strict turns, the receiver waits for the whole of each message. So a burst counts too, and so do the gaps in a
    // message that the sender had handed over in one piece.
    let withheld = sender.share(&OWN_TURN) - receiver.share(&[Wait::Late]).min(sender.share(&[Wait::Responding]));
    let gaps = receiver.share(&[Wait::Arriving])
        - withheld
        - sender.doubt
        - sender.share(&[Wait::Limit, Wait::Processor, Wait::Unknown]);
    gaps.max(queued + sender.share(&[Wait::Burst]))
}

/// Returns the share of the time in which a request or its response was under way, and nothing else happened.
fn round_trip_share(source: &Side, target: &Side) -> f64 {
    // An end that takes its time may be working on other requests meanwhile, unless the two take turns.
    let take_turns = source.takes_turns() && target.takes_turns();
    let respond_at_once = source.is_rare(&OWN_TURN) && target.is_rare(&OWN_TURN);
    if !take_turns && !respond_at_once {
        return 0.0;
    }
    if !source.is_known() || !target.is_known() {
        return source.share(&[Wait::RoundTrip]) + target.share(&[Wait::RoundTrip]);
    }

    // A response is also late if a packet had to be retransmitted.
    let late = source.share(&[Wait::Late]) - target.share(&OWN_TURN) - target.share(&[Wait::Arriving, Wait::Overlap]);
    source.share(&[Wait::RoundTrip]) + (late - target.doubt).max(0.0)
}

/// Returns the share that each cause has evidence for, the most direct evidence first. `sender` has sent more than `receiver`.
fn claims(sender: &Side, receiver: &Side) -> [(Cause, f64); 9] {
    let (source, target) = if sender.end == End::Client { (sender, receiver) } else { (receiver, sender) };
    // A busy agent cannot tell whether it causes the gaps in a flow, but the other agent knows if it had nothing to send.
    let sending = sender.share(&[Wait::Processor]) - receiver.share(&[Wait::Pausing, Wait::Limit, Wait::NotReading]);
    let receiving = receiver.share(&[Wait::Processor])
        - sender.share(&[Wait::Pausing, Wait::Limit, Wait::Overlap, Wait::RoundTrip]);

    [
        (sender.end.processor(), sending),
        (receiver.end.processor(), receiving),
        (receiver.end.program(), receiver.share(&[Wait::NotReading])),
        (sender.end.program(), sender.share(&[Wait::NotReading])),
        (Cause::Limit, sender.share(&[Wait::Limit]).max(receiver.share(&[Wait::Limit]))),
        (Cause::Path, path_share(sender, receiver).max(path_share(receiver, sender))),
        (sender.end.program(), sender.share(&OWN_TURN)),
        (receiver.end.program(), receiver.share(&OWN_TURN)),
        (Cause::RoundTrips, round_trip_share(source, target)),
    ]
}

/// Grants each claim as much of the time as is left, and returns the causes that got some, the largest first.
fn grant(claims: impl Iterator<Item = (Cause, f64)>, skips_idle: bool) -> Vec<(Cause, f64)> {
    let mut shares = Cause::ALL.map(|cause| (cause, 0.0));
    let mut left = 1.0_f64;
    for (cause, claim) in claims {
        let granted = claim.max(0.0).min(left);
        shares[cause as usize].1 += granted;
        left -= granted;
    }

    let active = 1.0 - shares[Cause::Idle as usize].1;
    if skips_idle && active > SHARE_MIN {
        shares = shares.map(|(cause, share)| (cause, if cause == Cause::Idle { 0.0 } else { share / active }));
    }

    let mut shares = Vec::from_iter(shares.into_iter().filter(|(_, share)| *share > SHARE_MIN));
    shares.sort_by(|a, b| b.1.total_cmp(&a.1));
    shares
}

/// Returns the mean bytes that are under way in each round trip while the flow is active.
fn in_flight(period: &Period, round_trip: Duration) -> u64 {
    (period.sent.max(period.received) as f64 * round_trip.div_duration_f64(active_time(&period.times))) as u64
}

fn active_time(times: &WaitTimes) -> Duration {
    times.total() - times.of(Wait::Silent) - times.of(Wait::Idle)
}

/// A slow receiver that opens its window in steps can look like strict turns. However, its window was wide open at first.
fn has_spare_window(record: &Record) -> bool {
    in_flight(&record.recent, record.round_trip) >= WINDOW_MIN_BYTES
        && record.total.peak >= SPARE_WINDOW_FACTOR * record.recent.peak
}

fn observe(record: &Record, period: &Period, sender: &Side) -> Option<Observation> {
    if 2 * period.times.of(Wait::Silent) >= active_time(&period.times) {
        return record.silence.map(Observation::Silence);
    }

    let has_room = sender.share(&[Wait::Overlap, Wait::RoundTrip]) > sender.share(&[Wait::Path, Wait::PeerWindow]);
    has_room.then(|| Observation::InFlight(in_flight(period, record.round_trip)))
}

/// Returns the verdict on a flow, or `None` if no time has been observed yet. An ended flow is judged by the time in
/// which it was not idle, because most connections stay open long after their work is done. `peer` is what the other
/// agent has reported for the same period.
pub fn triage(record: &Record, peer: Option<WaitTimes>, has_ended: bool) -> Option<Verdict> {
    let period = if has_ended { &record.total } else { &record.recent };
    let own = Side { end: record.local, times: period.times, doubt: 0.0 };
    let mut other = Side { end: record.local.other(), times: peer.unwrap_or_default(), doubt: 0.0 };
    if !has_ended {
        // A report on an open flow may predate the end of a long silence.
        other.doubt = (other.share(&UNEXPLAINED) - own.share(&UNEXPLAINED)).max(0.0);
    }
    let side_of = |end| if end == own.end { &own } else { &other };

    let main_sender = if period.sent > period.received { own.end } else { other.end };
    let claims = claims(side_of(main_sender), side_of(main_sender.other()));
    let claims = claims.into_iter().filter(|(cause, _)| *cause != Cause::RoundTrips || !has_spare_window(record));
    let idle =
        [own, other].into_iter().filter(Side::is_known).map(|side| side.share(&[Wait::Idle])).reduce(f64::min)?;
    let shares = grant(claims.chain([(Cause::Idle, idle), (Cause::Unsure, 1.0)]), has_ended);

    let (main_cause, _) = *shares.first()?;
    let server = side_of(End::Server).times;
    Some(Verdict {
        shares,
        evidence: side_of(if main_cause == Cause::Client { End::Client } else { End::Server }).evidence(),
        observation: observe(record, period, side_of(main_sender)).filter(|_| main_cause == Cause::Unsure),
        stuck_for: record.silence.map(|silence| silence.length).filter(|length| !has_ended && *length >= PERIOD),
        main_sender,
        server_response: (server.responses > 0).then(|| server.of(Wait::Responding).div_f64(server.responses as f64)),
    })
}

/// Returns the time for each cause that one agent can see by itself. Only the source peer counts round trips, so that
/// the times of both agents can be added.
pub fn own_waits(times: &WaitTimes, is_source: bool) -> Vec<(Cause, Duration)> {
    let local = if is_source { End::Client } else { End::Server };
    let program = OWN_TURN.into_iter().chain([Wait::NotReading]).map(|wait| times.of(wait)).sum();

    let mut waits = vec![
        (local.program(), program),
        (Cause::Path, times.of(Wait::Path)),
        (Cause::Limit, times.of(Wait::Limit)),
        (local.processor(), times.of(Wait::Processor)),
    ];
    waits.extend(is_source.then(|| (Cause::RoundTrips, times.of(Wait::RoundTrip))));
    waits
}
