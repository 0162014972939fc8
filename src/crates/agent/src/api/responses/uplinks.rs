//! The response types for the uplinks of a host.

use super::view;
use crate::{
    api::schema::{list, nullable, one_of, refer},
    node::UplinkState,
};
use arctic_core::model::{Degradation, UnixTime, UplinkRole};
use serde_json::json;
use std::net::IpAddr;

view! {
    pub struct UplinkView => Uplink {
        /// Name of the network interface, or its logical name on OpenWrt
        name: String,
        /// When the uplink carries traffic: always (primary), while the primary ones are full (overflow), or while all others are silent or degraded (backup)
        role: &'static str = one_of(UplinkRole::ALL.map(UplinkRole::text)),
        /// State of the uplink: active, standby, untested, silent, exhausted, no_route, down or missing
        state: &'static str = one_of(UplinkState::ALL.map(UplinkState::text)),
        /// Reason why the uplink does not work, or why it is degraded
        reason: Option<String>,
        /// Whether most sessions prefer the uplink for the traffic that is not spread over uplinks
        preferred: bool,
        /// Whether the uplink is paid by the byte; an uplink with an allowance always is
        metered: bool,
        /// Source addresses that the agent uses on the uplink
        addresses: Vec<IpAddr>,
        /// Lowest smoothed RTT to a peer through the uplink, in milliseconds
        rtt_ms: Option<f64>,
        /// Share of the sessions' packets sent through the uplink that were lost in the last minute; none if too few were sent
        loss_percent: Option<f64>,
        /// Current rate at which the interface sends, in bits per second
        bps_sent: u64,
        /// Current rate at which the interface receives, in bits per second
        bps_received: u64,
        /// Bytes that the interface may carry in a month, in both directions together
        allowance_bytes: Option<u64>,
        /// Bytes that the interface has carried since the last renewal, including those of other programs
        used_bytes: u64,
        /// Day of the month on which the allowance is renewed, at midnight UTC
        renewal_day: u16,
        /// Time of the next renewal
        renews_at: UnixTime,
        ;
        /// Why the uplink is degraded, or null if it is not
        degradation: Option<&'static str> = nullable(json!({"enum": Degradation::ALL})),
        /// Network device that the uplink uses at the moment, or null if there is none
        device: Option<String>,
        /// Warnings about an uplink that was just added or changed
        warnings: Vec<String>,
    }

    pub struct UplinkListView => UplinkList {
        uplinks: Vec<UplinkView> = list(refer("Uplink")),
    }
}
