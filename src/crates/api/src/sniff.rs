//! Tells the protocols on the API port apart by a connection's first bytes.

use arctic_core::wire::channel::{ALPN, TICKET_MARK};
use arctic_host::env::BoxStream;
use arctic_node::Prefixed;
use rustls::{ServerConfig, server::Acceptor};
use std::{io, sync::Arc};
use tokio::io::AsyncReadExt;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

/// The first byte of a TLS handshake record. No HTTP request begins with this byte.
const TLS_HANDSHAKE: u8 = 22;

pub(super) enum Sniffed {
    /// HTTP/1.1, in plain text or after an operator's TLS handshake.
    Http { stream: Prefixed, is_tls: bool },
    /// A peer has begun the TLS handshake of a channel.
    Channel(Box<StartHandshake<Prefixed>>),
    /// A ticket follows, which ties the connection to a request on a channel.
    Ticket(BoxStream),
}

pub(super) async fn sniff(mut stream: BoxStream, for_operators: Arc<ServerConfig>) -> io::Result<Sniffed> {
    let first = stream.read_u8().await?;
    if first == TICKET_MARK {
        return Ok(Sniffed::Ticket(stream));
    }
    let stream = Prefixed::new(vec![first], stream);
    if first != TLS_HANDSHAKE {
        return Ok(Sniffed::Http { stream, is_tls: false });
    }
    let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    if begun.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == ALPN)) {
        return Ok(Sniffed::Channel(Box::new(begun)));
    }
    let secured = begun.into_stream(for_operators).await?;
    Ok(Sniffed::Http { stream: Prefixed::new("", Box::new(secured)), is_tls: true })
}
