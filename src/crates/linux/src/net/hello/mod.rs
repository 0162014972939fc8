//! Tells the data plane's connections on the API port from all others by their TLS ClientHello.
//!
//! The bytes are only peeked at, so whoever gets the connection reads it from its beginning.

use futures_util::FutureExt;
use rustix::net::{RecvFlags, recv};
use rustls::server::{Acceptor, CertificateType, ClientHello};
use std::{
    io,
    task::{Context, Poll, ready},
};
use tokio::{io::Interest, net::TcpStream};

/// The first byte of a TLS handshake record. No HTTP request begins with this byte.
const TLS_HANDSHAKE: u8 = 22;
/// The data plane's ClientHello has about 200 bytes. One that exceeds this limit belongs to another client.
const HELLO_MAX_BYTES: usize = 2048;
/// The ALPN names of the control channel between agents begin with this prefix.
const LINK_PROTOCOL_PREFIX: &[u8] = b"arctic-link";

/// The part of the agent that serves a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Api,
    DataPlane,
}

/// Waits until enough bytes have arrived to decide who serves the connection. The caller sets the timeout.
pub(super) fn poll_owner(tcp: &TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<Owner>> {
    let mut buffer = [0; HELLO_MAX_BYTES];
    loop {
        ready!(tcp.poll_read_ready(cx))?;
        // A socket stays readable after the client's FIN, so waiting for the rest of a ClientHello would spin.
        let is_closed =
            matches!(tcp.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed());
        // `WouldBlock` clears tokio's readiness although unread bytes remain, so only the next segment wakes the task.
        let decided = tcp.try_io(Interest::READABLE, || {
            let (length, _) = recv(tcp, &mut buffer[..], RecvFlags::PEEK)?;
            let is_final = length == HELLO_MAX_BYTES || is_closed;
            owner(&buffer[..length]).or(is_final.then_some(Owner::Api)).ok_or(io::ErrorKind::WouldBlock.into())
        });
        match decided {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            decided => return Poll::Ready(decided),
        }
    }
}

/// Returns who serves a connection that begins with these bytes, or `None` if they are an incomplete ClientHello.
fn owner(mut arrived: &[u8]) -> Option<Owner> {
    if arrived.first() != Some(&TLS_HANDSHAKE) {
        return Some(Owner::Api);
    }
    let mut acceptor = Acceptor::default();
    while !arrived.is_empty() {
        if acceptor.read_tls(&mut arrived).is_err() {
            return Some(Owner::Api);
        }
    }
    match acceptor.accept() {
        Ok(None) => None,
        Ok(Some(accepted)) if is_from_data_plane(&accepted.client_hello()) => Some(Owner::DataPlane),
        Ok(Some(_)) | Err(_) => Some(Owner::Api),
    }
}

/// The data plane offers only raw public keys (RFC 7250), for both sides. So does a link, which has its own ALPN names.
fn is_from_data_plane(hello: &ClientHello<'_>) -> bool {
    let only_raw_keys = Some(&[CertificateType::RawPublicKey][..]);
    let is_link = hello.alpn().is_some_and(|mut names| names.any(|name| name.starts_with(LINK_PROTOCOL_PREFIX)));
    hello.client_cert_types() == only_raw_keys && hello.server_cert_types() == only_raw_keys && !is_link
}

#[cfg(test)]
mod tests;
