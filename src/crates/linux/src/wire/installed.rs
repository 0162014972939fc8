//! Keeps the nftables table, the filters, the devices and the policy rule of an inline server in line with a plan.

use super::{
    device::{self, Device},
    filter::{self, Direction, Filter, FilterError, Place, Selection},
    loopback,
};
use crate::{failed, netlink::Netlink, nft, routing::route::LOOPBACK_INDEX, rtnl::Rtnl};
use arctic_core::model::{Finding, shell_word};
use arctic_host::{
    inline::{WIRE_CHECK, WirePlan},
    kernel::{Family, KernelError, LOOPBACK, MarkMask},
};
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// How long a filter that another program has deleted stays away. That program may be about to add its own qdisc, which would
/// fail beside Arctic's.
const YIELD_FOR: Duration = Duration::from_secs(3);
const LOAD_MODULES: &str = "modprobe -a tun nf_tables sch_ingress cls_bpf act_mirred";

pub(crate) struct Installed {
    mask: MarkMask,
    pub netfilter: Netlink,
    traffic_control: Netlink,
    rtnl: Rtnl,
    /// The plan for which the table was last written, and why the table lacks the short cut's rules, if it does.
    table: Option<(WirePlan, Option<KernelError>)>,
    devices: BTreeMap<String, Arc<Device>>,
    filters: Vec<KnownFilter>,
    has_short_cut: bool,
}

struct KnownFilter {
    filter: Filter,
    missing_since: Option<Instant>,
    /// Whether the present plan still has the filter.
    is_wanted: bool,
}

enum Fault {
    /// Another program has just deleted a filter.
    Deleted,
    Filter(FilterError),
}

impl From<KernelError> for Fault {
    fn from(error: KernelError) -> Self {
        Self::Filter(error.into())
    }
}

impl Fault {
    /// Describes the fault of an interface. `effect` is a clause that says what the user loses.
    fn finding(&self, interface: &str, effect: &str) -> Finding {
        let (cause, fix) = match self {
            Self::Deleted => (
                format!("another program has deleted Arctic's traffic control filter on {interface}"),
                "The agent adds the filter again after 3 s. If this repeats, find the program with `tc monitor`."
                    .to_owned(),
            ),
            Self::Filter(FilterError::IngressQdisc) => (
                format!(
                    "{interface} has an ingress qdisc, which leaves no room for the clsact qdisc that Arctic needs"
                ),
                format!(
                    "Let the program that has added it use clsact, which takes the same ingress filters, or use \
                     --host-to-host. To see its filters, run `tc filter show dev {} ingress`.",
                    shell_word(interface)
                ),
            ),
            Self::Filter(FilterError::Kernel(error)) => (error.to_string(), LOAD_MODULES.to_owned()),
        };
        Finding::new(WIRE_CHECK, format!("{effect}: {cause}"), fix)
    }
}

impl Installed {
    pub(crate) fn open(mask: MarkMask) -> io::Result<Self> {
        Ok(Self {
            mask,
            netfilter: Netlink::open(NETLINK_NETFILTER)?,
            traffic_control: Netlink::open(NETLINK_ROUTE)?,
            rtnl: Rtnl::open_strict()?,
            table: None,
            devices: BTreeMap::new(),
            filters: vec![],
            has_short_cut: false,
        })
    }

    pub(crate) fn devices(&self) -> &BTreeMap<String, Arc<Device>> {
        &self.devices
    }

    pub(crate) fn has_short_cut(&self) -> bool {
        self.has_short_cut
    }

    pub(crate) fn apply(&mut self, plan: &WirePlan, is_table_damaged: bool) -> Vec<Finding> {
        let mut faults = vec![];
        // The table comes first, because proxied connections leak to the wire while it is missing.
        if (is_table_damaged || self.table.as_ref().is_none_or(|(written, _)| written != plan))
            && let Err(e) = self.write_table(plan)
        {
            faults.push(Fault::from(e).finding("", "inline traffic takes plain routing"));
        }

        self.filters.iter_mut().for_each(|known| known.is_wanted = false);
        let interfaces = BTreeSet::from_iter(plan.own.iter().map(|own| own.interface.as_str()));
        self.devices.retain(|interface, _| interfaces.contains(interface.as_str()));
        for interface in interfaces {
            if let Err(fault) = self.attach(interface) {
                faults.push(fault.finding(interface, &format!("inline traffic on {interface} takes plain routing")));
            }
        }

        let short_cut = plan.has_short_cut.then(|| self.install_short_cut(plan));
        self.has_short_cut = matches!(short_cut, Some(Ok(())));
        if let Some(Err(fault)) = short_cut {
            faults.push(fault.finding(LOOPBACK, "inline TCP travels as packets, without the proxy's short cut"));
        }

        for obsolete in self.filters.extract_if(.., |known| !known.is_wanted) {
            if let Err(e) = obsolete.filter.remove(&self.traffic_control) {
                tracing::debug!("cannot delete a filter, whose interface may have gone: {e}");
            }
        }
        faults
    }

    fn write_table(&mut self, plan: &WirePlan) -> Result<(), KernelError> {
        self.table = None;
        let without_short_cut = match nft::inline::write(&self.netfilter, plan, self.mask) {
            Ok(()) => None,
            // The short cut needs conntrack and its labels, whereas packets need neither.
            Err(e) if plan.has_short_cut => {
                nft::inline::write(&self.netfilter, &WirePlan { has_short_cut: false, ..plan.clone() }, self.mask)?;
                Some(e)
            }
            Err(e) => return Err(e),
        };
        self.table = Some((plan.clone(), without_short_cut));
        Ok(())
    }

    /// Creates the device beside an interface, and the filters that connect the two.
    fn attach(&mut self, interface: &str) -> Result<(), Fault> {
        // The next plan will lack an interface that has gone.
        let Some((uplink, link)) = device::find_link(&self.rtnl, interface)? else { return Ok(()) };
        let known = self.devices.get(interface).filter(|device| device.uplink == uplink);
        let device = match known {
            Some(device) if device.check(&self.rtnl)? => device.index,
            _ => {
                self.devices.remove(interface);
                let device = Device::create(&self.rtnl, uplink, link.mac.is_some())?;
                self.devices.entry(interface.to_owned()).or_insert(Arc::new(device)).index
            }
        };

        let ingress = |link| Place { link, direction: Direction::Ingress };
        let egress = |link| Place { link, direction: Direction::Egress };
        self.ensure(Filter { from: ingress(device), handle: 1, selection: Selection::All, to: ingress(uplink) })?;
        self.ensure(Filter {
            from: egress(uplink),
            handle: 1,
            selection: Selection::Marked(self.mask),
            to: egress(device),
        })
    }

    /// Routes the segments of programs to the proxy, and makes the proxy's segments arrive on the uplinks.
    fn install_short_cut(&mut self, plan: &WirePlan) -> Result<(), Fault> {
        let from = Place { link: LOOPBACK_INDEX, direction: Direction::Egress };
        for (interface, device) in self.devices.clone() {
            let addresses = plan.own.iter().filter(|own| own.interface == interface).map(|own| own.local);
            let selection = Selection::MarkedFor(self.mask, addresses.collect());
            let to = Place { link: device.uplink, direction: Direction::Ingress };
            self.ensure(Filter { from, handle: device.uplink, selection, to })?;
        }
        for family in BTreeSet::from_iter(plan.own.iter().map(|own| Family::of(own.local))) {
            loopback::install(&self.rtnl, family, self.mask)?;
        }
        match &self.table {
            Some((_, Some(lacking))) => Err(lacking.clone().into()),
            _ => Ok(()),
        }
    }

    fn ensure(&mut self, filter: Filter) -> Result<(), Fault> {
        if let Some(known) = self.filters.iter_mut().find(|known| known.filter == filter) {
            known.is_wanted = true;
            if filter.exists(&self.traffic_control)? {
                return Ok(());
            }
            if known.missing_since.get_or_insert_with(Instant::now).elapsed() < YIELD_FOR {
                return Err(Fault::Deleted);
            }
        }

        self.filters.retain(|known| (known.filter.from, known.filter.handle) != (filter.from, filter.handle));
        filter.install(&self.traffic_control).map_err(Fault::Filter)?;
        self.filters.push(KnownFilter { filter, missing_since: None, is_wanted: true });
        Ok(())
    }

    pub(crate) fn park(&mut self) {
        for device in std::mem::take(&mut self.devices).values() {
            if let Err(e) = device.park() {
                tracing::warn!("cannot keep the inline device, so packets are lost during the reload: {e}");
            }
        }
    }

    /// Closes the devices, and forgets what has been installed.
    pub(crate) fn forget(&mut self) {
        // Without its table, the kernel stops redirecting packets to the devices.
        if let Err(e) = nft::inline::remove(&self.netfilter) {
            tracing::debug!("{e}");
        }
        self.table = None;
        self.devices.clear();
        self.filters.clear();
    }
}

/// Removes all that an inline server has in the kernel, and also succeeds if there is nothing.
pub fn remove_all() -> Result<(), KernelError> {
    let kernel = Installed::open(MarkMask::default()).map_err(|e| failed("opening netlink sockets", &e))?;
    if nft::inline::exists(&kernel.netfilter)? {
        nft::inline::remove(&kernel.netfilter)?;
    }
    filter::remove_all(&kernel.traffic_control)?;
    Family::BOTH.into_iter().try_for_each(|family| loopback::remove(&kernel.rtnl, family))?;
    device::remove_parked(&kernel.rtnl)
}

/// Tries a filter on a temporary device, and returns a finding if the kernel cannot make this host an inline server.
pub fn check_support() -> Option<Finding> {
    let attempt = || {
        let kernel = Installed::open(MarkMask::default()).map_err(|e| failed("opening netlink sockets", &e))?;
        // No interface has the index 0, so the name is that of no real device.
        let device = Device::create(&kernel.rtnl, 0, false)?;
        let place = |direction| Place { link: device.index, direction };
        let selection = Selection::Marked(kernel.mask);
        let filter = Filter { from: place(Direction::Egress), handle: 1, selection, to: place(Direction::Ingress) };
        filter.install(&kernel.traffic_control).map_err(Fault::Filter)
    };
    attempt().err().map(|fault| fault.finding("", "`arctic up --inline` cannot work on this host"))
}
