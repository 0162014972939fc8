//! The messages of a throughput measurement between two agents (`arctic perf`): the request with its parameters, the
//! sender's TCP statistics and the receiver's byte count (cluster.md §12).

use super::handshake::{Message, MessageError, bound};
use serde::{Deserialize, Serialize};

pub const PERF_PATH: &str = "/v1/gossip/perf";
/// The size in bytes of a block of test data in a throughput measurement. Each block starts with a [`Sent`] header.
pub const BLOCK_BYTES: usize = 64 << 10;
pub const SECONDS_MAX: u32 = 8;
pub const MBPS_MAX: u32 = 100_000;
const CONGESTION_BYTES: usize = 16;
const MESSAGE_MAX_BYTES: usize = 1024;

/// The parameters of a throughput measurement, which runs on the connection after the HTTP upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Perf {
    /// Whether the agent that receives the request for a throughput measurement sends the test data. If this is false,
    /// that agent receives the test data and counts the bytes.
    pub sends: bool,
    /// Whether the sender of the test data in a throughput measurement uses BBR instead of its host's default
    /// congestion control. This is set only when a plain TCP connection is measured, not for the transports `tcp` and
    /// `kcp`.
    pub bbr: bool,
    /// The duration of the throughput measurement in seconds, after a warm-up of [`Perf::START_MS`].
    pub seconds: u32,
    pub max_mbps: u32,
}

impl Perf {
    /// The warm-up time in milliseconds before a throughput measurement starts counting, which lets congestion control
    /// ramp up.
    pub const START_MS: u64 = 2000;
}

impl Message for Perf {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;

    fn check(&self) -> Result<(), MessageError> {
        let is_in_range = (1..=SECONDS_MAX).contains(&self.seconds) && (1..=MBPS_MAX).contains(&self.max_mbps);
        bound(is_in_range, "seconds or max_mbps")
    }
}

/// The result of a throughput measurement at the receiver: the bytes received, and the elapsed time in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Arrived {
    pub bytes: u64,
    pub micros: u64,
}

impl Message for Arrived {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}

/// The sender's kernel TCP statistics for the connection of a throughput measurement. They are empty if the connection
/// does not use kernel TCP, as with `kcp`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sent {
    pub segments: u32,
    pub repeated: u32,
    pub congestion: String,
}

impl Sent {
    pub const BYTES: usize = 4 + 4 + CONGESTION_BYTES;

    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[..4].copy_from_slice(&self.segments.to_be_bytes());
        out[4..8].copy_from_slice(&self.repeated.to_be_bytes());
        let name = self.congestion.as_bytes();
        let length = name.len().min(CONGESTION_BYTES);
        out[8..8 + length].copy_from_slice(&name[..length]);
        out
    }

    /// Decodes the sender's kernel statistics from a block of test data. The values are not validated, because they are
    /// only displayed.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let number = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let name = bytes[8..].iter().take_while(|b| b.is_ascii_alphanumeric() || **b == b'_' || **b == b'-');
        Self { segments: number(0), repeated: number(4), congestion: name.map(|b| char::from(*b)).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::handshake::decode;

    #[test]
    fn kernel_statistics_round_trip() {
        let sent = Sent { segments: 70_000, repeated: 3, congestion: "cubic".to_owned() };
        assert_eq!(Sent::decode(&sent.encode()), sent);
        assert_eq!(Sent::decode(&Sent::default().encode()), Sent::default());
        assert_eq!(Sent::decode(&[0xff; Sent::BYTES]).congestion, "", "a remote host cannot inject arbitrary text");
    }

    #[test]
    fn the_duration_of_a_measurement_is_limited() {
        let read = |seconds: u32| {
            decode::<Perf>(format!(r#"{{"sends":true,"bbr":false,"seconds":{seconds},"max_mbps":9}}"#).as_bytes())
        };
        assert!(read(SECONDS_MAX).is_ok());
        assert!(read(0).is_err() && read(SECONDS_MAX + 1).is_err());
    }
}
