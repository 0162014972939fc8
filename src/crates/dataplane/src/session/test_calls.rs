//! Sends and reflects the packets of `arctic perf --call`.
//!
//! Every call begins inside the session, which tells the peer its token. Outside a session, an agent reflects only packets
//! with such a token, only as many as one call has, and never with more bytes than it received.

use super::Sessions;
use arctic_core::{
    model::{Call, InterfaceId, LocalPort, Mono, Path, PeerId, Rng, Way, lock},
    wire::test_call::{ARRIVALS_MAX, TestPacket, Token, Trip},
};
use arctic_host::env::EchoError;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

const CALL_MAX: Duration = Duration::from_secs(60);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const IP_AND_UDP_BYTES: usize = 28;
/// The flow ID of test calls. It cannot collide with a flow of the IP tunnel, whose IDs are smaller.
const FLOW: u64 = 1 << 32;

/// How a test packet travels.
#[derive(Clone, Copy)]
pub(super) enum Line {
    Session(PeerId),
    Direct { port: LocalPort, uplink: Option<InterfaceId>, way: Way },
}

pub(super) struct TestCalls {
    rng: Rng,
    outgoing: Option<Outgoing>,
    /// The latest call of each peer.
    incoming: BTreeMap<PeerId, Incoming>,
}

#[derive(Clone)]
struct Outgoing {
    token: Token,
    began: Mono,
    trips: watch::Sender<Vec<Trip>>,
}

struct Incoming {
    token: Token,
    began: Mono,
    replies_left: usize,
    arrivals: Vec<(u32, u32)>,
}

impl TestCalls {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rng, outgoing: None, incoming: BTreeMap::new() }
    }

    fn begin(&mut self, now: Mono) -> Outgoing {
        let token = ((u128::from(self.rng.u64()) << 64) | u128::from(self.rng.u64())).to_be_bytes();
        self.outgoing.insert(Outgoing { token, began: now, trips: watch::Sender::default() }).clone()
    }

    /// Records a request and returns its reply, if the call is known. A request inside the session with `sender` can begin a
    /// call.
    fn reflect(&mut self, now: Mono, sender: Option<PeerId>, request: &TestPacket) -> Option<TestPacket> {
        let TestPacket { token, number, .. } = *request;
        self.incoming.retain(|_, call| now - call.began < CALL_MAX);
        if let Some(peer) = sender.filter(|peer| self.incoming.get(peer).is_none_or(|call| call.token != token)) {
            let replies_left = Call::VOICE.packets_within(CALL_MAX);
            self.incoming.insert(peer, Incoming { token, began: now, replies_left, arrivals: vec![] });
        }
        let call = self.incoming.values_mut().find(|call| call.token == token)?;
        call.replies_left = call.replies_left.checked_sub(1)?;
        call.arrivals.insert(0, (number, micros(now - call.began)));
        call.arrivals.truncate(ARRIVALS_MAX);
        Some(TestPacket { token, number, arrivals: call.arrivals.clone() })
    }

    fn handle_reply(&self, now: Mono, reply: &TestPacket) {
        let Some(call) = self.outgoing.as_ref().filter(|call| call.token == reply.token) else { return };
        call.trips.send_modify(|trips| {
            for &(number, at) in &reply.arrivals {
                let Some(trip) = trips.get_mut(number as usize) else { continue };
                trip.reflected.get_or_insert(at);
                if number == reply.number {
                    trip.returned.get_or_insert(micros(now - call.began));
                }
            }
        });
    }
}

fn micros(time: Duration) -> u32 {
    time.as_micros().try_into().unwrap_or(u32::MAX)
}

impl Sessions {
    /// Starts a call, and waits until the peer answers. The call ends when the result is dropped.
    pub(crate) async fn start_test_call(
        self: &Arc<Self>,
        peer: PeerId,
        is_direct: bool,
    ) -> Result<watch::Receiver<Vec<Trip>>, EchoError> {
        let call = lock(&self.test_calls).begin(self.now());
        let mut trips = call.trips.subscribe();
        let is_answered = tokio::select! {
            biased;
            _ = trips.wait_for(|trips| trips.iter().any(|trip| trip.returned.is_some())) => true,
            _ = timeout(ANSWER_TIMEOUT, self.send_requests(Line::Session(peer), &call)) => false,
        };
        if !is_answered {
            return Err(EchoError::Silent("the peer does not answer the test call".to_owned()));
        }
        let line = match self.report(peer).and_then(|report| Some(report.preferred()?.path)) {
            _ if !is_direct => Line::Session(peer),
            Some(Path::Udp { uplink, local, port, remote }) => {
                Line::Direct { port, uplink, way: Way { remote, local } }
            }
            _ => return Err(EchoError::Off("UDP does not reach the peer directly")),
        };
        let sessions = self.clone();
        self.spawn(async move { _ = timeout(CALL_MAX, sessions.send_requests(line, &call)).await });
        Ok(trips)
    }

    async fn send_requests(self: &Arc<Self>, line: Line, call: &Outgoing) {
        let bytes = Call::VOICE.bytes - if matches!(line, Line::Direct { .. }) { IP_AND_UDP_BYTES } else { 0 };
        let mut timer = interval(Call::VOICE.interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        timer.tick().await;
        while !call.trips.is_closed() {
            let number = call.trips.borrow().len() as u32;
            let trip = Trip { sent: micros(self.now() - call.began), reflected: None, returned: None };
            call.trips.send_modify(|trips| trips.push(trip));
            self.send_test_packet(line, &TestPacket { token: call.token, number, arrivals: vec![] }.encode(bytes));
            timer.tick().await;
        }
    }

    pub(super) fn receive_test_packet(self: &Arc<Self>, line: Line, datagram: &[u8]) {
        let Some(packet) = TestPacket::decode(datagram) else { return };
        if !packet.arrivals.is_empty() {
            return lock(&self.test_calls).handle_reply(self.now(), &packet);
        }
        let sender = if let Line::Session(peer) = line { Some(peer) } else { None };
        // The source address of plain UDP can be forged, so the reply goes only to where the caller is known to be.
        if let Line::Direct { way, .. } = line {
            let caller = lock(&self.test_calls)
                .incoming
                .iter()
                .find_map(|(peer, call)| (call.token == packet.token).then_some(*peer));
            let paths = caller.and_then(|peer| self.report(peer)).unwrap_or_default().paths;
            if !paths.iter().filter_map(|known| known.path.remote()).any(|remote| remote.ip() == way.remote.ip()) {
                return;
            }
        }
        let reply = lock(&self.test_calls).reflect(self.now(), sender, &packet);
        if let Some(reply) = reply {
            self.send_test_packet(line, &reply.encode(datagram.len().min(Call::VOICE.bytes)));
        }
    }

    /// Sends a test packet and ignores errors, which show as loss. It gets no class, so the session must detect the call by
    /// itself.
    fn send_test_packet(self: &Arc<Self>, line: Line, packet: &[u8]) {
        match line {
            Line::Session(peer) => {
                let Some(driver) = self.driver(peer) else { return };
                _ = driver.tell(|peer, now| peer.send_datagram(now, packet, FLOW, false));
            }
            Line::Direct { port, uplink, way } => {
                let Some(socket) = self.sockets.get(port) else { return };
                _ = socket.with_options(None, None, |udp| udp.send(uplink, way, 0, packet, packet.len()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::UnixTime;

    #[test]
    fn plain_udp_is_reflected_only_within_a_call_that_a_peer_has_begun() {
        let (mut calls, now) = (TestCalls::new(Rng::from_seed([1; 32])), Mono::default());
        let peer = Some(PeerId::mint(UnixTime::from_secs(1), &mut calls.rng));
        let mut reflects = |now, sender, token| {
            calls.reflect(now, sender, &TestPacket { token: [token; 16], number: 0, arrivals: vec![] }).is_some()
        };
        assert!(!reflects(now, None, 1) && reflects(now, peer, 1) && !reflects(now, None, 2));
        assert_eq!((0..10_000).filter(|_| reflects(now, None, 1)).count(), 2999);
        assert!(reflects(now, peer, 2) && !reflects(now + CALL_MAX, None, 2));
    }
}
