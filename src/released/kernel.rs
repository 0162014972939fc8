//! The trait `Kernel` of release 0.5.0, and what names it.

use super::ruleset::{Adaptation, PolicyRouting, Ruleset};
use arctic_core::{
    model::Rng,
    routing::{KernelRoute, NextHop},
};
use arctic_host::{
    env::{self, Clock, Engines, Net, Randomness},
    kernel::{self as own, *},
};
use arctic_linux::LinuxKernel;
use std::{
    any::Any,
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::Deref,
    sync::Arc,
};
use tokio::sync::watch;

type Answer<'a, T> = BoxFuture<'a, Result<T, KernelError>>;

#[inline]
fn nothing<T: Default>() -> Answer<'static, T> {
    Box::pin(async { Ok(T::default()) })
}

#[rustfmt::skip]
pub trait Kernel: Any + Send + Sync {
    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> BoxFuture<'a, Result<(), KernelError>>;
    fn feed_liveness(&self) -> BoxFuture<'_, Result<(), KernelError>>;
    fn remove_tables(&self) -> BoxFuture<'_, Result<(), KernelError>>;
    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> BoxFuture<'a, Result<PolicyChange, KernelError>>;
    fn set_forwarding(&self, on: bool) -> BoxFuture<'_, Result<bool, KernelError>>;
    fn set_interface<'a>(&'a self, interface: &'a Interface) -> BoxFuture<'a, Result<InterfaceChange, KernelError>>;
    fn remove_interface<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), KernelError>>;
    fn frame_port<'a>(&'a self, link: &'a str) -> BoxFuture<'a, Result<Box<dyn FramePort>, KernelError>>;
    fn default_route(&self) -> BoxFuture<'_, Result<Option<DefaultRoute>, KernelError>>;
    fn who_has<'a>(&'a self, link: &'a str, address: IpAddr) -> BoxFuture<'a, Result<Option<Mac>, KernelError>>;
    fn set_host_settings<'a>(&'a self, wanted: &'a BTreeSet<HostSetting>)
        -> BoxFuture<'a, Result<SettingsChange, KernelError>>;
    fn hold_host_settings(&self) -> BoxFuture<'_, Result<SettingsChange, KernelError>>;
    fn read_owned(&self) -> BoxFuture<'_, Result<Owned, KernelError>>;
    fn read_neighbours(&self) -> BoxFuture<'_, Result<Neighbours, KernelError>>;
    fn read_host(&self) -> BoxFuture<'_, Result<HostFacts, KernelError>>;
    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint;
    fn changes(&self) -> watch::Receiver<Hints>;

    fn read_ip_forwarding(&self) -> BoxFuture<'_, Result<IpForwarding, KernelError>> { nothing() }
    fn read_barriers<'a>(&'a self, _: &'a Taken) -> BoxFuture<'a, Result<Vec<Barrier>, KernelError>> { nothing() }
    fn has_ufw(&self) -> BoxFuture<'_, Result<bool, KernelError>> { nothing() }
    fn delete_flows(&self, _is_selected: FlowFilter) -> BoxFuture<'_, Result<usize, KernelError>> { nothing() }
    fn read_uplinks(&self) -> BoxFuture<'_, Result<Vec<UplinkFacts>, KernelError>> { nothing() }
    fn read_routes(&self) -> BoxFuture<'_, Result<Vec<KernelRoute>, KernelError>> { nothing() }
    fn route_changes(&self) -> watch::Receiver<()> { watch::Sender::new(()).subscribe() }
    fn next_hop(&self, _: IpAddr) -> BoxFuture<'_, Result<Option<NextHop>, KernelError>> { nothing() }

    #[doc(hidden)]
    fn replace_tables_for<'a>(&'a self, ruleset: &'a Ruleset, _: &'a Adaptation)
        -> BoxFuture<'a, Result<(), KernelError>> { self.replace_tables(ruleset) }
    #[doc(hidden)]
    fn fingerprint_for(&self, ruleset: &Ruleset, _: &Adaptation) -> Fingerprint { self.fingerprint(ruleset) }
    #[doc(hidden)]
    fn set_forwarding_for(&self, on: bool, _: TcpEntry) -> BoxFuture<'_, Result<bool, KernelError>>
        { self.set_forwarding(on) }
    #[doc(hidden)]
    fn leak_control(&self) -> Option<&dyn LeakControl> { None }
    #[doc(hidden)]
    fn can_forward_tcp(&self) -> BoxFuture<'_, bool> { Box::pin(async { true }) }
    #[doc(hidden)]
    fn has_tftp_helper(&self) -> BoxFuture<'_, bool> { Box::pin(async { false }) }
    #[doc(hidden)]
    fn read_obstacles<'a>(&'a self, _: &'a [Sample]) -> BoxFuture<'a, Result<Vec<Obstacle>, KernelError>> { nothing() }
    #[doc(hidden)]
    fn check_firewall_is_readable(&self) -> BoxFuture<'_, Result<(), KernelError>> { nothing() }
    #[doc(hidden)]
    fn read_host_routing(&self) -> BoxFuture<'_, Result<HostRouting, KernelError>> { nothing() }
    #[doc(hidden)]
    fn set_direct_line(&self, _link: Option<u32>) -> BoxFuture<'_, Result<(), KernelError>> { nothing() }
    #[doc(hidden)]
    fn route_aliases(&self, _on: bool) -> BoxFuture<'_, Result<(), KernelError>> { nothing() }
}

/// No program can name this trait, so only [`LinuxKernel`] has it.
pub trait LeakControl: own::Kernel {}

impl LeakControl for LinuxKernel {}

/// Defines the methods that both traits have as calls of `$trait`, on the kernel that `$inner` finds in `self`.
macro_rules! common_methods {
    ($trait:path, $inner:path) => {
        common_methods! { $trait, $inner,
            feed_liveness() -> Answer<'a, ()>;
            remove_tables() -> Answer<'a, ()>;
            set_interface(interface: &'a Interface) -> Answer<'a, InterfaceChange>;
            remove_interface(name: &'a str) -> Answer<'a, ()>;
            frame_port(link: &'a str) -> Answer<'a, Box<dyn FramePort>>;
            default_route() -> Answer<'a, Option<DefaultRoute>>;
            who_has(link: &'a str, address: IpAddr) -> Answer<'a, Option<Mac>>;
            set_host_settings(wanted: &'a BTreeSet<HostSetting>) -> Answer<'a, SettingsChange>;
            hold_host_settings() -> Answer<'a, SettingsChange>;
            read_owned() -> Answer<'a, Owned>;
            read_neighbours() -> Answer<'a, Neighbours>;
            read_host() -> Answer<'a, HostFacts>;
            changes() -> watch::Receiver<Hints>;
            read_ip_forwarding() -> Answer<'a, IpForwarding>;
            read_barriers(taken: &'a Taken) -> Answer<'a, Vec<Barrier>>;
            has_ufw() -> Answer<'a, bool>;
            delete_flows(is_selected: FlowFilter) -> Answer<'a, usize>;
            read_uplinks() -> Answer<'a, Vec<UplinkFacts>>;
            read_routes() -> Answer<'a, Vec<KernelRoute>>;
            route_changes() -> watch::Receiver<()>;
            next_hop(ip: IpAddr) -> Answer<'a, Option<NextHop>>;
            can_forward_tcp() -> BoxFuture<'a, bool>;
            has_tftp_helper() -> BoxFuture<'a, bool>;
            read_obstacles(samples: &'a [Sample]) -> Answer<'a, Vec<Obstacle>>;
            check_firewall_is_readable() -> Answer<'a, ()>;
            read_host_routing() -> Answer<'a, HostRouting>;
            set_direct_line(link: Option<u32>) -> Answer<'a, ()>;
            route_aliases(on: bool) -> Answer<'a, ()>;
        }
    };
    ($trait:path, $inner:path, $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[inline]
        #[allow(clippy::needless_lifetimes, reason = "only some of the methods borrow an argument")]
        fn $name<'a>(&'a self, $($argument: $type),*) -> $result {
            <_ as $trait>::$name($inner(self), $($argument),*)
        }
    )*};
}

impl Kernel for LinuxKernel {
    #[inline]
    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> Answer<'a, ()> {
        Box::pin(async { own::Kernel::replace_tables(self, &ruleset.own()).await })
    }
    #[inline]
    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> Answer<'a, PolicyChange> {
        Box::pin(async { own::Kernel::set_policy(self, &policy.joined_with(Default::default())).await })
    }
    #[inline]
    fn set_forwarding(&self, on: bool) -> Answer<'_, bool> {
        own::Kernel::set_forwarding(self, on, TcpEntry::Input)
    }
    #[inline]
    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint {
        own::Kernel::fingerprint(self, &ruleset.own())
    }
    #[inline]
    fn leak_control(&self) -> Option<&dyn LeakControl> {
        Some(self)
    }
    common_methods!(own::Kernel, std::convert::identity);
}

/// A released kernel in the role of the product's.
struct Adapted<K>(K);

impl<K: Deref<Target = dyn Kernel>> Adapted<K> {
    fn released(&self) -> &dyn Kernel {
        &*self.0
    }
}

#[rustfmt::skip]
impl<K: Deref<Target = dyn Kernel> + Send + Sync> own::Kernel for Adapted<K> {
    fn replace_tables<'a>(&'a self, ruleset: &'a own::Ruleset) -> Answer<'a, ()> {
        Box::pin(async { self.released().replace_tables(&Ruleset::from_own(ruleset)).await })
    }
    fn set_policy<'a>(&'a self, policy: &'a own::PolicyRouting) -> Answer<'a, PolicyChange> {
        Box::pin(async { self.released().set_policy(&PolicyRouting::from_own(policy)).await })
    }
    fn set_forwarding(&self, on: bool, _: TcpEntry) -> Answer<'_, bool> { self.0.set_forwarding(on) }
    fn fingerprint(&self, ruleset: &own::Ruleset) -> Fingerprint { self.0.fingerprint(&Ruleset::from_own(ruleset)) }
    common_methods!(Kernel, Self::released);

    // No release has let a program implement these. As in those releases, its kernel is taken to have every feature, but no
    // routing lock and no flows.
    fn has_connection_labels(&self) -> Answer<'_, bool> { Box::pin(async { Ok(true) }) }
    fn delivery_support(&self) -> Answer<'_, DeliverySupport> {
        Box::pin(async { Ok(DeliverySupport { can_log: true, can_rewrite: true }) })
    }
    fn observer(&self) -> Option<&dyn FirewallObserver> { None }
    fn set_routing_lock(&self, _: &RoutingLock) -> Answer<'_, bool> { nothing() }
    fn read_server_ports(&self) -> Answer<'_, BTreeSet<u16>> { nothing() }
    fn read_firewall_version(&self) -> Answer<'_, u64> { nothing() }
    fn has_conntrack_netlink(&self) -> BoxFuture<'_, bool> { Box::pin(async { true }) }
    fn try_rules(&self, _: &own::Ruleset) -> Answer<'_, Result<(), own::RefusedRules>> { Box::pin(async { Ok(Ok(())) }) }
    fn reroute_carried_flows(&self, _: MarkMask) -> Answer<'_, ()> { nothing() }
    fn has_flowtable(&self) -> Answer<'_, bool> { nothing() }
    fn read_flows(&self, _: FlowFilter) -> Answer<'_, Vec<OpenFlow>> { nothing() }
    fn read_routed_sockets(&self, _: MarkMask) -> Answer<'_, BTreeSet<SocketAddr>> { nothing() }
    fn reclaim_flows(&self, _: MarkMask, _: NewMark) -> Answer<'_, ()> { nothing() }
    fn read_outer_packets(&self) -> Answer<'_, Vec<OuterPackets>> { nothing() }
    fn read_logical_interfaces(&self) -> Answer<'_, Vec<LogicalInterface>> { nothing() }
}

/// A [`LinuxKernel`] needs no adapter, and so keeps all that the released trait cannot express.
#[inline]
pub(super) fn own_kernel(kernel: Arc<dyn Kernel>) -> Arc<dyn own::Kernel> {
    match (kernel.clone() as Arc<dyn Any + Send + Sync>).downcast::<LinuxKernel>() {
        Ok(linux) => linux,
        Err(_) => Arc::new(Adapted(kernel)),
    }
}

#[inline]
pub async fn clear_kernel_state(kernel: &dyn Kernel, mask: MarkMask) -> Result<(), KernelError> {
    match kernel.leak_control() {
        Some(linux) => arctic_agent::node::clear_kernel_state(linux, mask).await,
        None => arctic_agent::node::clear_kernel_state(&Adapted(kernel), mask).await,
    }
}

#[inline]
pub async fn remove_interfaces(kernel: &dyn Kernel) -> Result<(), KernelError> {
    arctic_agent::reconcile::remove_interfaces(&Adapted(kernel)).await
}

#[derive(Clone)]
pub struct Env {
    pub net: Arc<dyn Net>,
    pub kernel: Arc<dyn Kernel>,
    pub clock: Arc<dyn Clock>,
    pub engines: Arc<dyn Engines>,
    randomness: Randomness,
}

impl Env {
    pub fn new(
        net: Arc<dyn Net>,
        kernel: Arc<dyn Kernel>,
        clock: Arc<dyn Clock>,
        engines: Arc<dyn Engines>,
        randomness: impl Into<Randomness>,
    ) -> Self {
        Self { net, kernel, clock, engines, randomness: randomness.into() }
    }
    #[inline]
    pub fn rng(&self, label: &str) -> Rng {
        self.own().rng(label)
    }
    #[inline]
    pub(super) fn own(&self) -> env::Env {
        let Self { net, kernel, clock, engines, randomness } = self.clone();
        env::Env::new(net, own_kernel(kernel), clock, engines, randomness)
    }
}
