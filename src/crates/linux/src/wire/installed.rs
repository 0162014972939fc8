//! Keeps the nftables table, the filters and the devices of an inline server in line with a plan.

use super::{
    device::{self, Device},
    filter::{self, Direction, Filter, FilterError, Place, Selection},
    upgrade,
};
use crate::{
    failed, link,
    netlink::Netlink,
    nflog::{COPY_BYTES, Listener},
    nft,
    rtnl::Rtnl,
};
use arctic_core::model::{Finding, shell_word};
use arctic_host::{
    inline::{WIRE_CHECK, WirePlan},
    kernel::{KernelError, MarkMask, inline},
};
use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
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
const LOAD_MODULES: &str = "modprobe -a tun nf_tables nft_log nfnetlink_log sch_ingress cls_bpf act_mirred";

pub(crate) struct Installed {
    mask: MarkMask,
    pub netfilter: Netlink,
    traffic_control: Netlink,
    rtnl: Rtnl,
    /// The plan for which the table was last written.
    written: Option<WirePlan>,
    devices: BTreeMap<String, Arc<Device>>,
    filters: Vec<KnownFilter>,
    pub probes: Option<Arc<Listener>>,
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
            written: None,
            devices: BTreeMap::new(),
            filters: vec![],
            probes: None,
        })
    }

    pub(crate) fn devices(&self) -> &BTreeMap<String, Arc<Device>> {
        &self.devices
    }

    pub(crate) fn apply(&mut self, plan: &WirePlan, is_table_damaged: bool) -> Vec<Finding> {
        let mut faults = vec![];
        if (is_table_damaged || self.written.as_ref() != Some(plan))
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

        for obsolete in self.filters.extract_if(.., |known| !known.is_wanted) {
            if let Err(e) = obsolete.filter.remove(&self.traffic_control) {
                tracing::debug!("cannot delete a filter, whose interface may have gone: {e}");
            }
        }
        faults
    }

    fn write_table(&mut self, plan: &WirePlan) -> Result<(), KernelError> {
        let taken_before = self.written.take().map(|written| written.taken).unwrap_or_default();
        let offloading = nft::flowtable_interfaces(&self.netfilter)?;
        let table = inline::table(plan, self.mask, rustix::process::geteuid().as_raw(), &offloading);
        if let Err(e) = nft::inline::update(&self.netfilter, &table) {
            // Another program may have given one of the table's names to something else.
            tracing::debug!("the table is replaced, and loses the pins of its connections until they are renewed: {e}");
            nft::inline::replace(&self.netfilter, &table)?;
        }
        if !plan.taken.is_subset(&taken_before) {
            nft::inline::forget_plain(&self.netfilter)?;
        }
        if !plan.has_predecessor {
            upgrade::remove_proxy(&self.netfilter, &self.traffic_control, &self.rtnl)?;
        }
        self.written = Some(plan.clone());
        Ok(())
    }

    /// Creates the device beside an interface, and the filters that connect the two.
    fn attach(&mut self, interface: &str) -> Result<(), Fault> {
        // Without a device, the capture probes fail, so the peers send nothing that would need a proof.
        if self.probes.is_none() {
            let listener = Listener::open(inline::PROBES_GROUP, COPY_BYTES);
            self.probes = Some(Arc::new(listener.map_err(|e| failed("listening for the probes of the peers", &e))?));
        }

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
        self.ensure(Filter { from: ingress(device), selection: Selection::All, to: ingress(uplink) })?;
        self.ensure(Filter { from: egress(uplink), selection: Selection::Marked(self.mask), to: egress(device) })?;

        let has_ifb = || Ok(link::read(&self.rtnl)?.links.values().any(|link| link.kind.as_deref() == Some("ifb")));
        Ok(filter::lead_past_shaper(&self.traffic_control, uplink, self.devices[interface].mac, has_ifb)?)
    }

    fn ensure(&mut self, filter: Filter) -> Result<(), Fault> {
        if let Some(known) = self.filters.iter_mut().find(|known| known.filter == filter) {
            known.is_wanted = true;
            if filter.exists(&self.traffic_control)? {
                return Ok(());
            }
            let is_on_uplink = filter.selection != Selection::All;
            if is_on_uplink && known.missing_since.get_or_insert_with(Instant::now).elapsed() < YIELD_FOR {
                return Err(Fault::Deleted);
            }
        }

        self.filters.retain(|known| known.filter.from != filter.from);
        filter.install(&self.traffic_control).map_err(Fault::Filter)?;
        self.filters.push(KnownFilter { filter, missing_since: None, is_wanted: true });
        Ok(())
    }

    pub(crate) fn park(&mut self) {
        self.probes = None;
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
        self.written = None;
        self.probes = None;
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
    upgrade::remove_proxy(&kernel.netfilter, &kernel.traffic_control, &kernel.rtnl)?;
    device::remove_parked(&kernel.rtnl)
}

/// Tries a filter on a temporary device and a rule that logs, and returns a finding if the kernel cannot make this host an inline server.
pub fn check_support() -> Option<Finding> {
    let attempt = || {
        let kernel = Installed::open(MarkMask::default()).map_err(|e| failed("opening netlink sockets", &e))?;
        // No interface has the index 0, so the name is that of no real device.
        let device = Device::create(&kernel.rtnl, 0, false)?;
        let place = |direction| Place { link: device.index, direction };
        let selection = Selection::Marked(kernel.mask);
        let filter = Filter { from: place(Direction::Egress), selection, to: place(Direction::Ingress) };
        filter.install(&kernel.traffic_control).map_err(Fault::Filter)?;
        Ok::<_, Fault>(nft::delivery_support(&kernel.netfilter)?.can_log)
    };

    let effect = "`arctic up --inline` cannot work on this host";
    match attempt() {
        Ok(true) => None,
        // The peers' probes reach the agent by a rule that logs them.
        Ok(false) => Some(Finding::new(
            WIRE_CHECK,
            format!("{effect}: the kernel lacks the module nft_log or nfnetlink_log"),
            "Check whether `modprobe -a nft_log nfnetlink_log` succeeds. If not, install the modules or a kernel that has them.",
        )),
        Err(fault) => Some(fault.finding("", effect)),
    }
}
