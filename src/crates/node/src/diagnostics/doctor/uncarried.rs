//! Finds the traffic that this host's routes cover but do not carry.

use super::Doctor;
use crate::apply::without_proxy::obstacle_to_packets;
use arctic_core::model::{Check, Finding, Refused, Service};
use arctic_host::kernel::{KernelError, TrackedFlow};
use arctic_reconcile::{ESSENTIAL_FEATURE, lacking, plain_connections};
use std::net::SocketAddr;

const UNENCRYPTED: &str = "route.unencrypted";
const EXAMPLES_MAX: usize = 3;

impl Doctor {
    /// Returns the open TCP connections that take plain routing although a route covers them. It lists all of conntrack.
    pub async fn plain_connections(&self) -> Result<Vec<TrackedFlow>, KernelError> {
        let ruleset = self.status.borrow().ruleset.clone();
        let forwarding = self.engines.forwarding.borrow().clone();
        plain_connections(&*self.kernel, &ruleset, forwarding).await
    }

    pub(super) async fn plain_connections_check(&self) -> Option<Check> {
        let connections = match self.plain_connections().await {
            Ok(connections) => connections,
            Err(e) => return Some(Check::skipped(UNENCRYPTED, e.to_string())),
        };

        let examples = Vec::from_iter(connections.iter().take(EXAMPLES_MAX).map(describe)).join(", ");
        let cause = match connections.len() {
            0 => return None,
            1 => format!("1 TCP connection opened while its route was not in use, and stays unencrypted: {examples}"),
            count => format!(
                "{count} TCP connections opened while their routes were not in use, and stay unencrypted, such as {examples}"
            ),
        };
        let fix = "Let those clients reconnect. `arctic services update SERVICE --fail-closed` ends such connections, and \
                   prevents new ones.";
        Some(Finding::new(UNENCRYPTED, cause, fix).into())
    }

    /// Returns the warnings about the kernel for a service that has new routes.
    pub fn kernel_warnings(&self, service: &Service) -> Result<Vec<String>, Refused> {
        let ruleset = self.status.borrow().ruleset.clone();
        let mut missing = Vec::from_iter(ruleset.lacks.iter().copied().map(lacking));
        for finding in self.findings.all() {
            if finding.id == ESSENTIAL_FEATURE && missing.iter().all(|known| known.fix != finding.fix) {
                missing.push(finding);
            }
        }
        let mut warnings = Vec::from_iter(missing.iter().map(|Finding { cause, fix, .. }| format!("{cause}. {fix}")));

        if let Some(entitlement) = self.local.entitlement().filter(|_| ruleset.tcp_lacks().is_some()) {
            let obstacle = obstacle_to_packets(&service.body, &ruleset, &entitlement.document);
            warnings.extend(obstacle.map(|why| format!("this route drops TCP; to carry it as packets, {why}")));
        }
        Ok(warnings)
    }
}

fn describe(flow: &TrackedFlow) -> String {
    let (from, to) = flow.ports.unwrap_or_default();
    format!("{} to {}", SocketAddr::new(flow.source, from), SocketAddr::new(flow.dest, to))
}
