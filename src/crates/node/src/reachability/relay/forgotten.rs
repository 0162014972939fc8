//! Finds a relayed connection that one of its ends has given up, so that the old process of a reload does not wait for it.
//!
//! If that end's TCP reset is lost during an outage, the relay still considers the connection open. A NAT that has removed its
//! mapping then silently drops the relay's probes, and the kernel would keep probing for 15 minutes.

use arctic_core::model::PeerId;
use std::{collections::BTreeSet, io, time::Duration};
use tokio::{sync::watch, time::sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a connection must go unacknowledged to count as dead. It is twice the time that a host needs to notice a dead peer.
const SILENT_FOR: Duration = Duration::from_secs(60);
const UNANSWERED_MIN: u8 = 2;

/// Returns an error once `peer` appears to have given up a relayed connection, and never returns otherwise.
///
/// `reached` holds the peers that respond to the new process of a reload. If `peer` is among them for a whole minute, the
/// network works. If this connection's retransmits and probes get no acknowledgement in that minute, it must be dead.
/// `silence` comes from [`arctic_host::env::Net::watch_silence`], and returns the time since the last acknowledgement and
/// the number of retransmits and probes since then.
pub(super) async fn forgotten(
    peer: PeerId,
    silence: impl Fn() -> Option<(Duration, u8)>,
    mut reached: watch::Receiver<BTreeSet<PeerId>>,
) -> io::Error {
    while reached.wait_for(|reached| reached.contains(&peer)).await.is_ok()
        && let Some((_, before)) = silence()
    {
        for checks in 1.. {
            sleep(CHECK_INTERVAL).await;
            let (watched, (silent, unanswered)) = (CHECK_INTERVAL * checks, silence().unwrap_or_default());
            if unanswered == 0 || silent < watched || !reached.borrow().contains(&peer) {
                break;
            }
            if watched >= SILENT_FOR && unanswered.saturating_sub(before) >= UNANSWERED_MIN {
                return io::Error::new(io::ErrorKind::TimedOut, format!("{peer} responds, but not on this connection"));
            }
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, timeout};

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_ends_only_while_its_peer_responds() {
        let (peer, began) = (PeerId::from_bytes([1; 16]), Instant::now());
        let reached = watch::Sender::new(BTreeSet::from([peer]));
        let silence = || Some((began.elapsed(), (began.elapsed().as_secs() / 10) as u8));
        let mut ended = Box::pin(forgotten(peer, silence, reached.subscribe()));
        for (responds, seconds, ends) in [(true, 30, false), (false, 600, false), (true, 55, false), (true, 10, true)] {
            reached.send_replace(BTreeSet::from_iter(responds.then_some(peer)));
            assert_eq!(timeout(Duration::from_secs(seconds), &mut ended).await.is_ok(), ends);
        }
        let lossy = || Some((Duration::from_secs(1), (began.elapsed().as_secs() % 7) as u8));
        assert!(timeout(100 * SILENT_FOR, forgotten(peer, lossy, reached.subscribe())).await.is_err());
    }
}
