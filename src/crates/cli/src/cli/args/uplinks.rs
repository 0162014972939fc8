//! The arguments of `arctic uplinks`.

use arctic_core::model::{UplinkRole, parse_allowance};
use clap::{Args, Subcommand, builder::PossibleValuesParser};

#[derive(Subcommand, Clone)]
pub enum UplinksCommand {
    /// List the uplinks with their state, rate, RTT, loss and allowance
    ///
    /// STATE is active, standby, untested, silent, exhausted, no_route, down or missing. A * marks the preferred uplink,
    /// which carries the IP tunnel, flows by tcp and the cluster's own traffic.
    #[command(visible_alias = "ls")]
    List,
    /// Name a network interface as an uplink
    ///
    /// Once a host has an uplink, it reaches its peers only through its uplinks. The interface needs its own default
    /// route, of any metric.
    Add(UplinkArgs),
    /// Change an uplink; settings that you omit keep their values
    Update(UplinkArgs),
    /// Stop using an interface as an uplink; a host without uplinks follows its routing table
    #[command(visible_aliases = ["rm", "remove"])]
    Delete {
        /// Name of the network interface
        #[arg(value_name = "INTERFACE")]
        interface: String,
    },
}

#[derive(Args, Clone)]
pub struct UplinkArgs {
    /// Name of the network interface; on OpenWrt, also a logical name such as wan
    #[arg(value_name = "INTERFACE")]
    pub interface: String,
    /// When the uplink carries traffic: always (primary), while the primary ones are full (overflow), or while all
    /// others are silent (backup) [default for a new uplink: primary]
    #[arg(long, value_name = "ROLE", value_parser = PossibleValuesParser::new(UplinkRole::ALL.map(UplinkRole::text)))]
    pub role: Option<String>,
    /// Whether the uplink is paid by the byte; an uplink with an allowance always is
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub metered: Option<bool>,
    /// Bytes that the interface may carry in a month, in both directions together, such as 500MB or 20GB; 0 means
    /// unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_allowance)]
    pub allowance: Option<u64>,
    /// Day of the month on which the allowance is renewed, at midnight UTC [default for a new uplink: 1]
    #[arg(long, value_name = "DAY", value_parser = clap::value_parser!(u8).range(1..=31))]
    pub renewal_day: Option<u8>,
}
