//! How a stream ends in the older variants of the `tcp` transport's protocol, in which ending the stream also ends the
//! connection.
//!
//! Release 963e031 needs this module, because it supports neither frames nor final frames.

use super::{Closing, TlsStream};
use crate::{buffers::with_sealed, stream::Carrier, tcp::tls::Records};
use arctic_linux::sockets;
use std::{
    io,
    task::{Context, Poll, ready},
};

impl TlsStream {
    /// Cleanly ends the sending direction with a TLS close_notify and a FIN.
    pub(super) fn poll_close_unframed(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closing == Closing::Open {
            self.closing = Closing::Notified;
            self.send(Records::close)?;
        }
        self.poll_end_connection(cx)
    }

    /// Sends a FIN after all data. Unless the stream has already ended cleanly, the peer treats the FIN as an abort.
    pub(super) fn poll_end_connection(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        if self.closing != Closing::Finished {
            self.closing = Closing::Finished;
            sockets::finish_sending(&self.tcp)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Discards received data without decrypting it, until the connection ends.
    pub(super) fn poll_discard_connection(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with_sealed(|sealed| {
            while ready!(self.poll_socket(cx, sealed)).is_ok() {}
            Poll::Ready(())
        })
    }
}
