//! Implements `kernel::LeakControl` for Linux.

use super::{LinuxKernel, conntrack, failed, host_sockets, lock, nft, routing, run_with, sysctl::NeededBy};
use arctic_host::kernel::{
    BoxFuture, DeliverySupport, FirewallObserver, FlowFilter, HostSetting, KernelError, LeakControl, Lines, MarkMask,
    NewMark, OpenFlow, RoutingLock,
};
use std::{collections::BTreeSet, net::SocketAddr, sync::atomic::Ordering};

impl LeakControl for LinuxKernel {
    fn set_routing_lock<'a>(&'a self, wanted: &'a RoutingLock) -> BoxFuture<'a, Result<bool, KernelError>> {
        let (wanted, sysctls) = (wanted.clone(), self.sysctls.clone());
        self.exempt_mark.store(wanted.exempt_mark, Ordering::Relaxed);
        Box::pin(async move {
            let attempted = "configuring the routing lock";
            let read_routed = run_with(self.main_table.clone(), attempted, |reader| Ok(reader.read()?.1.networks()));
            let routed = if wanted.destinations.is_empty() { Ok(vec![]) } else { read_routed.await };
            let networks = routed.clone().unwrap_or_default();
            let written = self.run(attempted, move |s| {
                let outcome = routing::lock::set(&s.route, &wanted, &networks)?;
                let loose = outcome.plain_links.into_iter().map(|link| HostSetting::LooseReversePath { link });
                lock(&sysctls).set(NeededBy::RoutingLock, loose.collect())?;
                Ok(outcome.has_changed)
            });
            routed.and(written.await)
        })
    }

    fn read_server_ports(&self) -> BoxFuture<'_, Result<BTreeSet<u16>, KernelError>> {
        let attempted = "reading the ports of the host's servers";
        self.run(attempted, move |_| host_sockets::server_ports().map_err(|e| failed(attempted, &e)))
    }

    fn delivery_support(&self) -> BoxFuture<'_, Result<DeliverySupport, KernelError>> {
        self.run("checking how the firewall can judge deliveries", |s| {
            // Check again if logging was unsupported, because the missing module may have been installed since.
            let known = s.delivery_support.filter(|known| known.can_log);
            Ok(*s.delivery_support.insert(known.map_or_else(|| nft::delivery_support(&s.netfilter), Ok)?))
        })
    }

    fn observer(&self) -> &dyn FirewallObserver {
        self
    }

    fn lines(&self) -> &dyn Lines {
        self
    }

    fn has_connection_labels(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("checking whether connections can have labels", |s| {
            let known = s.has_connection_labels.map_or_else(|| nft::has_connection_labels(&s.netfilter), Ok)?;
            Ok(*s.has_connection_labels.insert(known))
        })
    }

    fn has_flowtable(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("looking for flowtables", |s| nft::has_flowtable(&s.netfilter))
    }

    fn read_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<Vec<OpenFlow>, KernelError>> {
        self.run("reading tracked connections", move |s| conntrack::read_open(&s.netfilter, &is_selected))
    }

    fn read_routed_sockets(&self, mask: MarkMask) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, KernelError>> {
        self.run("reading the host's TCP sockets", move |s| {
            s.diagnostics.as_ref().map_or(Ok(BTreeSet::new()), |netlink| host_sockets::routed(netlink, mask))
        })
    }

    fn reclaim_flows(&self, mask: MarkMask, new_mark: NewMark) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("changing tracked connections", move |s| conntrack::reclaim(&s.netfilter, mask, &new_mark))
    }
}
