//! Carries the frames of one channel. Each side makes its requests on an HTTP/2 connection of its own, and the channel
//! interleaves the two, so it does not matter which side dialled.

use arctic_core::wire::channel::{Frame, HEAD_BYTES, PAYLOAD_MAX_BYTES};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{io, time::Duration};
use tokio::{
    io::{
        AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, copy, duplex, sink,
        split,
    },
    sync::mpsc,
    time::timeout,
};

/// The limit on bytes that wait between a channel and one of its HTTP/2 connections.
const BUFFER_BYTES: usize = 64 * 1024;
/// The limit on frames, other than those of HTTP/2, that wait to be sent.
const CONTROL_FRAMES_MAX: usize = 64;
/// How long a channel that has ended waits for the peer to close too. Closing first could discard the last response.
const LINGER: Duration = Duration::from_secs(2);
/// How long a late response to a cancelled request is ignored. The library measures this in real time, so its default of
/// seconds can make a simulation depend on the load of the machine.
const CANCELLED_REQUEST_MEMORY: Duration = Duration::from_secs(600);

/// The means to send requests on a channel. Once all copies are dropped and the peer has done the same, the channel
/// ends with its last request.
#[derive(Clone)]
pub struct Channel {
    pub requests: http2::SendRequest<Full<Bytes>>,
    pub control: mpsc::Sender<Frame>,
}

/// Moves the frames between a channel's connection and its two HTTP/2 connections.
pub(crate) struct Pump {
    sent: DuplexStream,
    served: DuplexStream,
    echoes: mpsc::Sender<Frame>,
    control: mpsc::Receiver<Frame>,
}

/// Prepares a channel. The stream that it also returns carries the peer's requests, for the API server.
pub(crate) async fn prepare() -> io::Result<(Channel, DuplexStream, Pump)> {
    let ((client, sent), (server, served)) = (duplex(BUFFER_BYTES), duplex(BUFFER_BYTES));
    let (requests, connection) = http2::Builder::new(TokioExecutor::new())
        .reset_stream_duration(CANCELLED_REQUEST_MEMORY)
        .handshake(TokioIo::new(client))
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(connection);
    let (echoes, control) = mpsc::channel(CONTROL_FRAMES_MAX);
    Ok((Channel { requests, control: echoes.clone() }, server, Pump { sent, served, echoes, control }))
}

/// Reads the next frame of a known type.
pub(crate) async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    loop {
        let mut head = [0; HEAD_BYTES];
        from.read_exact(&mut head).await?;
        let mut payload = vec![0; Frame::payload_bytes(head).map_err(io::Error::other)?];
        from.read_exact(&mut payload).await?;
        if let Some(frame) = Frame::decode(head, payload).map_err(io::Error::other)? {
            return Ok(frame);
        }
    }
}

pub(crate) async fn write_frame(to: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    to.write_all(&bytes).await?;
    to.flush().await
}

impl Pump {
    /// Runs the channel until it ends, and shows `observe` each frame that arrives.
    pub(crate) async fn run(self, connection: impl AsyncRead + AsyncWrite, observe: impl Fn(&Frame)) -> io::Result<()> {
        let (mut from_peer, mut to_peer) = split(connection);
        let ((from_sent, to_sent), (from_served, to_served)) = (split(self.sent), split(self.served));
        tokio::select! {
            biased;
            failed = receive(&mut from_peer, to_sent, to_served, self.echoes, observe) => failed,
            ended = send(&mut to_peer, from_sent, from_served, self.control) => ended,
        }?;
        let closing = async { to_peer.shutdown().await.and(copy(&mut from_peer, &mut sink()).await) };
        drop(timeout(LINGER, closing).await);
        Ok(())
    }
}

async fn receive(
    from_peer: &mut (impl AsyncRead + Unpin),
    mut sent: WriteHalf<DuplexStream>,
    mut served: WriteHalf<DuplexStream>,
    echoes: mpsc::Sender<Frame>,
    observe: impl Fn(&Frame),
) -> io::Result<()> {
    loop {
        let frame = read_frame(from_peer).await?;
        observe(&frame);
        let (to, bytes) = match frame {
            Frame::Requests(bytes) => (&mut served, bytes),
            Frame::Responses(bytes) => (&mut sent, bytes),
            Frame::Probe(probe) => {
                // Drop the echo if the queue is full. The queued frames show the peer just as well that the channel works.
                let _ = echoes.try_send(Frame::Echo(probe.sent_at));
                continue;
            }
            _ => continue,
        };
        // Ignore write errors, because one HTTP/2 connection may end while the other goes on.
        let _ = if bytes.is_empty() { to.shutdown().await } else { to.write_all(&bytes).await };
    }
}

/// Sends frames until both HTTP/2 connections have ended.
async fn send(
    to_peer: &mut (impl AsyncWrite + Unpin),
    mut sent: ReadHalf<DuplexStream>,
    mut served: ReadHalf<DuplexStream>,
    mut control: mpsc::Receiver<Frame>,
) -> io::Result<()> {
    let (mut requests, mut responses) = (vec![0; PAYLOAD_MAX_BYTES], vec![0; PAYLOAD_MAX_BYTES]);
    let (mut is_requesting, mut is_serving) = (true, true);
    while is_requesting || is_serving {
        let frame = tokio::select! {
            biased;
            Some(frame) = control.recv() => frame,
            read = sent.read(&mut requests), if is_requesting => Frame::Requests(requests[..read?].to_vec()),
            read = served.read(&mut responses), if is_serving => Frame::Responses(responses[..read?].to_vec()),
        };
        is_requesting &= frame != Frame::Requests(Vec::new());
        is_serving &= frame != Frame::Responses(Vec::new());
        write_frame(to_peer, &frame).await?;
    }
    Ok(())
}
