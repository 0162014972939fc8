//! Drives the IP tunnel of [`arctic_transport::iptun`] (dataplane.md §3).
//!
//! `drive` moves packets between the TUN device and the UDP socket, and `exchanges` lists the flows that passed.

mod driver;
mod exchanges;

use super::{
    Core,
    echo::TunnelQuestion,
    limits::{TUNNEL_RETRY_FIRST, TUNNEL_RETRY_LONGEST},
};
use arctic_core::model::{Rng, SigningKey};
use arctic_host::env::TunnelState;
use arctic_linux::{datagram::Datagrams, tun::Tun};
use arctic_transport::iptun::INNER_MTU;
use std::{convert::Infallible, io, sync::Arc};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};

/// Why the tunnel does not run.
#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error("port {port}/udp for other engines cannot be bound: free it, or set IPTUN_PORT")]
    Bind { port: u16, source: io::Error },
    #[error("cannot make the device of the IP tunnel")]
    Device(#[source] io::Error),
    #[error("the device of the IP tunnel is gone")]
    DeviceGone(#[source] io::Error),
    #[error("the socket of the IP tunnel failed")]
    Socket(#[source] io::Error),
}

/// Runs the tunnel until the engine retires, and starts it again whenever it fails.
pub(super) async fn serve(
    core: Arc<Core>,
    key: SigningKey,
    rng: Rng,
    port: u16,
    state: watch::Sender<TunnelState>,
    questions: mpsc::Receiver<TunnelQuestion>,
) {
    let mut driver = driver::TunnelDriver::new(&core, &key, rng, questions);
    let mut socket = None;
    let mut pause = TUNNEL_RETRY_FIRST;
    loop {
        let running = run(&core, &mut driver, &mut socket, port, &state);
        let Some(Err(failed)) = core.retired.run_until_cancelled(running).await else { break };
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
        if core.retired.run_until_cancelled(sleep(pause)).await.is_none() {
            break;
        }
        pause = (pause * 2).min(TUNNEL_RETRY_LONGEST);
    }
    state.send_replace(TunnelState::Off);
}

async fn run(
    core: &Arc<Core>,
    driver: &mut driver::TunnelDriver,
    socket: &mut Option<Datagrams>,
    port: u16,
    state: &watch::Sender<TunnelState>,
) -> Result<Infallible, TunnelError> {
    // The socket outlives the device, so that path probes always meet an open port.
    let socket = match socket {
        Some(socket) => socket,
        none => none.insert(Datagrams::bind(port, core.own_mark).map_err(|source| TunnelError::Bind { port, source })?),
    };
    let device = Tun::create(INNER_MTU).map_err(TunnelError::Device)?;
    let (name, index) = (device.name().to_owned(), device.index());
    state.send_replace(TunnelState::Ready { device: name, index, silent: driver.silent() });
    driver.carry(core, socket, &device, state).await
}
