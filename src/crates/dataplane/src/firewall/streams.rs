//! Turns what the host's firewall says about a new connection into the reply to its stream.

use super::{Denial, Firewall, Permission, probe::Probe};
use crate::host::is_local;
use arctic_core::{
    model::{Finding, lock},
    wire::stream::StreamRefusal,
};
use arctic_host::kernel::AS_PACKETS_FOR;
use arctic_linux::{packet_rules::Delivered, sockets};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a test connection waits for the firewall's verdict before it reports that the firewall drops it.
const TEST_VERDICT_WITHIN: Duration = Duration::from_secs(2);
/// How long a connection waits while a changed firewall is read. A huge one takes seconds, and must not hold up all traffic.
const READ_WITHIN: Duration = Duration::from_millis(250);

impl Firewall {
    /// A refusal matches what the client would have seen with plain routing.
    pub(crate) async fn judge_stream(
        self: &Arc<Self>,
        syn: Probe,
        may_decline: bool,
        deadline: Instant,
    ) -> Result<Permission, StreamRefusal> {
        // This comes first, because a rule might count the probe as a connection, and `synproxy` would swallow it.
        if may_decline && self.needs_packets(syn, syn.dest).await {
            return Err(StreamRefusal::Declined);
        }

        let is_test = syn.client_port == 0;
        let deadline = if is_test { Instant::now() + TEST_VERDICT_WITHIN } else { deadline };
        let permission = match timeout_at(deadline, self.admit(syn)).await {
            Ok(Ok(permission)) => permission,
            Ok(Err(Denial::Unreachable)) if !is_test || !sockets::has_route(syn.dest, self.own_mark) => {
                return Err(StreamRefusal::Unreachable);
            }
            // A test connection must blame the firewall, not the server.
            _ if is_test => return Err(StreamRefusal::ForbiddenSource),
            Ok(_) => return Err(StreamRefusal::ConnectionRefused),
            Err(_) => return Err(StreamRefusal::ConnectionTimedOut),
        };

        let is_translated = permission.dest() != syn.dest;
        if may_decline && is_translated && self.needs_packets(syn, permission.dest()).await {
            return Err(StreamRefusal::Declined);
        }
        Ok(permission)
    }

    /// Returns whether a rule that only works on real packets may apply to the connection, and reports that rule.
    async fn needs_packets(self: &Arc<Self>, syn: Probe, dest: SocketAddr) -> bool {
        if self.packet_rules.are_known_to_be_absent() {
            return false;
        }
        let device = lock(&self.state).link.as_ref().map(|(device, _)| device.check());
        let Some(Ok((name, index))) = device else { return false };

        let connection =
            Delivered { device: (index, name), client: syn.client, dest, is_for_host: is_local(dest.ip()) };
        let rules = self.packet_rules.clone();
        let found = timeout(READ_WITHIN, tokio::task::spawn_blocking(move || rules.find(&connection))).await;
        match found {
            Ok(Ok(Ok(Some(rule)))) => {
                self.report_rule(rule, dest);
                true
            }
            Ok(Ok(Err(e))) => {
                tracing::debug!("a connection to {dest} takes the proxy, because the firewall cannot be read: {e}");
                false
            }
            _ => false,
        }
    }

    /// Keeps a finding for as long as the source peer carries the connections as packets without asking again.
    fn report_rule(self: &Arc<Self>, rule: String, dest: SocketAddr) {
        let cause = format!("TCP to {dest} travels as packets, which is slower, because {rule} must see every segment");
        let fix = "If the rule need not apply to other sites, accept the traffic of arctic-tun* before it.";
        self.findings.set("packet rules", vec![Finding::new("fw.packets", cause, fix)]);

        if lock(&self.last_declined).replace(Instant::now()).is_some() {
            return;
        }
        let firewall = self.clone();
        self.lifecycle.spawn_background(async move {
            while lock(&firewall.last_declined).take_if(|at| at.elapsed() >= AS_PACKETS_FOR).is_none() {
                sleep(AS_PACKETS_FOR / 10).await;
            }
            firewall.findings.set("packet rules", vec![]);
        });
    }
}
