//! Paces the automatic handshakes of a fleet, most of which pass through the same anchor.

use super::Member;
use arctic_core::model::{Endpoint, Mono, OrderBy, PeerId};
use std::time::Duration;

/// The limit on concurrent handshakes with peers that no anchor reports as alive. Such peers are probably offline.
const UNREPORTED_AT_ONCE_MAX: usize = 2;
/// How long the handshake with a vouched peer is delayed, to give an anchor time to report that peer.
const REPORT_WAIT: Duration = Duration::from_secs(3);
/// How long one peer of a pair waits for the other to start the handshake, so that they do not both start one.
const YIELD_FOR: Duration = Duration::from_secs(30);
/// The average gap between the members' handshakes with a new peer, which accepts only a few requests at a time from one relay.
const SPACING_MS: u64 = 150;
/// A relayed handshake that takes longer than this indicates overload. The next one is delayed by the excess, up to `PAUSE_MAX`.
const USUAL_TIME: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The one relayed handshake that is running, and its start.
    relayed: Option<(PeerId, Mono)>,
    paused_until: Mono,
}

impl Member {
    /// Returns at most `room` handshakes to begin now. The driver must ask again every second.
    pub fn due_handshakes(&mut self, room: usize, now: Mono) -> Vec<(PeerId, Vec<Endpoint>)> {
        let Self { gossip, attempts, id, pacing, .. } = self;
        let Some(size) = gossip.fleet_size() else { return attempts.take_due(room, now) };
        if let Some((_, began)) = pacing.relayed.take_if(|(peer, _)| attempts.running().all(|other| other != *peer)) {
            pacing.paused_until = now + (now - began).saturating_sub(USUAL_TIME).min(PAUSE_MAX);
        }
        // Both members of a pair draw the same number, which decides who begins and when.
        let draw = |peer| random_part(*id) ^ random_part(peer);
        let yields = |peer| (*id > peer) == draw(peer).count_ones().is_multiple_of(2);
        let mut waiting = attempts.waiting(now);
        waiting.order_by_key(|(peer, _)| (yields(*peer), draw(*peer)));
        let mut unreported = attempts.running().filter(|peer| !gossip.is_reported(*peer)).count();
        let mut due = vec![];
        for (peer, waited) in waiting {
            let turn = if yields(peer) {
                YIELD_FOR
            } else {
                Duration::from_millis(draw(peer) % (u64::from(size) * SPACING_MS))
            };
            if due.len() == room {
                break;
            } else if !gossip.is_reported(peer) {
                if waited < REPORT_WAIT || unreported >= UNREPORTED_AT_ONCE_MAX {
                    continue;
                }
                unreported += 1;
            } else if gossip.is_reported_closed(peer) {
                if waited < turn || pacing.relayed.is_some() || now < pacing.paused_until {
                    continue;
                }
                pacing.relayed = Some((peer, now));
            }
            due.extend(attempts.start(peer));
        }
        due
    }
}

/// Returns the last 48 bits of a peer id, which are random.
fn random_part(peer: PeerId) -> u64 {
    u128::from_be_bytes(peer.to_bytes()) as u64 & ((1 << 48) - 1)
}
