//! The connections that carry a session where UDP is blocked. They take the agent's real relays and reverse connections
//! to the API port. A greeting with the caller's id replaces TLS, which the engine runs only on the kernel's sockets.

use arctic_core::{model::PeerId, routing::PeerPath};
use arctic_host::env::{BoxStream, EngineSetup, Net};
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf},
    sync::mpsc::UnboundedSender,
    time::timeout,
};

const GREETING: [u8; 8] = *b"SESSION ";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) type ToEngine = UnboundedSender<(PeerId, BoxStream)>;

pub(super) async fn connect(net: &dyn Net, setup: &EngineSetup, peer: PeerId, path: PeerPath) -> io::Result<BoxStream> {
    let connecting = async {
        for endpoint in if setup.detours.serves(peer) { &[] } else { &path.endpoints[..] } {
            if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, net.connect(endpoint)).await {
                return Ok(stream);
            }
        }
        timeout(2 * CONNECT_TIMEOUT, setup.detours.connect(peer)).await?
    };
    let mut stream = connecting.await?;
    stream.write_all(&[&GREETING[..], &setup.local.to_bytes()].concat()).await?;
    Ok(stream)
}

/// A connection to the API port. If it begins with the greeting, the engine gets it and the API sees its end.
pub(crate) struct Accepted {
    pub stream: BufReader<BoxStream>,
    /// It is `None` once the first bytes have been read.
    pub engine: Option<ToEngine>,
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.engine.is_some() {
            let is_session = ready!(Pin::new(&mut self.stream).poll_fill_buf(cx))?.starts_with(&GREETING);
            if let Some(engine) = self.engine.take().filter(|_| is_session) {
                Pin::new(&mut self.stream).consume(GREETING.len());
                let mut stream = std::mem::replace(&mut self.stream, BufReader::new(Box::new(tokio::io::empty())));
                tokio::spawn(async move {
                    let peer = PeerId::from_bytes(stream.read_u128().await.ok()?.to_be_bytes());
                    engine.send((peer, Box::new(stream))).ok()
                });
            }
        }
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
