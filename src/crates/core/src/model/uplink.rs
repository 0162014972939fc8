//! The uplinks of a host: the network interfaces that an operator has named for the traffic between peers.

use super::text::json_words;
use serde::{Deserialize, Serialize};
use std::{net::IpAddr, time::Duration};

/// The limit on the uplinks of one host. A session's packet header has room for the paths between two such hosts.
pub const UPLINKS_MAX: usize = 4;
/// The largest allowance, which is a petabyte.
const ALLOWANCE_MAX_BYTES: u64 = 1_000_000_000_000_000;

json_words! {
    /// When an uplink carries traffic. The roles are in order of preference.
    #[derive(Default)]
    pub enum UplinkRole {
        #[default]
        Primary, "primary";
        /// The uplink carries traffic in addition to the primary ones while those are saturated.
        Overflow, "overflow";
        /// The uplink is used only while all others are silent or degraded.
        Backup, "backup";
    }
}

/// An uplink as the operator has named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedUplink {
    /// The name of the network interface.
    pub name: String,
    pub slot: u8,
    pub role: UplinkRole,
    pub metered: bool,
    pub allowance_bytes: Option<u64>,
    pub renewal_day: u8,
}

impl NamedUplink {
    pub fn new(name: &str, slot: u8) -> Self {
        Self {
            name: name.to_owned(),
            slot,
            role: UplinkRole::Primary,
            metered: false,
            allowance_bytes: None,
            renewal_day: 1,
        }
    }

    pub fn is_metered(&self) -> bool {
        self.metered || self.allowance_bytes.is_some()
    }
}

/// Parses an allowance such as `20GB` into bytes. The prefixes are powers of 1000, as providers use them.
pub fn parse_allowance(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let power = ["B", "kB", "MB", "GB", "TB"].iter().position(|known| known.eq_ignore_ascii_case(unit.trim()));
    let bytes =
        number.parse::<f64>().ok().zip(power).map(|(number, power)| (number * 1000f64.powi(power as i32)).round());
    match bytes {
        _ if text == "0" => Ok(0),
        Some(bytes) if (1.0..=ALLOWANCE_MAX_BYTES as f64).contains(&bytes) => Ok(bytes as u64),
        _ => Err("expected a size of at most 1000TB, such as 500MB or 1.5GB, or 0 for unlimited".to_owned()),
    }
}

/// Formats an allowance so that [`parse_allowance`] returns exactly the same bytes.
pub fn allowance_text(bytes: u64) -> String {
    let units = [("TB", 4), ("GB", 3), ("MB", 2), ("kB", 1)].map(|(unit, power)| (unit, 1000u64.pow(power)));
    let (unit, size) = units.into_iter().find(|(_, size)| bytes.is_multiple_of(*size)).unwrap_or(("B", 1));
    if bytes == 0 { "0".to_owned() } else { format!("{}{unit}", bytes / size) }
}

/// An uplink as the data plane sees it, and as a session announces it to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    /// A number below [`UPLINKS_MAX`], which stays the same while other uplinks are added and removed.
    pub slot: u8,
    pub role: UplinkRole,
    pub is_metered: bool,
    /// Whether this uplink carries the traffic that is not spread over paths.
    pub is_preferred: bool,
    /// The source addresses, of which a peer learns the first of each family. There is none while the uplink cannot be used.
    pub addresses: Vec<IpAddr>,
}

/// What the paths of the sessions over one uplink have measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UplinkPaths {
    /// The paths on which the peer responds.
    pub working: u32,
    /// The paths on which a response is long overdue.
    pub silent: u32,
    /// Whether any of the paths is given stream data.
    pub is_active: bool,
    /// The lowest smoothed RTT of the working paths.
    pub round_trip: Option<Duration>,
    pub min_round_trip: Option<Duration>,
    pub packets_observed: u64,
    pub packets_lost: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowance_needs_a_unit() {
        let parsed =
            ["0", "500MB", "1.5 gb", "20", "GB", "-1GB", "1001TB", "0.1B"].map(|text| parse_allowance(text).ok());
        assert_eq!(parsed, [Some(0), Some(500_000_000), Some(1_500_000_000), None, None, None, None, None]);
    }
}
