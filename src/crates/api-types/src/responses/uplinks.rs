//! The response types for the uplinks of a host.

use crate::formats::*;
use arctic_core::model::{Degradation, UplinkRole, json_words};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Uplink {
    /// Name of the network interface, or its logical name on OpenWrt
    pub name: String,
    /// When the uplink carries traffic: always (primary), while the primary ones are full (overflow), or while all others are silent or degraded (backup)
    #[schemars(with = "Word<UplinkRole>")]
    pub role: String,
    /// State of the uplink: active, standby, untested, silent, exhausted, no_route, down or missing
    #[schemars(with = "Word<UplinkState>")]
    pub state: String,
    /// Reason why the uplink does not work, or why it is degraded
    pub reason: Option<String>,
    /// Whether most sessions prefer the uplink for the traffic that is not spread over uplinks
    pub preferred: bool,
    /// Whether the uplink is paid by the byte; an uplink with an allowance always is
    pub metered: bool,
    /// Source addresses that the agent uses on the uplink
    pub addresses: Vec<String>,
    /// Lowest smoothed RTT to a peer through the uplink, in milliseconds
    pub rtt_ms: Option<f64>,
    /// Share of the sessions' packets sent through the uplink that were lost in the last minute; none if too few were sent
    pub loss_percent: Option<f64>,
    /// Current rate at which the interface sends, in bits per second
    pub bps_sent: u64,
    /// Current rate at which the interface receives, in bits per second
    pub bps_received: u64,
    /// Bytes that the interface may carry in a month, in both directions together
    pub allowance_bytes: Option<u64>,
    /// Bytes that the interface has carried since the last renewal, including those of other programs
    pub used_bytes: u64,
    /// Day of the month on which the allowance is renewed, at midnight UTC
    pub renewal_day: u16,
    /// Time of the next renewal
    #[schemars(with = "Time")]
    pub renews_at: String,
    /// Why the uplink is degraded, or null if it is not
    #[schemars(with = "Option<Word<Degradation>>")]
    pub degradation: Option<String>,
    /// Network device that the uplink uses at the moment, or null if there is none
    pub device: Option<String>,
    /// Warnings about an uplink that was just added or changed
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub warnings: Option<Vec<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct UplinkList {
    pub uplinks: Vec<Uplink>,
}

json_words! {
    pub enum UplinkState {
        /// The uplink carries traffic, or would if there were any.
        Active, "active";
        /// The uplink works, but its role keeps it unused for now.
        Standby, "standby";
        /// No session shows whether the uplink works.
        Untested, "untested";
        /// The interface is up, but no peer responds through it.
        Silent, "silent";
        Exhausted, "exhausted";
        NoRoute, "no_route";
        Down, "down";
        Missing, "missing";
    }
}

impl UplinkState {
    /// Returns whether the agent may send through the uplink.
    pub fn is_usable(self) -> bool {
        self <= Self::Silent
    }

    pub fn is_working(self) -> bool {
        self <= Self::Standby
    }
}
