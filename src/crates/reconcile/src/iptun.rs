//! The `iptun` reconciler, which adds the IP tunnel to the firewall rules and the policy routing, and enables IP
//! forwarding for it.

use super::{
    desired::{Compiled, Desired, Skipped},
    inline::routed_services,
    status::{PEER_UNREACHABLE, Reconciler},
};
use arctic_cluster::license::IP_TUNNEL;
use arctic_host::{
    env::TunnelState,
    kernel::{Kernel, TcpEntry, Tunnel},
};

/// Adds the IP tunnel to the compiled routes and engine configuration if the tunnel is licensed, running and
/// needed by a service.
pub(super) fn complete(compiled: &mut Compiled, desired: &Desired, tunnel: &TunnelState) {
    let allowed = desired.features.allows(IP_TUNNEL);
    // An agent with a duplicate identity keeps its tunnel closed, or peers could keep their sessions with it, not the original.
    compiled.forwarding.ip_tunnel = allowed && !desired.contested;
    if !allowed || routed_services(compiled).next().is_none() {
        return;
    }
    match tunnel {
        TunnelState::Off => {}
        TunnelState::Ready { device, index, silent, over_tcp } => {
            compiled.tunnel = Some(Tunnel { device: device.clone(), index: *index });
            // Without UDP, inline traffic takes the wire and not TCP.
            let inline = &compiled.forwarding.inline.services;
            for (id, service) in compiled.forwarding.services.iter().filter(|(id, _)| !inline.contains(id)) {
                let at = [service.source, service.target].iter().find_map(|end| silent.get_key_value(end));
                let message = |(peer, at)| match over_tcp.contains(peer) {
                    true => format!("no response from {at}/udp, so datagrams go over TCP, which is slower"),
                    false => format!("no response from {at}/udp, so the service cannot carry UDP and ICMP"),
                };
                let skipped = at.map(|at| Skipped::failed(PEER_UNREACHABLE, message(at)));
                compiled.skipped.extend(skipped.map(|skipped| ((*id, Reconciler::Iptun), skipped)));
            }
        }
        TunnelState::Failed(reason) => {
            let failed = || Skipped::failed("ENGINE_UNAVAILABLE", reason.as_str());
            let carried = compiled.forwarding.services.keys();
            compiled.skipped.extend(carried.map(|id| ((*id, Reconciler::Iptun), failed())));
        }
    }
}

/// The state of the IP tunnel after the last reconciler pass.
#[derive(Debug, Default)]
pub(super) struct IpTunnel {
    applied: Option<Tunnel>,
    /// The IP tunnel's TUN device that disappeared unexpectedly. It is remembered until a new device replaces it, so
    /// that IP forwarding stays on meanwhile and the repair is logged.
    lost: Option<Tunnel>,
}

/// How a reconciler pass changed the IP tunnel, for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TunnelChange {
    Unchanged,
    Applied,
    /// Something else removed the IP tunnel's device, and a new one has replaced it.
    Repaired,
}

impl IpTunnel {
    /// Returns the device that has disappeared, if the rules change to `wanted` while the tunnel is in `state`.
    pub(crate) fn lost(&self, wanted: Option<&Tunnel>, state: &TunnelState) -> Option<Tunnel> {
        match (&self.applied, wanted, state) {
            (Some(old), Some(new), _) if old.index != new.index => Some(old.clone()),
            (Some(old), None, TunnelState::Failed(_)) => Some(old.clone()),
            (_, None, TunnelState::Ready { .. } | TunnelState::Off) => None,
            _ => self.lost.clone(),
        }
    }

    /// Keeps the host's IP forwarding on while the IP tunnel exists or is being recreated. Otherwise
    /// stops enforcing it. Returns how the tunnel has changed since the last call.
    pub(crate) async fn apply(
        &mut self,
        kernel: &dyn Kernel,
        wanted: Option<&Tunnel>,
        state: &TunnelState,
        entry: TcpEntry,
    ) -> Result<TunnelChange, String> {
        self.lost = self.lost(wanted, state);
        let before = std::mem::replace(&mut self.applied, wanted.cloned());
        let forward = wanted.is_some() || self.lost.is_some();
        let changed =
            kernel.set_forwarding(forward, entry).await.map_err(|e| e.to_string())? || before.as_ref() != wanted;
        Ok(match (wanted, &self.lost) {
            (Some(_), Some(_)) => {
                self.lost = None;
                TunnelChange::Repaired
            }
            _ if changed => TunnelChange::Applied,
            _ => TunnelChange::Unchanged,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::{FakeKernel, Operation};
    use std::collections::BTreeMap;

    fn tunnel(index: u32) -> Tunnel {
        Tunnel { device: "arctic-tun0".into(), index }
    }

    fn ready(index: u32) -> TunnelState {
        TunnelState::Ready { device: "arctic-tun0".into(), index, silent: BTreeMap::new(), over_tcp: [].into() }
    }

    #[tokio::test]
    async fn forwarding_is_on_while_a_service_exists_and_a_lost_device_is_reported() {
        let (kernel, mut applied) = (FakeKernel::new(), IpTunnel::default());
        let failed = TunnelState::Failed("gone".into());
        let steps = [
            (None, ready(3), TunnelChange::Unchanged, vec![]),
            (Some(3), ready(3), TunnelChange::Applied, vec![Operation::SetForwarding(true)]),
            (Some(3), ready(3), TunnelChange::Unchanged, vec![]),
            (None, failed.clone(), TunnelChange::Applied, vec![]),
            (Some(4), ready(4), TunnelChange::Repaired, vec![]),
            (Some(5), ready(5), TunnelChange::Repaired, vec![]),
            (Some(5), ready(5), TunnelChange::Unchanged, vec![]),
            (None, ready(5), TunnelChange::Applied, vec![Operation::SetForwarding(false)]),
            (None, failed, TunnelChange::Unchanged, vec![]),
            (Some(6), ready(6), TunnelChange::Applied, vec![Operation::SetForwarding(true)]),
        ];
        for (n, (wanted, state, change, operations)) in steps.into_iter().enumerate() {
            let done = applied.apply(&kernel, wanted.map(tunnel).as_ref(), &state, TcpEntry::Input).await;
            assert_eq!((done, kernel.take_operations()), (Ok(change), operations), "step {n}");
        }
    }
}
