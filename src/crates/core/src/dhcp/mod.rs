//! A DHCPv4 client (RFC 2131) that leases one address for one interface and requests no other configuration.
//!
//! The client does no I/O: `handle_*` methods take input, and `poll_*` methods return output. A message that does not
//! match the outstanding request changes nothing.

mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod message;
#[cfg(test)]
mod tests;

pub use frame::To;
pub use message::{Answering, Asking, Malformed, Question, ServerMessage};

use crate::model::{Mono, Rng};
use crate::routing::is_routable_host;
use ipnet::Ipv4Net;
use std::{collections::VecDeque, net::Ipv4Addr, time::Duration};

/// The delay before the first retransmit of an unanswered DHCP message. It doubles with each further retransmit (RFC
/// 2131 §4.1).
const PAUSE_FIRST: Duration = Duration::from_secs(4);
/// The longest backoff between two retransmits of an unanswered DHCP message.
const PAUSE_LONGEST: Duration = Duration::from_secs(64);
/// The maximum random amount by which the backoff before a DHCP retransmit is shortened or lengthened.
const JITTER: Duration = Duration::from_secs(1);
/// How many DHCPREQUESTs are sent for an offered address before discovery starts again.
const REQUESTS_MAX: u32 = 4;
/// The delay before discovery restarts after a DHCPNAK.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The delay before discovery restarts after the client declined an address that is in use (RFC 2131 §3.1, step 5).
const DECLINED_PAUSE: Duration = Duration::from_secs(10);
/// The delay before a DHCP message that could not be sent is retried.
const UNSENT_PAUSE: Duration = Duration::from_secs(1);
/// The minimum DHCP lease time. Shorter leases are rounded up, so that a server cannot make the client send requests
/// constantly.
const LEASE_MIN: Duration = Duration::from_secs(20);
const RENEWAL_MIN: Duration = Duration::from_secs(5);
/// The longest DHCP lease time that the client uses. A longer or infinite lease is shortened to this value.
const LEASE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The minimum interval between two requests to renew a DHCP lease.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(60);

/// A DHCP lease of one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The leased address with its prefix length.
    pub address: Ipv4Net,
    pub server: Ipv4Addr,
    /// The MAC address from which the DHCP lease was received, and to which renewal requests are sent.
    server_mac: [u8; 6],
    renew_at: Mono,
    rebind_at: Mono,
    pub until: Mono,
}

/// Why the DHCP client ignored a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    #[error("the frame does not contain a message from a DHCP server")]
    Frame,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the DHCP message belongs to another transaction")]
    Transaction,
    #[error("the DHCP message is for another host")]
    Mac,
    #[error("the DHCP message is not from the server that the client selected")]
    Server,
    #[error("the client does not expect this type of DHCP message in its current state")]
    Unexpected,
    #[error("{0} is not a valid host address")]
    Address(Ipv4Addr),
    #[error("the DHCP reply has no subnet mask or no lease time")]
    Incomplete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The DHCP client is waiting for an offer from any server.
    Selecting,
    Requesting {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
    Bound(Lease),
    /// The DHCP client is renewing: it asks the server that granted the lease to extend it.
    Renewing(Lease),
    /// The DHCP client is rebinding: it broadcasts requests so that any server can extend the lease.
    Rebinding(Lease),
    /// The DHCP client has released its lease and sends nothing more.
    Released,
}

/// The DHCP client for one interface.
#[derive(Debug)]
pub struct Client {
    mac: [u8; 6],
    state: State,
    transaction: u32,
    /// When the DHCP client began its current attempt to acquire or renew a lease.
    began: Mono,
    /// The `secs` value of the last DHCPDISCOVER, which the DHCPREQUEST must repeat (RFC 2131 §4.4.1).
    seconds: u16,
    /// The number of DHCP messages that were sent without a response in the current exchange.
    attempts: u32,
    due: Mono,
    frames: VecDeque<Vec<u8>>,
}

impl Client {
    /// Creates a DHCP client. Its first timeout is due immediately, and makes it send a DHCPDISCOVER.
    pub fn new(mac: [u8; 6], now: Mono) -> Self {
        let (state, frames) = (State::Selecting, VecDeque::new());
        Self { mac, state, transaction: 0, began: now, seconds: 0, attempts: 0, due: now, frames }
    }

    /// Returns the DHCP lease that the interface may currently use.
    pub fn lease(&self) -> Option<&Lease> {
        match &self.state {
            State::Bound(lease) | State::Renewing(lease) | State::Rebinding(lease) => Some(lease),
            State::Selecting | State::Requesting { .. } | State::Released => None,
        }
    }

    /// Returns the next Ethernet frame that the DHCP client wants to send.
    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        self.frames.pop_front()
    }

    /// Returns when the DHCP client's `handle_timeout` must be called next.
    pub fn poll_timeout(&self) -> Mono {
        self.due
    }

    pub fn handle_timeout(&mut self, now: Mono, rng: &mut Rng) {
        if now < self.due {
            return;
        }
        match self.state {
            State::Released => return self.due = now + LEASE_MAX,
            State::Bound(lease) | State::Renewing(lease) | State::Rebinding(lease) if now >= lease.until => {
                self.begin(now)
            }
            State::Bound(lease) if now < lease.rebind_at => {
                self.begin(now);
                self.state = State::Renewing(lease);
            }
            State::Bound(lease) | State::Renewing(lease) if now >= lease.rebind_at => {
                self.state = State::Rebinding(lease)
            }
            State::Requesting { .. } if self.attempts >= REQUESTS_MAX => self.begin(now),
            _ => {}
        }
        self.transmit(now, rng);
    }

    /// Schedules an early retransmit of a DHCP message that could not be sent because the link was down.
    pub fn handle_unsent(&mut self, now: Mono) {
        if self.attempts > 0 {
            self.due = self.due.min(now + UNSENT_PAUSE);
        }
    }

    /// Passes a received Ethernet frame to the DHCP client. A rejected frame leaves the client's state unchanged.
    pub fn handle_frame(&mut self, now: Mono, frame: &[u8], rng: &mut Rng) -> Result<(), Reject> {
        let (from, bytes) = frame::unwrap(frame).ok_or(Reject::Frame)?;
        let answer = ServerMessage::decode(bytes)?;
        if answer.transaction != self.transaction || self.attempts == 0 {
            return Err(Reject::Transaction);
        }
        if answer.mac != self.mac {
            return Err(Reject::Mac);
        }
        // The address that was requested, and the server that was asked.
        let (address, server) = match self.state {
            State::Selecting if answer.kind == Answering::Offer => {
                lease_of(&answer, from, now)?;
                self.state = State::Requesting { address: answer.address, server: answer.server };
                self.attempts = 0;
                self.transmit(now, rng);
                return Ok(());
            }
            State::Requesting { address, server } => (address, server),
            State::Renewing(lease) => (lease.address.addr(), lease.server),
            // While rebinding, any server may respond.
            State::Rebinding(lease) => (lease.address.addr(), answer.server),
            _ => return Err(Reject::Unexpected),
        };
        match answer.kind {
            Answering::Offer => return Err(Reject::Unexpected),
            _ if answer.server != server => return Err(Reject::Server),
            Answering::Nak => {
                self.begin(now);
                self.due = now + REFUSED_PAUSE;
            }
            Answering::Ack if answer.address != address => return Err(Reject::Address(answer.address)),
            Answering::Ack => {
                let lease = lease_of(&answer, from, now)?;
                (self.state, self.attempts, self.due) = (State::Bound(lease), 0, lease.renew_at);
            }
        }
        Ok(())
    }

    /// Declines the leased address because another host uses it, and restarts DHCP discovery after a delay.
    pub fn handle_conflict(&mut self, address: Ipv4Addr, now: Mono, rng: &mut Rng) {
        let Some(lease) = self.lease().copied().filter(|lease| lease.address.addr() == address) else { return };
        self.begin(now);
        self.transaction = new_transaction(rng);
        let (requested, server) = (Some(address), Some(lease.server));
        let question = Question { requested, server, seconds: 0, ..self.question(Asking::Decline, now) };
        self.send(To::ALL, &question);
        self.due = now + DECLINED_PAUSE;
    }

    /// Handles the host's resume from suspend. The time spent suspended is uncertain, so the client immediately asks
    /// whether its DHCP lease is still valid.
    pub fn handle_wake(&mut self, now: Mono, rng: &mut Rng) {
        if let Some(lease) = self.lease().copied() {
            self.begin(now);
            self.state = State::Rebinding(lease);
            self.transmit(now, rng);
        }
    }

    /// Releases the DHCP lease, and queues a DHCPRELEASE as the last frame to send.
    pub fn handle_release(&mut self, now: Mono, rng: &mut Rng) {
        if let Some(lease) = self.lease().copied() {
            self.transaction = new_transaction(rng);
            let question = Question {
                server: Some(lease.server),
                from: lease.address.addr(),
                ..self.question(Asking::Release, now)
            };
            let to = To { mac: lease.server_mac, address: lease.server };
            self.send(to, &question);
        }
        self.state = State::Released;
        self.due = now + LEASE_MAX;
    }

    /// Resets the DHCP client to the start of discovery, as if it had never had a lease.
    fn begin(&mut self, now: Mono) {
        (self.state, self.began, self.attempts, self.due) = (State::Selecting, now, 0, now);
    }

    fn transmit(&mut self, now: Mono, rng: &mut Rng) {
        // A DHCPREQUEST reuses the transaction ID of the offer that it accepts (RFC 2131 §4.4.1).
        if self.attempts == 0 && !matches!(self.state, State::Requesting { .. }) {
            self.transaction = new_transaction(rng);
        }
        let (question, to) = match self.state {
            State::Selecting => {
                let question = self.question(Asking::Discover, now);
                self.seconds = question.seconds;
                (question, To::ALL)
            }
            State::Requesting { address, server } => {
                let (requested, server) = (Some(address), Some(server));
                (Question { requested, server, ..self.question(Asking::Request, now) }, To::ALL)
            }
            State::Renewing(lease) => {
                let from = lease.address.addr();
                let to = To { mac: lease.server_mac, address: lease.server };
                (Question { from, ..self.question(Asking::Request, now) }, to)
            }
            State::Rebinding(lease) => {
                let from = lease.address.addr();
                (Question { from, ..self.question(Asking::Request, now) }, To::ALL)
            }
            State::Bound(_) | State::Released => return,
        };
        self.send(to, &question);
        self.due = match self.state {
            State::Renewing(lease) => now + renewal_retry_delay(now, lease.rebind_at),
            State::Rebinding(lease) => now + renewal_retry_delay(now, lease.until),
            _ => now + pause(self.attempts, rng),
        };
        self.attempts = self.attempts.saturating_add(1);
    }

    fn question(&self, kind: Asking, now: Mono) -> Question {
        let seconds = u16::try_from(now.saturating_since(self.began).as_secs()).unwrap_or(u16::MAX);
        Question {
            kind,
            transaction: self.transaction,
            seconds: if matches!(self.state, State::Requesting { .. }) { self.seconds } else { seconds },
            mac: self.mac,
            from: Ipv4Addr::UNSPECIFIED,
            requested: None,
            server: None,
        }
    }

    fn send(&mut self, to: To, question: &Question) {
        self.frames.push_back(frame::wrap(to, self.mac, question.from, &question.encode()));
    }
}

fn new_transaction(rng: &mut Rng) -> u32 {
    u32::from_be_bytes(rng.bytes())
}

fn pause(attempts: u32, rng: &mut Rng) -> Duration {
    let doubled = PAUSE_FIRST.saturating_mul(2u32.saturating_pow(attempts)).min(PAUSE_LONGEST);
    let jitter = u64::try_from(2 * JITTER.as_millis()).unwrap_or(0);
    doubled - JITTER + Duration::from_millis(rng.below(jitter))
}

/// Returns the delay before a request to renew a DHCP lease is retransmitted (RFC 2131 §4.4.5). It is half of the time
/// until `end` and at least 60 s, but does not go past `end`, which is when rebinding starts or the lease expires.
fn renewal_retry_delay(now: Mono, end: Mono) -> Duration {
    let rest = end.saturating_since(now);
    (rest / 2).max(RENEWAL_PAUSE_MIN).min(rest.max(JITTER))
}

fn lease_of(answer: &ServerMessage, server_mac: [u8; 6], now: Mono) -> Result<Lease, Reject> {
    let address = answer.address;
    if !is_routable_host(address.into()) {
        return Err(Reject::Address(address));
    }
    let (Some(prefix), Some(lease_s)) = (answer.prefix, answer.lease_s) else { return Err(Reject::Incomplete) };
    let net = Ipv4Net::new(address, prefix).map_err(|_| Reject::Incomplete)?;
    let alone = prefix >= 31;
    if prefix == 0 || !alone && (address == net.network() || address == net.broadcast()) {
        return Err(Reject::Address(address));
    }
    let whole = Duration::from_secs(lease_s.into()).clamp(LEASE_MIN, LEASE_MAX);
    let told = |seconds: Option<u32>| seconds.map(|s| Duration::from_secs(s.into()));
    let renew = told(answer.renewal_s).filter(|t| *t < whole).unwrap_or(whole / 2).max(RENEWAL_MIN);
    let rebind = told(answer.rebinding_s).filter(|t| (renew..whole).contains(t)).unwrap_or(whole / 8 * 7).max(renew);
    Ok(Lease {
        address: net,
        server: answer.server,
        server_mac,
        renew_at: now + renew,
        rebind_at: now + rebind,
        until: now + whole,
    })
}
