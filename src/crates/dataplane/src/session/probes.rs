//! Measures the path that IP packets take to a peer, for `arctic ping` and `arctic doctor`.

use super::Driver;
use crate::platform::Platform;
use arctic_host::env::{TunnelLoss, TunnelMtu};
use arctic_transport::{datagrams::DatagramMtu, iptun::INNER_MTU};
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

/// How long `measure_mtu` waits for path MTU discovery. The discovery itself continues after this time.
const MTU_TIMEOUT: Duration = Duration::from_secs(5);
const MTU_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The number of probes that every measurement of loss sends, and the number that follow if one of them was lost.
const FIRST_PROBES: u32 = 40;
const FURTHER_PROBES: u32 = 160;
const PROBE_SPACING: Duration = Duration::from_millis(2);
/// How long a measurement of loss waits for its first response, and for each further one.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const NEXT_RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

impl Driver {
    /// Tests the MTU of a direct path again. `mark` is the fwmark of the agent's sockets.
    pub(crate) async fn measure_mtu(&self, platform: &Platform, mark: u32) -> Option<TunnelMtu> {
        let remote = self.report()?.preferred()?.path.remote()?;
        self.with_session(|session| session.recheck_mtu(self.now()));
        self.wake();
        let settled = async {
            loop {
                sleep(MTU_CHECK_INTERVAL).await;
                if let Some(mtu) = self.with_session(|session| session.datagram_mtu()).filter(|mtu| mtu.is_settled) {
                    return mtu;
                }
            }
        };
        let DatagramMtu { inner, udp_payload, .. } = timeout(MTU_TIMEOUT, settled).await.ok()?;
        let outer = udp_payload + if remote.is_ipv4() { 20 + 8 } else { 40 + 8 };
        // The path is a black hole if the kernel still assumes a larger MTU, because then the probes have caused no ICMP error.
        let is_black_hole =
            inner < INNER_MTU && platform.path_mtu(remote, mark).is_ok_and(|known| known > outer.into());
        Some(TunnelMtu { inner, outer, is_black_hole })
    }

    /// Handles `EMSGSIZE`: restarts MTU discovery if the refused size used to fit. A larger datagram was only an MTU probe.
    pub(super) fn handle_too_big(&self, bytes: usize) {
        self.with_session(|session| {
            let DatagramMtu { udp_payload, is_settled, .. } = session.datagram_mtu();
            if is_settled && bytes <= udp_payload.into() {
                session.recheck_mtu(self.now());
            }
        });
    }

    pub(crate) async fn measure_loss(&self) -> Option<TunnelLoss> {
        let first = self.send_series(FIRST_PROBES).await?;
        let further = if first.lost > 0 { self.send_series(FURTHER_PROBES).await } else { None };
        Some(further.map_or(first, |more| TunnelLoss { sent: first.sent + more.sent, lost: first.lost + more.lost }))
    }

    /// Sends `count` probes. Those after the last answered one are not counted, because they may only be late.
    async fn send_series(&self, count: u32) -> Option<TunnelLoss> {
        let mut responses = JoinSet::new();
        for number in 1..=count {
            let response = timeout(FIRST_RESPONSE_TIMEOUT, self.echo()).await.ok()?;
            responses.spawn(async move { response.await.map(|_| number) });
            sleep(PROBE_SPACING).await;
        }
        let (mut sent, mut answered, mut limit) = (0, 0, FIRST_RESPONSE_TIMEOUT);
        while let Ok(Some(Ok(Ok(number)))) = timeout(limit, responses.join_next()).await {
            (sent, answered, limit) = (sent.max(number), answered + 1, NEXT_RESPONSE_TIMEOUT);
        }
        (answered > 0).then(|| TunnelLoss { sent, lost: sent - answered })
    }
}
