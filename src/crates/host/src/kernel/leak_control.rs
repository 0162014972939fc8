//! The kernel operations that keep routed traffic from leaving unencrypted when the firewall rules cannot.

use super::{
    BoxFuture, DeliverySupport, FirewallObserver, FlowFilter, Kernel, KernelError, Lines, MarkMask, RoutingLock,
    TrackedFlow,
};
use std::{collections::BTreeSet, net::SocketAddr};

/// Returns the connection mark that a tracked flow should get, or `None` to leave the flow alone.
pub type NewMark = Box<dyn Fn(&TrackedFlow) -> Option<u32> + Send>;

/// A tracked flow, in the direction from its client to its server.
pub struct OpenFlow {
    pub flow: TrackedFlow,
    /// Whether conntrack has missed the flow's beginning and takes the server for the client. The rules then exempt the client's
    /// packets as replies.
    pub is_reversed: bool,
}

/// The part of a kernel that decides where packets go without Arctic's nftables rules. A simulated kernel routes no packets,
/// so it has none.
pub trait LeakControl: Send + Sync {
    /// Makes the kernel's routing lock match `lock`. Traffic that both the old and the new lock stop never gets through. Returns
    /// whether anything changed, apart from the source addresses and MTUs that the lock copies from plain routing.
    fn set_routing_lock<'a>(&'a self, lock: &'a RoutingLock) -> BoxFuture<'a, Result<bool, KernelError>>;

    /// Returns the ports on which TCP servers of this host listen for other hosts. An ephemeral port counts only if its
    /// server belongs to root, because a client may get that port as soon as a short-lived server has gone.
    fn read_server_ports(&self) -> BoxFuture<'_, Result<BTreeSet<u16>, KernelError>>;

    fn observer(&self) -> &dyn FirewallObserver;

    fn lines(&self) -> &dyn Lines;

    /// Returns whether any firewall has a flowtable, whose flows skip all nftables chains.
    fn has_flowtable(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Returns whether rules can give labels to tracked connections.
    fn has_connection_labels(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Returns which optional kernel features are available for letting the host's firewall filter the traffic from the tunnel.
    fn delivery_support(&self) -> BoxFuture<'_, Result<DeliverySupport, KernelError>>;

    /// Returns the selected entries of the connection tracking table, except those of closed TCP connections.
    fn read_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<Vec<OpenFlow>, KernelError>>;

    /// Returns the local ends of the host's TCP connections whose sockets are neither the agent's nor bound to an interface.
    /// The set is empty if the kernel lacks `inet_diag`.
    fn read_routed_sockets(&self, mask: MarkMask) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, KernelError>>;

    /// Takes flows away from plain routing, even if they are offloaded. An entry with NAT is deleted. Any other gets a new
    /// connection mark, because after its deletion the server's next packet would make the client's packets count as replies.
    fn reclaim_flows(&self, mask: MarkMask, new_mark: NewMark) -> BoxFuture<'_, Result<(), KernelError>>;
}

/// Calls [`LeakControl::delivery_support`] if the kernel implements it. A simulated kernel is taken to have every feature.
pub async fn delivery_support(kernel: &dyn Kernel) -> Result<DeliverySupport, KernelError> {
    match kernel.leak_control() {
        Some(control) => control.delivery_support().await,
        None => Ok(DeliverySupport { can_log: true, can_rewrite: true }),
    }
}
