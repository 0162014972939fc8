//! Reads the byte and packet counters of the host's interfaces.

use crate::{link, rtnl::Rtnl, tun::NAME_START};
use arctic_core::model::{CollectMap, InterfaceId};
use std::{collections::BTreeMap, fs, io};

/// The columns of `/proc/net/dev` that hold the sent and the received bytes. The packets follow each.
const BYTES_COLUMNS: [usize; 2] = [8, 0];

/// Each pair has what was sent first, and what was received second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceCounters {
    pub bytes: [u64; 2],
    pub packets: [u64; 2],
}

/// The interfaces at which IP traffic enters and leaves the host. The ports of a bridge or a bond and Arctic's own devices are left
/// out, because they count the same packets again.
#[derive(Default)]
pub struct Interfaces(BTreeMap<String, InterfaceId>);

impl Interfaces {
    /// This may block while another program changes the network.
    pub fn list() -> io::Result<Self> {
        let links = link::read(&Rtnl::open()?).map_err(io::Error::other)?.links;
        let is_routable =
            |net: &ipnet::IpNet| !matches!(net, ipnet::IpNet::V6(net) if net.addr().is_unicast_link_local());
        let listed = (links.into_iter())
            .filter(|(_, link)| link.addresses.iter().any(is_routable) && !link.name.starts_with(NAME_START));
        Ok(Self(listed.map(|(index, link)| (link.name, index)).collect_map()))
    }

    /// This reads `/proc`, which unlike netlink never waits for the kernel's routing lock.
    pub fn read_counters(&self) -> io::Result<BTreeMap<InterfaceId, InterfaceCounters>> {
        let table = fs::read("/proc/thread-self/net/dev")?;
        Ok(String::from_utf8_lossy(&table).lines().filter_map(|line| self.parse(line)).collect_map())
    }

    fn parse(&self, line: &str) -> Option<(InterfaceId, InterfaceCounters)> {
        let (name, columns) = line.split_once(':')?;
        let index = *self.0.get(name.trim_start())?;

        let column = |at: usize| columns.split_ascii_whitespace().nth(at)?.parse().ok();
        let [sent, received] = BYTES_COLUMNS;
        let bytes = [column(sent)?, column(received)?];
        let packets = [column(sent + 1)?, column(received + 1)?];
        Some((index, InterfaceCounters { bytes, packets }))
    }
}
