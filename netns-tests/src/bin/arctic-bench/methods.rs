//! The methods of getting traffic from the client to the server that the benchmark compares.

use std::net::SocketAddr;

use netns_tests::topology::{SERVER, SERVER_DIRECT, at};

use crate::rivals::Rival;

pub const CONGESTIONS: [&str; 2] = ["cubic", "bbr"];
pub const TRANSPORTS: [&str; 3] = ["tcp", "kcp", "auto"];

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Method {
    /// A direct connection, on which the server uses the named TCP congestion control.
    Direct(&'static str),
    Rival(Rival),
    /// An Arctic service with the named transport.
    Arctic(&'static str),
}

impl Method {
    pub fn name(&self) -> String {
        match self {
            Method::Direct(congestion) => format!("direct {congestion}"),
            Method::Rival(rival) => rival.name().to_owned(),
            Method::Arctic(transport) => format!("arctic {transport}"),
        }
    }

    /// Returns the TCP congestion control that the benchmark's server uses for its downloads.
    pub fn congestion(&self) -> &'static str {
        match self {
            Method::Direct(congestion) => congestion,
            _ => "cubic",
        }
    }

    pub fn server(&self, port: u16) -> SocketAddr {
        match self {
            Method::Direct(_) => at(SERVER_DIRECT, port),
            Method::Rival(rival) => rival.entry(port),
            Method::Arctic(_) => at(SERVER, port),
        }
    }
}
