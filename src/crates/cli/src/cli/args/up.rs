//! The arguments of `arctic up`.

use arctic_core::model::Endpoint;
use clap::Args;
use std::path::PathBuf;

#[derive(Args, Clone)]
pub struct UpArgs {
    /// Name under which the members see this host [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Join a cluster with the invitation that `arctic up` or `arctic peers invite` printed on one of its hosts
    #[arg(long, value_name = "INVITATION", conflicts_with = "license_file")]
    pub join: Option<String>,
    /// License file for a new cluster, or - for stdin [default: a self-signed license, unless the build has a vendor's
    /// keys]
    #[arg(long, value_name = "FILE")]
    pub license_file: Option<PathBuf>,
    /// Address at which other hosts reach this one, if it is not on an interface, as on a cloud host behind 1:1 NAT;
    /// may be repeated
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Endpoint::of_peer)]
    pub public_address: Vec<Endpoint>,
    /// Speed up all traffic between this server and the others that have this flag, and leave it to plain routing
    /// whenever Arctic cannot carry it; name interfaces, such as that of a VPN, to use them instead of the uplink
    #[arg(long, value_name = "INTERFACE", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    #[arg(conflicts_with = "host_to_host")]
    pub inline: Option<Vec<String>>,
    /// Like --inline, but through a tunnel, which fails closed and which programs and firewalls notice
    #[arg(long, value_name = "INTERFACE", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    pub host_to_host: Option<Vec<String>>,
    /// Networks at this site to offer to the other hosts, separated by commas; they replace earlier offers
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = super::sites::parse_network)]
    pub advertise: Vec<ipnet::IpNet>,
    /// Route the networks that other hosts offer through those hosts
    #[arg(long)]
    pub accept_routes: bool,
    /// Network interfaces to name as uplinks, separated by commas; see `arctic uplinks add`
    #[arg(long, value_name = "INTERFACE", value_delimiter = ',')]
    pub uplinks: Vec<String>,
    /// Print an invitation for an administrator, even if the cluster exists already
    #[arg(long, conflicts_with = "join")]
    pub invite: bool,
    /// Create no invitation, not even for a new cluster or a script
    #[arg(long, conflicts_with = "invite")]
    pub no_invite: bool,
    #[command(flatten)]
    pub fail_closed: super::OffersFailClosed,
    #[command(flatten)]
    pub fail_open: super::switches::OffersFailOpen,
    #[command(flatten)]
    pub keep_addresses: super::KeepAddresses,
    #[command(flatten)]
    pub managed: super::switches::Managed,
    #[command(flatten)]
    pub carry_near: super::switches::CarryNear,
}

impl UpArgs {
    /// Returns the flag that makes this host a server, with the interfaces that it names.
    pub(crate) fn server_flag(&self) -> Option<(&'static str, &[String])> {
        let inline = self.inline.as_deref().map(|interfaces| ("--inline", interfaces));
        inline.or(self.host_to_host.as_deref().map(|interfaces| ("--host-to-host", interfaces)))
    }

    pub(crate) fn has_flags(&self) -> bool {
        let Self { name, join, license_file, public_address, advertise, accept_routes, uplinks, invite, .. } = self;
        let values = [name.is_some(), join.is_some(), license_file.is_some(), *accept_routes, *invite];
        let lists = [public_address.len(), advertise.len(), uplinks.len()];
        values.contains(&true)
            || self.server_flag().is_some()
            || lists != [0; 3]
            || [
                self.fail_closed.given(),
                self.fail_open.given(),
                self.keep_addresses.given(),
                self.managed.given(),
                self.carry_near.given(),
            ] != [None; 5]
    }
}
