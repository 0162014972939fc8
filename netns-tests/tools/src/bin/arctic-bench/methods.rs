//! The methods of getting traffic from the client to the server that the benchmark compares.

use std::net::SocketAddr;

use netns_tests::topology::{SERVER, SERVER_DIRECT, at};

use crate::links::Link;
use crate::rivals::Rival;

pub(crate) const CONGESTIONS: [&str; 2] = ["cubic", "bbr"];
pub(crate) const SHAPER: &str = "shaper";
pub(crate) const TRANSPORTS: [&str; 3] = ["tcp", "kcp", "auto"];
/// The processors that a laboratory uses apart from its download, chiefly to start its programs.
const IDLE_LOAD: f64 = 0.02;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Method {
    /// A direct connection, on which the server uses the named TCP congestion control.
    Direct(&'static str),
    /// Direct connections through a traffic shaper that is told the link's rate. Only an office has it.
    Shaper,
    Rival(Rival),
    /// An Arctic service with the named transport.
    Arctic(&'static str),
}

impl Method {
    pub(crate) fn name(&self) -> String {
        match self {
            Method::Direct(congestion) => format!("direct {congestion}"),
            Method::Shaper => SHAPER.to_owned(),
            Method::Rival(rival) => rival.name().to_owned(),
            Method::Arctic(transport) => format!("arctic {transport}"),
        }
    }

    /// Returns the TCP congestion control that the benchmark's server uses for its downloads.
    pub(crate) fn congestion(&self) -> &'static str {
        match self {
            Method::Direct(congestion) => congestion,
            _ => "cubic",
        }
    }

    /// Estimates how many processors one download keeps busy, including the WAN emulator and both end hosts.
    pub(crate) fn expected_load(&self, link: &Link) -> f64 {
        // A policer passes its bucket at the rate of the line, and the emulator must keep up with that too.
        self.load_at(link.emulated.down.rate_bps.map_or(f64::INFINITY, |bps| bps as f64 / 1e6))
    }

    /// The load grows more slowly than the rate, because each wake-up finds more packets. The factors are from an AMD EPYC.
    pub(crate) fn load_at(&self, mbps: f64) -> f64 {
        let factor = match self {
            Method::Direct(_) | Method::Shaper => 0.007,
            Method::Rival(Rival::Haproxy | Rival::PlainHaproxy) | Method::Arctic("tcp") => 0.01,
            Method::Arctic(_) => 0.016,
            Method::Rival(_) => 0.025,
        };
        IDLE_LOAD + factor * mbps.powf(0.8)
    }

    pub(crate) fn server(&self, port: u16) -> SocketAddr {
        match self {
            Method::Direct(_) | Method::Shaper => at(SERVER_DIRECT, port),
            Method::Rival(rival) => rival.entry(port),
            Method::Arctic(_) => at(SERVER, port),
        }
    }
}
