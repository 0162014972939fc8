//! The first bytes that a target peer sends on a connection, which name its [`Instance`]. A source peer waits for them
//! only before it sends a second copy of a stream.

use super::TlsStream;
use crate::buffers::{READ_BYTES, with_plain};
use arctic_transport::Instance;
use std::{future::poll_fn, io};

pub(super) enum Greeting {
    /// No greeting is expected, because this end is the target peer.
    Absent,
    Expected {
        bytes: [u8; Instance::BYTES],
        received: usize,
    },
}

impl Greeting {
    pub(crate) fn new(is_expected: bool) -> Self {
        if is_expected { Self::Expected { bytes: [0; Instance::BYTES], received: 0 } } else { Self::Absent }
    }

    /// Removes the greeting from the start of `arrived` in place, and returns the length of the rest.
    pub(crate) fn strip(&mut self, arrived: &mut [u8]) -> usize {
        let Self::Expected { bytes, received: received @ ..Instance::BYTES } = self else { return arrived.len() };
        let taken = arrived.len().min(Instance::BYTES - *received);
        bytes[*received..][..taken].copy_from_slice(&arrived[..taken]);
        *received += taken;
        arrived.copy_within(taken.., 0);
        arrived.len() - taken
    }

    fn instance(&self) -> Option<Instance> {
        if let Self::Expected { bytes, received: Instance::BYTES } = self { Some(Instance(*bytes)) } else { None }
    }
}

impl TlsStream {
    /// Sends this process's instance id. Call this before sending anything else.
    pub(crate) fn greet(&mut self, own: Instance) -> io::Result<()> {
        self.send(|records, out| records.seal(&own.0, out))
    }

    /// Returns the target peer's process, once its greeting has been read.
    pub(crate) fn instance(&self) -> Option<Instance> {
        self.greeting.instance()
    }

    /// Waits for the greeting, if one is outstanding, on a connection that carries no stream yet.
    pub(crate) async fn read_greeting(&mut self) -> io::Result<()> {
        while matches!(self.greeting, Greeting::Expected { received: ..Instance::BYTES, .. }) {
            if poll_fn(|cx| with_plain(|plain| self.poll_read(cx, READ_BYTES, plain))).await? > 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent data outside a stream"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_is_removed_however_the_bytes_are_split() {
        for size in 1..=13 {
            let (mut greeting, mut wire, mut rest) = (Greeting::new(true), *b"instancereply", vec![]);
            for piece in wire.chunks_mut(size) {
                let length = greeting.strip(piece);
                rest.extend_from_slice(&piece[..length]);
            }
            assert_eq!((greeting.instance(), &rest[..]), (Some(Instance(*b"instance")), &b"reply"[..]));
        }
    }
}
