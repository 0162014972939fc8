//! Prepares connections between peers for the throughput measurements of `arctic perf` and `auto`.

use crate::{call::Called, session::SpeedTest};
use arctic_core::wire::perf::{BLOCK_BYTES, Sent};
use arctic_host::env::{BoxStream, MeasuredStream};
use arctic_linux::{net::tcp_of_any, sockets};
use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
};

/// The socket of a measurement over TCP.
struct TestSocket {
    fd: OwnedFd,
    _running: SpeedTest,
}

pub(crate) fn prepare(stream: BoxStream, bbr: bool) -> io::Result<MeasuredStream> {
    let (socket, stream): (_, BoxStream) = match stream.into_any().downcast::<Called>() {
        Ok(called) => (called.socket(), called),
        Err(other) => {
            let tcp = tcp_of_any(other)?;
            // Keep the send queue short: each block of test data carries the sender's counters, which would be stale behind a
            // long queue.
            if bbr {
                // A connection between agents already has BBR and the large buffers of the `tcp` transport.
                sockets::set_unsent_max(&tcp, BLOCK_BYTES)?;
            } else {
                sockets::send_plainly(&tcp, false, BLOCK_BYTES as u32)?;
            }
            // Reset the connection when it is dropped, because unsent data is useless once the measurement has ended.
            sockets::set_reset_on_drop(&tcp, true)?;
            (Some(tcp.as_fd().try_clone_to_owned()?), Box::new(tcp))
        }
    };
    let socket = socket.map(|fd| Arc::new(TestSocket { fd, _running: SpeedTest::begin() }));
    let counted = socket.clone();
    Ok(MeasuredStream {
        stream,
        counters: Box::new(move || counted.as_ref().map(|tcp| counters_of(&tcp.fd)).unwrap_or_default()),
        delivered: Box::new(move || socket.as_ref().and_then(|tcp| sockets::carried_bytes(&tcp.fd).ok()).unwrap_or(0)),
    })
}

fn counters_of(socket: &OwnedFd) -> Sent {
    let (segments, repeated) = sockets::segments(socket).unwrap_or_default();
    Sent { segments, repeated, congestion: sockets::congestion(socket).unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    #[tokio::test]
    async fn only_the_ordinary_connection_is_limited_to_the_send_buffer_of_the_host() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for bbr in [false, true] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_send_buffer_size(12_345).unwrap();
            let tuned = socket.send_buffer_size().unwrap();
            let stream = socket.connect(listener.local_addr().unwrap()).await.unwrap();
            let duplicate = TcpSocket::from_std_stream(stream.as_fd().try_clone_to_owned().unwrap().into());
            let _measured = prepare(Box::new(stream), bbr).unwrap();
            assert_eq!(duplicate.send_buffer_size().unwrap() == tuned, bbr);
        }
    }
}
