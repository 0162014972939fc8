//! Keeps a summary of the main routing table, which stays small and cheap even if the table holds a full BGP feed.

use super::route;
use crate::rtnl::ROUTE_HEADER_BYTES;
use crate::{
    netlink::{self, NLM_F_DUMP, Netlink},
    rtnl::{Rtnl, address_family},
    since_boot,
};
use arctic_core::{
    model::CollectMap,
    routing::{is_default_route, overlap, private_ranges},
    wire::ip,
};
use arctic_host::kernel::{DefaultRoute, Family, KernelError};
use ipnet::IpNet;
use rtnetlink::packet_route::route::{RouteHeader, RouteProtocol, RouteType};
use std::{
    cell::{LazyCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::sync::watch;

/// These numbers come from `linux/rtnetlink.h` and `linux/nexthop.h`. The libc crate lacks them.
const RTM_GETNEXTHOP: u16 = 106;
const RTA_NH_ID: u16 = 30;
const NHA_ID: u16 = 1;
const NHA_GROUP: u16 = 2;
const NHA_OIF: u16 = 5;
/// The size of `nhmsg`, and of each `nexthop_grp`.
const NEXTHOP_BYTES: usize = 8;
/// The size of `rtnexthop`, which ends with the index of the interface.
const HOP_BYTES: usize = 8;
/// An interface with more routes to public networks than this leads to the Internet. Like a default route, they do not
/// count as its networks.
const PUBLIC_ROUTES_MAX: usize = 10_000;
/// The number of routes divided by this is the lifetime of a summary in seconds. Reading then takes under 1 % of a core.
const ROUTES_PER_SECOND: u64 = 3_000;
/// After an urgent change (see `MainTableReader::changes`), the summary's lifetime is divided by this.
const URGENT_DIVISOR: u32 = 30;

pub(crate) struct MainTableReader {
    rtnl: Rtnl,
    /// Announces the changes that cannot wait: those of links, default routes, and private or connected networks.
    changes: watch::Receiver<()>,
    table: MainTable,
    read_at: Duration,
    has_changed: bool,
}

#[derive(Default)]
pub(crate) struct MainTable {
    routes: u64,
    /// The family and the metric of each next hop of a default route.
    defaults: Vec<(Family, u32, DefaultRoute)>,
    /// Like `defaults`, but with only the first next hop of each route.
    first_hops: Vec<(Family, u32, DefaultRoute)>,
    by_link: BTreeMap<u32, Networks>,
    /// The interfaces with a default route for a source prefix, which competes with no other route.
    pub with_source_prefix: BTreeSet<u32>,
}

#[derive(Default)]
struct Networks {
    /// The private and the directly connected networks.
    near: BTreeSet<IpNet>,
    public: BTreeSet<IpNet>,
}

impl MainTableReader {
    pub(crate) fn new(rtnl: Rtnl, changes: watch::Receiver<()>) -> Self {
        Self { rtnl, changes, table: MainTable::default(), read_at: Duration::ZERO, has_changed: false }
    }

    pub(crate) fn read(&mut self) -> Result<(&Rtnl, &MainTable), KernelError> {
        self.has_changed |= self.changes.borrow_and_update().has_changed();
        let lifetime = Duration::from_secs(self.table.routes / ROUTES_PER_SECOND);
        if since_boot() >= self.read_at + if self.has_changed { lifetime / URGENT_DIVISOR } else { lifetime } {
            self.table = MainTable::read(&self.rtnl)?;
            self.read_at = since_boot();
            self.has_changed = false;
        }
        Ok((&self.rtnl, &self.table))
    }
}

impl MainTable {
    fn read(rtnl: &Rtnl) -> Result<Self, KernelError> {
        let (table, objects) = (RefCell::new(Self::default()), LazyCell::new(nexthop_objects));
        let links_of = |id| objects.as_ref().ok()?.get(&id).cloned();
        for family in Family::BOTH {
            // Summarize the raw bytes here and return false, so that the library decodes no route. A decoded one takes nearly a
            // kilobyte.
            let summarize = |route: &[u8]| {
                table.borrow_mut().add(family, route, links_of);
                false
            };
            route::list(rtnl, family, route::TABLE_MAIN, summarize, "reading routes")?;
        }
        match LazyCell::get(&objects) {
            Some(Err(e)) => Err(e.clone()),
            _ => Ok(table.into_inner()),
        }
    }

    fn add(&mut self, family: Family, route: &[u8], links_of: impl Fn(u32) -> Option<Vec<u32>>) -> Option<()> {
        let header = RouteHeader::parse(route).ok().filter(|h| h.address_family == address_family(family))?;
        self.routes += 1;
        let attributes = route.get(ROUTE_HEADER_BYTES..).filter(|_| header.kind == RouteType::Unicast)?;
        let value = |kind| netlink::attribute(attributes, kind);
        let number = |kind| number_of(value(kind)?);
        let network =
            value(libc::RTA_DST).and_then(|to| IpNet::new(ip::address(to)?, header.destination_prefix_length).ok());
        let hops = links_of_hops(value(libc::RTA_MULTIPATH).unwrap_or_default());
        let of_object = number(RTA_NH_ID).and_then(links_of).unwrap_or_default();
        for (n, link) in hops.chain(number(libc::RTA_OIF)).chain(of_object).enumerate() {
            let Some(network) = network.filter(|network| network.prefix_len() > 0) else {
                let route = DefaultRoute { link, gateway: value(libc::RTA_GATEWAY).and_then(ip::address) };
                self.defaults.push((family, number(libc::RTA_PRIORITY).unwrap_or(0), route));
                self.with_source_prefix.extend((header.source_prefix_length > 0).then_some(link));
                self.first_hops.extend(self.defaults.last().filter(|_| n == 0));
                continue;
            };
            let known = self.by_link.entry(link).or_default();
            if header.protocol == RouteProtocol::Kernel || private_ranges().any(|range| overlap(range, network)) {
                known.near.insert(network);
            } else if known.public.len() <= PUBLIC_ROUTES_MAX {
                known.public.insert(network);
            }
        }
        Some(())
    }

    /// Returns each next hop of the default routes, with its metric.
    pub(crate) fn default_routes(&self, family: Family) -> impl Iterator<Item = (u32, DefaultRoute)> {
        self.defaults.iter().filter(move |(of, ..)| *of == family).map(|(_, metric, route)| (*metric, *route))
    }

    /// Returns the interfaces that have a default route, or a part of one such as the two halves that OpenVPN adds.
    pub(crate) fn lines(&self, family: Family) -> BTreeSet<u32> {
        let is_wide = |net: &IpNet| is_default_route(*net) && Family::of(net.addr()) == family;
        let halves = self.by_link.iter().filter(|(_, known)| known.near.iter().chain(&known.public).any(is_wide));
        self.default_routes(family).map(|(_, route)| route.link).chain(halves.map(|(link, _)| *link)).collect()
    }

    /// Returns the default route with the lowest metric, of IPv4 if there is one.
    pub(crate) fn default_route(&self) -> Option<DefaultRoute> {
        let best =
            self.first_hops.iter().min_by_key(|(family, metric, route)| (*family != Family::V4, *metric, route.link));
        best.map(|(.., route)| *route)
    }

    pub(crate) fn networks(&self) -> Vec<IpNet> {
        self.by_link.keys().flat_map(|link| self.networks_of(*link)).collect()
    }

    pub(crate) fn networks_of(&self, link: u32) -> Vec<IpNet> {
        let Some(Networks { near, public }) = self.by_link.get(&link) else { return vec![] };
        near.iter().chain(public.iter().take_while(|_| public.len() <= PUBLIC_ROUTES_MAX)).copied().collect()
    }
}

/// Returns the interfaces in the attribute `RTA_MULTIPATH`.
fn links_of_hops(mut hops: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let [low, high, _, _, link @ ..] = *hops.first_chunk::<HOP_BYTES>()?;
        let length = usize::from(u16::from_ne_bytes([low, high])).max(HOP_BYTES);
        hops = hops.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(u32::from_ne_bytes(link))
    })
}

/// Returns the interfaces of each nexthop object. With `nexthop_compat_mode=0`, a route names only its object.
fn nexthop_objects() -> Result<BTreeMap<u32, Vec<u32>>, KernelError> {
    let attempted = "reading nexthop objects";
    let socket = Netlink::open(libc::NETLINK_ROUTE).map_err(|e| crate::failed(attempted, &e))?;
    let listed = socket.list(RTM_GETNEXTHOP, NLM_F_DUMP, attempted, |w| w.raw(&[0; NEXTHOP_BYTES]))?;
    let number = |object: &[u8], kind| number_of(netlink::attribute(object, kind)?);
    let objects = listed.iter().filter_map(|message| message.payload.get(NEXTHOP_BYTES..));
    let objects = objects.filter_map(|object| Some((number(object, NHA_ID)?, object))).collect_map();
    let interfaces = |id, object| {
        let members = netlink::attribute(object, NHA_GROUP).unwrap_or_default().chunks(NEXTHOP_BYTES);
        members.filter_map(number_of).chain([id]).filter_map(|id| number(objects.get(&id)?, NHA_OIF)).collect()
    };
    Ok(objects.iter().map(|(id, object)| (*id, interfaces(*id, object))).collect_map())
}

fn number_of(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}
