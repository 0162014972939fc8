//! Adapts the firewall rules to the way in which this host captures TCP (dataplane.md §7).

use super::{
    desired::{Compiled, Skipped},
    inline::routed_services,
    planning::Observed,
    samples::TUNNEL_PREFIX,
    status::Reconciler,
};
use arctic_core::model::{Finding, TcpCapture};
use arctic_host::{
    env::TunnelState,
    kernel::{Expression, HostFacts, TcpEntry, Tunnel},
};

/// Returns the tunnel's device. It also exists while the tunnel has failed only because its UDP port is taken.
///
/// A tunnel that `was_ready` has its port, so it has failed by losing its device. Any device that the host has now is that of
/// another process, or is not ready yet. Rules for such a device would capture only TCP, and datagrams would leave unencrypted.
pub(super) fn device(host: &HostFacts, tunnel: &TunnelState, was_ready: bool) -> Option<Tunnel> {
    match tunnel {
        TunnelState::Off => None,
        TunnelState::Failed(_) if was_ready => None,
        TunnelState::Ready { device, index, .. } => Some(Tunnel { device: device.clone(), index: *index }),
        TunnelState::Failed(_) => {
            let mut links = host.links.iter();
            let (index, link) = links.find(|(_, link)| link.up && link.name.starts_with(TUNNEL_PREFIX))?;
            Some(Tunnel { device: link.name.clone(), index: *index })
        }
    }
}

pub(super) fn is_target(compiled: &Compiled) -> bool {
    routed_services(compiled).any(|id| !compiled.outgoing.contains(id))
}

/// Returns whether this host is the target of a service, and its firewall judges what it delivers.
pub(super) fn is_judging_target(compiled: &Compiled) -> bool {
    compiled.forwarding.asks_firewall && is_target(compiled)
}

/// How TCP reaches the proxy, and the device that the rules name.
pub(super) struct Entry {
    pub tcp: TcpEntry,
    pub device: Option<Tunnel>,
}

/// Chooses the entry. It has the tunnel's device if TCP needs it, even if the tunnel carries no datagrams.
pub(super) fn choose(compiled: &mut Compiled, observed: &Observed) -> Entry {
    let Observed { tunnel, device, neighbours, .. } = observed;
    let capture = observed.tcp_capture.unwrap_or(TcpCapture::Forward);
    let has_routes = !compiled.routes.captures.is_empty();
    let has_only_device = compiled.tunnel.is_none() && device.is_some();
    let only_tcp = Entry { tcp: TcpEntry::ForwardOnlyTcp, device: device.clone() };

    // The probes with which a target peer tests its firewall need the device too. In the capture mode `input` it is added only if
    // no route captures, because the rules would then also capture datagrams, which the tunnel does not carry.
    let has_probes = is_judging_target(compiled) && (capture == TcpCapture::Forward || !has_routes);
    if has_probes && has_only_device {
        return only_tcp;
    }
    if let (true, None, TunnelState::Failed(reason)) = (is_judging_target(compiled), &compiled.tunnel, tunnel) {
        let message = format!(
            "no TCP is delivered, because the firewall cannot be asked without the IP tunnel: {reason}. If this host cannot \
             have one, run `arctic capture set --delivery output`"
        );
        for id in compiled.forwarding.services.keys().filter(|id| !compiled.outgoing.contains(id)) {
            let failed = || Skipped::failed("ENGINE_UNAVAILABLE", message.as_str());
            compiled.skipped.entry((*id, Reconciler::Firewall)).or_insert_with(failed);
        }
    }

    let lacks_proxy = [Expression::Socket, Expression::Tproxy].iter().any(|needed| neighbours.lacks.contains(needed));
    if capture == TcpCapture::Input || !has_routes || lacks_proxy {
        return Entry { tcp: TcpEntry::Input, device: compiled.tunnel.clone() };
    }
    if has_only_device {
        return only_tcp;
    }
    if let TunnelState::Failed(reason) = tunnel {
        let message = format!(
            "new TCP connections of clients are dropped, because they need the IP tunnel's device: {reason}. If \
             this host cannot have one, run `arctic capture set input`"
        );
        for capture in &compiled.routes.captures {
            let failed = || Skipped::failed("ENGINE_UNAVAILABLE", message.as_str());
            compiled.skipped.entry((capture.service, Reconciler::Firewall)).or_insert_with(failed);
        }
    }
    Entry { tcp: TcpEntry::Forward, device: compiled.tunnel.clone() }
}

pub(super) fn not_permitted() -> Finding {
    Finding::new(
        "setting.read_only",
        "TCP connections of clients can fail, because the agent lacks CAP_NET_RAW or may not set \
         net.ipv4.tcp_early_demux to 0",
        "Grant the capability, and change the setting from outside the agent. For a container, start it with \
         --cap-add NET_RAW --sysctl net.ipv4.tcp_early_demux=0",
    )
}
