//! How a stream ends in the older variants of the `tcp` transport's protocol, in which ending the stream also ends the
//! connection.
//!
//! Release 963e031 needs this module, because it supports neither frames nor final frames. Releases up to 4f41028 close
//! an idle connection without notice.

use super::{Closing, TlsStream};
use crate::{buffers::with_sealed, stream::Carrier, tcp::tls::Records};
use arctic_linux::sockets;
use std::{
    io,
    task::{Context, Poll, ready},
};

impl TlsStream {
    /// Returns whether no byte of the current stream has been acknowledged. A FIN acknowledges all that its sender has
    /// received, so after a FIN this shows that the socket was closed before the stream arrived.
    pub(super) fn is_unacknowledged(&self) -> bool {
        sockets::unacknowledged_bytes(&self.tcp).is_ok_and(|bytes| bytes + self.unsent.rest().len() >= self.sealed)
    }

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
