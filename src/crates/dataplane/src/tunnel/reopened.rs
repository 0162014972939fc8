//! Gives a clean conntrack entry to a client that connects from the same port again after the routes have changed.

use crate::platform::Platform;
use arctic_core::model::{Finding, Findings};
use arctic_linux::conntrack::Reopened;
use std::time::Duration;
use tokio::time::sleep;

const FINDINGS: &str = "reopened";
const RETRY_PAUSE: Duration = Duration::from_secs(10);

pub(super) async fn serve(platform: &Platform, findings: &Findings) {
    if !platform.has_tcp_proxy() {
        return;
    }

    let reopened = loop {
        match Reopened::open() {
            Ok(reopened) => break reopened,
            // The proxy reports a kernel without nflog, and the rules then pass no SYNs on.
            Err(e) => tracing::debug!("cannot listen for connections that reuse their ports: {e}"),
        }
        sleep(RETRY_PAUSE).await;
    };

    loop {
        let Err(e) = reopened.delete_next().await else {
            findings.set(FINDINGS, vec![]);
            continue;
        };
        let cause = format!("a client that keeps its port can stay locked out after the routes have changed: {e}");
        let fix = "Check that the kernel has the module nf_conntrack_netlink.";
        findings.set(FINDINGS, vec![Finding::new("kernel.feature", cause, fix)]);
        sleep(RETRY_PAUSE).await;
    }
}
