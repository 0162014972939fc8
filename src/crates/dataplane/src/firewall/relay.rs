//! Lets a process that drains after a reload ask the firewall through its successor, which has the device by then.
//!
//! The socket's name is abstract, so each network namespace has its own. Any user can bind or connect to such a name, and
//! therefore both ends check that the other has their own user id.

use super::{
    Firewall,
    probe::{Probe, Verdict},
};
use arctic_host::system::own_user;
use serde::{Serialize, de::DeserializeOwned};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

const SOCKET: &str = "\0arctic-firewall-1";
const MESSAGE_BYTES_MAX: u64 = 1024;
/// How long the successor may take in addition to the wait for the verdict.
const RESPONSE_WITHIN: Duration = Duration::from_secs(2);
/// The pause after a failure to bind the socket or to accept a connection.
const RETRY: Duration = Duration::from_secs(1);

/// Answers the questions of earlier processes.
pub(super) async fn serve(firewall: &Arc<Firewall>) {
    let listener = loop {
        match UnixListener::bind(SOCKET) {
            Ok(listener) => break listener,
            Err(e) => tracing::debug!("cannot listen for the firewall probes of earlier agent processes: {e}"),
        }
        sleep(RETRY).await;
    };
    loop {
        match listener.accept().await {
            Ok((stream, _)) if check_user(&stream).is_ok() => {
                let asked = firewall.clone();
                firewall.lifecycle.spawn_background(async move { drop(answer(&asked, stream).await) });
            }
            Ok(_) => {}
            Err(_) => sleep(RETRY).await,
        }
    }
}

async fn answer(firewall: &Firewall, mut stream: UnixStream) -> io::Result<()> {
    let (probe, patience) = receive(&mut stream).await?;
    send(&mut stream, &firewall.ask_here(probe, patience).await?).await
}

/// Does [`Firewall::ask_here`] in the process that has the device.
pub(super) async fn ask(probe: Probe, patience: Duration) -> io::Result<Option<Verdict>> {
    let exchange = async {
        let mut stream = UnixStream::connect(SOCKET).await?;
        check_user(&stream)?;
        send(&mut stream, &(probe, patience)).await?;
        receive(&mut stream).await
    };
    timeout(patience + RESPONSE_WITHIN, exchange).await?
}

fn check_user(stream: &UnixStream) -> io::Result<()> {
    if stream.peer_cred()?.uid() == own_user() { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Sends the only message in this direction.
async fn send(stream: &mut UnixStream, message: &(impl Serialize + Sync)) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut message = vec![];
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
    Ok(serde_json::from_slice(&message)?)
}
