//! Drives the IP tunnel of [`arctic_transport::iptun`] (dataplane.md §3).
//!
//! `driver` moves packets between the TUN device and the UDP sockets, which `ports` holds. `exchanges` lists the flows
//! that passed, and `probes` measures paths on demand.

mod driver;
mod exchanges;
mod ports;
mod probes;

pub(crate) use driver::Tunnel;
pub(crate) use probes::{TunnelProbe, measure_loss, measure_mtu};

use crate::lifecycle::{Lifecycle, Phase};
use arctic_core::model::{Rng, SigningKey};
use arctic_host::env::TunnelState;
use arctic_linux::{datagram::Datagrams, tun::Tun};
use arctic_transport::iptun::INNER_MTU;
use driver::{TunnelDriver, TunnelError};
use std::{convert::Infallible, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};

/// The number of probe requests that may wait for the IP tunnel's task.
pub(crate) const MAX_TUNNEL_PROBES: usize = 64;
/// The pause before the first restart of a failed IP tunnel. It doubles with each further failure (operations.md §2).
const TUNNEL_RETRY_FIRST: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to restart a failed IP tunnel.
const TUNNEL_RETRY_LONGEST: Duration = Duration::from_secs(60);

/// Runs the IP tunnel until a reload or shutdown, and restarts it whenever it fails.
pub(crate) async fn serve(
    tunnel: Tunnel,
    lifecycle: Lifecycle,
    key: SigningKey,
    rng: Rng,
    port: u16,
    state: watch::Sender<TunnelState>,
    probes: mpsc::Receiver<TunnelProbe>,
) {
    let mut driver = TunnelDriver::new(&tunnel, &key, rng, probes);
    let mut socket = None;
    let mut pause = TUNNEL_RETRY_FIRST;
    loop {
        let running = run(&tunnel, &mut driver, &mut socket, port, &state);
        let Some(Err(failed)) = lifecycle.run_until(Phase::is_retired, running).await else { break };
        if matches!(*state.borrow(), TunnelState::Ready { .. }) {
            pause = TUNNEL_RETRY_FIRST;
        }
        let reason = arctic_core::model::with_causes(&failed);
        state.send_if_modified(|known| {
            let now = TunnelState::Failed(reason.clone());
            std::mem::replace(known, now.clone()) != now
        });
        if matches!(failed, TunnelError::Socket(_)) {
            socket = None;
        }
        if lifecycle.run_until(Phase::is_retired, sleep(pause)).await.is_none() {
            break;
        }
        pause = (pause * 2).min(TUNNEL_RETRY_LONGEST);
    }
    state.send_replace(TunnelState::Off);
}

async fn run(
    tunnel: &Tunnel,
    driver: &mut TunnelDriver,
    socket: &mut Option<Datagrams>,
    port: u16,
    state: &watch::Sender<TunnelState>,
) -> Result<Infallible, TunnelError> {
    // The socket outlives the TUN device, so that path probes always find an open port.
    let socket = match socket {
        Some(socket) => socket,
        none => none
            .insert(Datagrams::bind(port, tunnel.host.own_mark).map_err(|source| TunnelError::Bind { port, source })?),
    };
    let device = Tun::create(INNER_MTU).map_err(TunnelError::Device)?;
    state.send_replace(driver.state(&device));
    driver.carry(tunnel, socket, &device, state).await
}
