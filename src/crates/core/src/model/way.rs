use std::net::{IpAddr, SocketAddr};

/// The way a datagram came, and the way its answer goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Way {
    pub remote: SocketAddr,
    /// The address of this host that was contacted; the kernel chooses where there is none.
    pub local: Option<IpAddr>,
}

impl Way {
    pub fn to(remote: SocketAddr) -> Self {
        Self { remote, local: None }
    }
}
