//! Sets the sizes of socket buffers. The kernel doubles each size for its own overhead.
//!
//! In an unprivileged container, no size can exceed `net.core.wmem_max` or `rmem_max` of the container's host.

use super::{WAN_BUFFER_BYTES, plain, read_option, set_option};
use crate::sysctl;
use std::{io, os::fd::AsFd, sync::OnceLock};

#[derive(Clone, Copy)]
pub enum Buffer {
    Send,
    Receive,
}

impl Buffer {
    /// Sets the size, as far as this process may.
    pub(crate) fn set(self, socket: &impl AsFd, bytes: usize) -> io::Result<()> {
        let set = |option| set_option(&socket.as_fd(), libc::SOL_SOCKET, option, bytes as i32);
        let (forced, capped) = self.options();
        set(forced).or_else(|_| set(capped))
    }

    /// Sets the size for a TCP socket, unless autotuning can give it more than this process could. Setting a size turns
    /// autotuning off for good.
    pub fn set_for_tcp(self, socket: &impl AsFd, bytes: usize) -> io::Result<()> {
        static IS_AUTOTUNED: [OnceLock<bool>; 2] = [const { OnceLock::new() }; 2];
        let known = &IS_AUTOTUNED[self as usize];
        if known.get().is_none() {
            let granted = self.granted_max()?;
            let will_be_raised = matches!(self, Self::Send) && sysctl::raises_send_buffers();
            let autotuned = self.autotuned_max().unwrap_or(usize::MAX).min(WAN_BUFFER_BYTES);
            known.get_or_init(|| will_be_raised || granted < autotuned);
        }
        if known.get() == Some(&true) { Ok(()) } else { self.set(socket, bytes) }
    }

    /// Returns the largest size that this process can set, up to the largest that it needs.
    pub fn granted_max(self) -> io::Result<usize> {
        let socket = plain()?;
        self.set(&socket, WAN_BUFFER_BYTES)?;
        read_option(&socket, libc::SOL_SOCKET, self.options().1).map(|([doubled], _)| doubled as usize / 2)
    }

    /// Returns the largest size that autotuning gives a TCP socket.
    pub(super) fn autotuned_max(self) -> io::Result<usize> {
        let doubled = sysctl::read(match self {
            Self::Send => "net/ipv4/tcp_wmem:max",
            Self::Receive => "net/ipv4/tcp_rmem:max",
        });
        Ok(doubled.map_err(io::Error::other)? as usize / 2)
    }

    fn options(self) -> (i32, i32) {
        match self {
            Self::Send => (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF),
            Self::Receive => (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF),
        }
    }
}
