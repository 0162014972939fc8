use std::net::{IpAddr, SocketAddr};

/// The remote and local address of a received datagram, which are also used for its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Way {
    pub remote: SocketAddr,
    /// The local address to which the datagram was sent. If this is `None`, the kernel chooses the source address of
    /// the reply.
    pub local: Option<IpAddr>,
}

impl Way {
    pub fn to(remote: SocketAddr) -> Self {
        Self { remote, local: None }
    }
}
