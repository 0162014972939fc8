//! The ways from the client to the server that are compared.

use std::net::SocketAddr;

use netns_tests::topology::{SERVER, SERVER_DIRECT, at};

use crate::rivals::Rival;

pub const CONGESTIONS: [&str; 2] = ["cubic", "bbr"];
pub const TRANSPORTS: [&str; 3] = ["tcp", "kcp", "auto"];

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Way {
    /// The server sends by this congestion control.
    Direct(&'static str),
    Rival(Rival),
    /// By this transport.
    Arctic(&'static str),
}

impl Way {
    pub fn name(&self) -> String {
        match self {
            Way::Direct(congestion) => format!("direct {congestion}"),
            Way::Rival(rival) => rival.name().to_owned(),
            Way::Arctic(transport) => format!("arctic {transport}"),
        }
    }

    /// What the server sends by.
    pub fn congestion(&self) -> &'static str {
        match self {
            Way::Direct(congestion) => congestion,
            _ => "cubic",
        }
    }

    pub fn server(&self, port: u16) -> SocketAddr {
        match self {
            Way::Direct(_) => at(SERVER_DIRECT, port),
            Way::Rival(rival) => rival.entry(port),
            Way::Arctic(_) => at(SERVER, port),
        }
    }
}
