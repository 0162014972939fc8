//! The standard test topologies, chiefly `client - london =WAN= tokyo - server`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
pub use arctic_links::Profile;

use crate::lab::{Host, Lab};
use crate::wan::Wan;
use crate::wan::path::Conditions;

pub const CLIENT: IpAddr = v4(1, 2);
pub const LONDON_LAN: IpAddr = v4(1, 1);
pub const LONDON_WAN: IpAddr = v4(0, 1);
pub const TOKYO_WAN: IpAddr = v4(0, 2);
pub const TOKYO_LAN: IpAddr = v4(2, 1);
pub const SERVER: IpAddr = v4(2, 2);
/// The server's second address. Its subnet is normally not routed through a service, so it gives direct traffic for
/// comparison.
pub const SERVER_DIRECT: IpAddr = v4(3, 2);
pub const SERVER_NET: &str = "10.71.2.0/24";

pub const CLIENT_V6: IpAddr = v6(1, 2);
pub const SERVER_V6: IpAddr = v6(2, 2);
pub const SERVER_DIRECT_V6: IpAddr = v6(3, 2);
pub const SERVER_NET_V6: &str = "fd71:2::/64";

/// The API port of the agents at both sites.
pub const API_PORT: u16 = 8080;

/// Two sites and the WAN between them. IPv4 and IPv6 are routed end to end even without Arctic.
pub struct TwoSites {
    pub client: Host,
    pub london: Host,
    pub tokyo: Host,
    pub server: Host,
    /// The WAN emulator between the two sites, or `None` if the WAN profile connects them with a plain veth pair.
    pub wan: Option<Wan>,
    pub profile: Profile,
    // This field is last, so that the WAN is dropped before the lab looks for leftover processes.
    pub lab: Lab,
}

impl TwoSites {
    /// Builds the LAN of each site, and returns the client, london, tokyo and the server.
    pub fn lans(lab: &mut Lab) -> Result<[Host; 4]> {
        let client = lab.host("client")?;
        let london = lab.host("london")?;
        let tokyo = lab.host("tokyo")?;
        let server = lab.host("server")?;

        lab.veth(&client, &london, &["10.71.1.2/24", "fd71:1::2/64"], &["10.71.1.1/24", "fd71:1::1/64"])?;
        lab.veth(
            &tokyo,
            &server,
            &["10.71.2.1/24", "fd71:2::1/64", "10.71.3.1/24", "fd71:3::1/64"],
            &["10.71.2.2/24", "fd71:2::2/64", "10.71.3.2/24", "fd71:3::2/64"],
        )?;
        for (host, gateways) in [(&client, ["10.71.1.1", "fd71:1::1"]), (&server, ["10.71.2.1", "fd71:2::1"])] {
            gateways.into_iter().try_for_each(|gateway| host.route("default", gateway))?;
        }
        london.forward()?;
        tokyo.forward()?;
        Ok([client, london, tokyo, server])
    }

    pub fn build(lab: Lab, profile: Profile, seed: u64) -> Result<TwoSites> {
        TwoSites::build_with(lab, profile, seed, false)
    }

    /// Does [`TwoSites::build`]. `has_offloads` applies to the WAN emulator, as in [`Wan::connect_with`].
    pub fn build_with(mut lab: Lab, profile: Profile, seed: u64, has_offloads: bool) -> Result<TwoSites> {
        let [client, london, tokyo, server] = TwoSites::lans(&mut lab)?;
        let wan_london: &[&str] = &["10.71.0.1/30", "fd71:0::1/64"];
        let wan_tokyo: &[&str] = &["10.71.0.2/30", "fd71:0::2/64"];
        let wan = if profile.rate_mbps.is_some() {
            Some(Wan::connect_with(
                (&london, wan_london),
                (&tokyo, wan_tokyo),
                profile.conditions(),
                seed,
                has_offloads,
            )?)
        } else {
            lab.veth(&london, &tokyo, wan_london, wan_tokyo)?;
            None
        };

        for (host, gateway, gateway_v6) in [(&london, "10.71.0.2", "fd71:0::2"), (&tokyo, "10.71.0.1", "fd71:0::1")] {
            host.route("default", gateway)?;
            host.route("default", gateway_v6)?;
        }
        Ok(TwoSites { client, london, tokyo, server, wan, profile, lab })
    }

    pub fn hosts(&self) -> [&Host; 4] {
        [&self.client, &self.london, &self.tokyo, &self.server]
    }
}

/// Three agent hosts, each in its own subnet, connected through one router called the exchange. There are no separate
/// client or server hosts.
pub struct ThreeSites {
    pub london: Host,
    pub tokyo: Host,
    pub oslo: Host,
    pub exchange: Host,
    _wans: Vec<Wan>,
    // This field is last, so that everything else is dropped before the lab looks for leftover processes.
    pub lab: Lab,
}

impl ThreeSites {
    pub const LONDON: IpAddr = v4(11, 2);
    pub const TOKYO: IpAddr = v4(12, 2);
    pub const OSLO: IpAddr = v4(13, 2);

    pub fn build(lab: Lab) -> Result<ThreeSites> {
        ThreeSites::at_a_distance(lab, Duration::ZERO)
    }

    /// Builds three sites, each with a one-way latency of `delay` to the exchange, which is the router that connects
    /// them.
    pub fn at_a_distance(mut lab: Lab, delay: Duration) -> Result<ThreeSites> {
        let exchange = lab.host("exchange")?;
        let mut wans = vec![];
        let mut site = |name: &str, net: u8| -> Result<Host> {
            let host = lab.host(name)?;
            let (own, far) = (format!("10.71.{net}.2/24"), format!("10.71.{net}.1/24"));
            if delay.is_zero() {
                lab.veth(&host, &exchange, &[&own], &[&far])?;
            } else {
                let conditions = Conditions { delay, ..Conditions::default() };
                wans.push(Wan::connect((&host, &[&own]), (&exchange, &[&far]), conditions, u64::from(net))?);
            }
            host.route("default", &format!("10.71.{net}.1"))?;
            Ok(host)
        };
        let (london, tokyo, oslo) = (site("london", 11)?, site("tokyo", 12)?, site("oslo", 13)?);
        exchange.forward()?;
        Ok(ThreeSites { london, tokyo, oslo, exchange, _wans: wans, lab })
    }
}

/// Returns whether a target peer has given this address to a remote client.
pub fn is_alias(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets().starts_with(&[251, 97]),
        IpAddr::V6(address) => address.segments().starts_with(&[0xfd61, 0x7263, 0x7469, 0x6300]),
    }
}

/// Combines an IP address and a port into a socket address.
pub const fn at(address: IpAddr, port: u16) -> SocketAddr {
    SocketAddr::new(address, port)
}

const fn v4(net: u8, host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 71, net, host))
}

const fn v6(net: u16, host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd71, net, 0, 0, 0, 0, 0, host))
}
