//! Divides the time of a TCP flow among the things that it waits for, as one agent sees them.
//!
//! While data is held up, the cause is plain: a [`Stall`]. A silence is attributed only when it ends, and never by its length.
//! It belongs to the side that breaks it if the two take turns. If their data crosses on the path, the order of the bytes
//! proves nothing, and the time is only [`Wait::Overlap`].

use crate::{
    Period, Wait, WaitTimes,
    ledger::{Ledger, PERIOD},
    pace::Pace,
};
use arctic_core::model::{Mono, json_words};
use serde::{Deserialize, Serialize};
use std::{mem::take, time::Duration};

/// Unacknowledged data counts as held up once the flow has been silent for this long, plus two RTTs.
const UNDELIVERED_AFTER: Duration = Duration::from_millis(500);
/// The most bytes with which programs close a connection, as with the `close_notify` of TLS.
const CLOSING_BYTES: u64 = 256;
/// The `close_notify` of both ends together. A result that is sent over TLS needs more.
const ALERT_BYTES: u64 = 64;
/// The most bytes with which a server only confirms a request or finishes a handshake, as with the session tickets of TLS.
const CONFIRMATION_BYTES: u64 = 1024;
/// A flow that moves less between two checks needs too little processor time to be limited by it.
const BULK_BYTES: u64 = 32 << 10;
/// A flow and its session work one after the other. If that takes this share of the time, the rest goes to the runtime's
/// own work, and they cannot go faster.
const SATURATED_SHARE: f64 = 0.7;
/// Checks that are further apart show that the flow, or the whole agent, has not run in between.
const CHECK_GAP_MAX: Duration = Duration::from_secs(2);

json_words! {
    pub enum End {
        Client, "client";
        Server, "server";
    }
}

impl End {
    pub fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// Why an agent has stopped moving a flow's data, although there is more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// The client's or server's socket accepts no more.
    Reader,
    Limit,
    /// The stream to the other peer accepts no more.
    Carrier,
    /// The flow has let other tasks have their turn.
    Yield,
}

/// The state of a flow after it has been polled.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// The total bytes that the local client or server has sent.
    pub sent: u64,
    /// The total bytes that have arrived for it.
    pub received: u64,
    pub stall: Option<Stall>,
    /// Whether earlier data was still waiting for the path when the poll began.
    pub was_queued: bool,
}

/// What is too costly to read at each poll, and is read about once a second while a flow is active.
#[derive(Debug, Clone, Copy, Default)]
pub struct Check {
    pub round_trip: Duration,
    pub is_peer_window_full: bool,
    /// The socket that has accepted data and not delivered it yet.
    pub undelivered: Option<Stall>,
    /// The total time that the flow's session has worked.
    pub session_work: Duration,
}

/// How an agent lacks processor time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// It uses all the time that it can have.
    Busy,
    /// Other programs keep it from running for most of the time.
    Starved,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    pub last_sender: End,
    pub length: Duration,
}

/// What one agent has seen of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The end at this agent's site.
    pub local: End,
    /// The last five to ten seconds.
    pub recent: Period,
    pub total: Period,
    pub round_trip: Duration,
    /// The time since the latest data, if there has been any.
    pub silence: Option<Silence>,
}

/// The longest silence within the last [`CLOSING_BYTES`]. If the flow ends now, it was no part of the work.
#[derive(Clone, Copy)]
struct LastPause {
    counted_as: Wait,
    /// What the silence counts as if the flow ends after it.
    if_last: Wait,
    silence: Silence,
    /// The flow's bytes in both directions, beyond which it has done more than close since the silence.
    bytes_max: u64,
}

pub struct WaitRecorder {
    local: End,
    ledger: Ledger,
    /// The time up to which the ledger is complete.
    since: Mono,
    progress: Progress,
    last_sender: Option<End>,
    moved_at: Mono,
    /// The flow's bytes in both directions after the client's latest data.
    bytes_at_request: u64,
    /// When the local end last sent.
    sent_at: Option<Mono>,
    /// Whether the latest data arrived too soon after that to be a response.
    has_crossed: bool,
    /// Since when data has waited for the path without a break.
    queued_since: Option<Mono>,
    pace: Pace,
    last_pause: Option<LastPause>,
    check: Check,
    checked_at: Mono,
    bytes_at_check: u64,
    /// The time that the flow's polls have taken since the last check.
    work: Duration,
    shortage: Option<Shortage>,
    /// Whether the last check has asked for a shortage. The first answer has no earlier sample to compare with.
    has_asked: bool,
    /// The part of the time for the path that no later answer can blame on the processor.
    judged_path: Duration,
}

impl WaitRecorder {
    /// Begins a record at time zero. `has_request` says whether the client has sent data while the flow was being opened.
    pub fn new(local: End, has_request: bool, progress: Progress, check: Check) -> Self {
        let mut ledger = Ledger::default();
        if local == End::Client {
            // The source peer lists a flow only when the target peer's reply has arrived.
            ledger.spend(Wait::RoundTrip, check.round_trip);
        }

        let last_sender = if progress.received > 0 { Some(local.other()) } else { has_request.then_some(End::Client) };
        Self {
            local,
            ledger,
            since: Mono::default(),
            progress,
            last_sender,
            moved_at: Mono::default(),
            bytes_at_request: 0,
            sent_at: None,
            has_crossed: false,
            queued_since: None,
            pace: Pace::default(),
            last_pause: None,
            check,
            checked_at: Mono::default(),
            bytes_at_check: 0,
            work: Duration::ZERO,
            shortage: None,
            has_asked: false,
            judged_path: Duration::ZERO,
        }
    }

    /// Records a poll of the flow, which lasted from `began` until `ended`.
    pub fn handle_poll(&mut self, began: Mono, ended: Mono, progress: Progress) {
        let sent = progress.sent - self.progress.sent;
        let received = progress.received - self.progress.received;
        self.queued_since = progress.was_queued.then(|| self.queued_since.unwrap_or(self.since));

        if let Some(stall) = self.stall() {
            self.close(self.wait_in(stall, began), began);
        } else if received > 0 {
            self.close_silence(self.local.other(), began);
        } else if sent > 0 || progress.stall.is_some() {
            self.close_silence(self.local, began);
        } else if self.is_path_full(began) {
            self.close(self.wait_in(Stall::Carrier, began), began);
        }

        if received > 0 {
            self.has_crossed = self.is_too_soon_for_response(began);
            self.note_data(self.local.other(), began);
        }
        if sent > 0 {
            let pause = self.sent_at.filter(|_| self.stall().is_none()).map_or(Duration::ZERO, |at| began - at);
            self.pace.handle_send(began, sent, pause, began - self.moved_at);
            self.sent_at = Some(began);
            self.note_data(self.local, began);
        }
        self.ledger.count(began, self.check.round_trip, sent, received);
        self.progress = progress;
        if self.last_sender == Some(End::Client) {
            self.bytes_at_request = self.bytes();
        }

        self.work += ended - began;
        if self.shortage.is_some() && self.since == began {
            self.close(Wait::Processor, ended);
        }
    }

    /// Records a periodic check, and returns the times that no earlier check has returned. `shortage` tells whether the whole
    /// agent lacks processor time.
    pub fn handle_check(
        &mut self,
        now: Mono,
        mut check: Check,
        shortage: impl FnOnce() -> Option<Shortage>,
    ) -> WaitTimes {
        if now - self.moved_at < UNDELIVERED_AFTER + 2 * check.round_trip || now - self.checked_at > CHECK_GAP_MAX {
            check.undelivered = None;
        }
        if let Some(stall) = self.stall() {
            self.close(self.wait_in(stall, now), now);
        }

        let work = take(&mut self.work) + check.session_work.saturating_sub(self.check.session_work);
        let is_saturated = work >= (now - self.checked_at).mul_f64(SATURATED_SHARE);
        let is_bulk = self.bytes() - self.bytes_at_check >= BULK_BYTES;
        self.shortage = if is_bulk {
            shortage().or(is_saturated.then_some(Shortage::Busy))
        } else if self.stall().is_some() {
            shortage().filter(|shortage| *shortage == Shortage::Starved)
        } else {
            None
        };
        self.judge_path(is_bulk || self.stall().is_some());

        self.check = check;
        self.checked_at = now;
        self.bytes_at_check = self.bytes();
        self.ledger.settle()
    }

    /// Starvation is known only afterwards, so it takes back the time that has meanwhile been counted for the path.
    fn judge_path(&mut self, asks: bool) {
        if self.shortage == Some(Shortage::Starved) {
            let unjudged = self.ledger.total.times.of(Wait::Path).saturating_sub(self.judged_path);
            self.ledger.shift(unjudged, Wait::Path, Wait::Processor);
        }

        let is_first_answer = asks && !self.has_asked;
        if !is_first_answer {
            self.judged_path = self.ledger.total.times.of(Wait::Path);
        }
        self.has_asked = asks;
    }

    /// Records the end of the flow, and returns the times that no check has returned.
    pub fn finish(&mut self, now: Mono) -> WaitTimes {
        self.close(self.stall().map_or(self.wait_at_end(), |stall| self.wait_in(stall, now)), now);

        if let Some(LastPause { counted_as, if_last, silence, .. }) = self.last_pause() {
            self.ledger.total.times.shift(silence.length, counted_as, if_last);
            if silence.length > now - self.moved_at {
                self.last_sender = Some(silence.last_sender);
                self.moved_at = Mono::from_duration(self.moved_at.since_start().saturating_sub(silence.length));
            }
        }
        self.ledger.settle()
    }

    /// Returns the record, including the wait that is going on.
    pub fn read(&self, now: Mono) -> Record {
        let time = now - self.since;
        let wait = match self.stall() {
            Some(stall) => Some(self.wait_in(stall, now)),
            None if self.last_sender.is_none() => Some(Wait::Idle),
            // A response may be on its way.
            None if time < 2 * self.check.round_trip => None,
            None => Some(Wait::Silent),
        };

        let mut recent = self.ledger.recent();
        let mut total = self.ledger.total;
        if let Some(wait) = wait {
            if time >= PERIOD {
                recent = Period::default();
            }
            recent.times.spend(wait, time);
            total.times.spend(wait, time);
        }

        let silence = self.last_sender.map(|last_sender| Silence { last_sender, length: now - self.moved_at });
        Record { local: self.local, recent, total, round_trip: self.check.round_trip, silence }
    }

    fn bytes(&self) -> u64 {
        self.progress.sent + self.progress.received
    }

    fn stall(&self) -> Option<Stall> {
        self.progress.stall.or(self.check.undelivered)
    }

    /// Returns what the present silence is if the flow ends with it. The client may have given up on a response, unless the
    /// server has sent one.
    fn wait_at_end(&self) -> Wait {
        let may_be_confirmation =
            self.bytes() < BULK_BYTES && self.bytes() - self.bytes_at_request <= CONFIRMATION_BYTES;
        match self.last_sender {
            Some(End::Client) => Wait::Silent,
            Some(End::Server) if may_be_confirmation => Wait::Silent,
            _ => Wait::Idle,
        }
    }

    fn last_pause(&self) -> Option<LastPause> {
        self.last_pause.filter(|pause| self.bytes() <= pause.bytes_max)
    }

    fn note_data(&mut self, sender: End, now: Mono) {
        self.last_sender = Some(sender);
        self.moved_at = now;
        self.check.undelivered = None;
    }

    /// A window that is smaller than the path's also queues, but its queue runs empty in each round trip.
    fn is_path_full(&self, now: Mono) -> bool {
        self.queued_since.is_some_and(|since| now - since >= self.check.round_trip)
    }

    /// The smoothed RTT can be well above that of one exchange, so only a part of it counts.
    fn is_too_soon_for_response(&self, now: Mono) -> bool {
        self.sent_at.is_some_and(|at| now - at < self.check.round_trip * 2 / 3)
    }

    fn wait_in(&self, stall: Stall, now: Mono) -> Wait {
        match stall {
            Stall::Reader => Wait::NotReading,
            Stall::Limit => Wait::Limit,
            Stall::Yield | Stall::Carrier if self.shortage.is_some() => Wait::Processor,
            // The flow works off a burst, such as the data that a retransmission has released.
            Stall::Yield => Wait::Unknown,
            Stall::Carrier if self.check.is_peer_window_full => Wait::PeerWindow,
            // A stalled flow is checked every second, so this one has not been allowed to run.
            Stall::Carrier if self.progress.stall.is_some() && now - self.since > CHECK_GAP_MAX => Wait::Unknown,
            Stall::Carrier if self.is_path_full(now) || self.check.undelivered.is_some() => Wait::Path,
            Stall::Carrier if self.pace.is_kept(now) => Wait::Pausing,
            Stall::Carrier => Wait::Burst,
        }
    }

    /// Attributes a silence that data from `sender` has ended.
    fn close_silence(&mut self, sender: End, now: Mono) {
        let wait = if sender == self.local { self.wait_before_sending(now) } else { self.wait_before_arrival(now) };

        let length = now - self.since;
        let is_response = self.last_sender == Some(End::Client) && sender == End::Server;
        // A server that has only confirmed a request, or finished a handshake, may still owe the result.
        let may_be_result = sender == End::Server && self.bytes() < BULK_BYTES;
        let bytes_max = self.bytes() + if may_be_result { ALERT_BYTES } else { CLOSING_BYTES };
        if !is_response && self.last_pause().is_none_or(|pause| pause.silence.length < length) {
            let silence = self.last_sender.map(|last_sender| Silence { last_sender, length });
            let if_last = self.wait_at_end();
            self.last_pause = silence.map(|silence| LastPause { counted_as: wait, if_last, silence, bytes_max });
        }

        if is_response && wait == Wait::Responding {
            self.ledger.spend_on_response(length);
            self.since = self.since.max(now);
        } else {
            self.close(wait, now);
        }
    }

    fn wait_before_sending(&mut self, now: Mono) -> Wait {
        if self.last_sender == Some(self.local) || self.pace.is_kept(now) {
            Wait::Pausing
        } else if self.has_crossed {
            // The turn is the local end's only once the other end has had the time to respond to everything.
            self.close_round_trip(Wait::Overlap, now);
            Wait::Pausing
        } else {
            Wait::Responding
        }
    }

    fn wait_before_arrival(&mut self, now: Mono) -> Wait {
        let is_too_soon = self.is_too_soon_for_response(now);

        if self.is_path_full(now) {
            self.wait_in(Stall::Carrier, now)
        } else if self.pace.is_kept(now) {
            Wait::Pausing
        } else if !is_too_soon && (self.last_sender == Some(self.local) || self.has_crossed) {
            let is_strict = now - self.since >= self.check.round_trip / 2;
            self.close_round_trip(if is_strict { Wait::RoundTrip } else { Wait::Overlap }, now);
            Wait::Late
        } else if self.local == End::Server && self.last_sender.is_none() {
            // The client's connection opens only with the target peer's reply, so its first request takes a round trip.
            self.close(Wait::RoundTrip, now.min(Mono::from_duration(self.check.round_trip)));
            Wait::Late
        } else if self.shortage.is_some() {
            Wait::Processor
        } else if is_too_soon {
            Wait::Overlap
        } else {
            Wait::Arriving
        }
    }

    /// Attributes the part of a silence that lies within one RTT after the local end's latest data.
    fn close_round_trip(&mut self, wait: Wait, now: Mono) {
        if let Some(sent_at) = self.sent_at {
            self.close(wait, now.min(sent_at + self.check.round_trip));
        }
    }

    fn close(&mut self, wait: Wait, until: Mono) {
        self.ledger.spend(wait, until - self.since);
        self.since = self.since.max(until);
    }
}
