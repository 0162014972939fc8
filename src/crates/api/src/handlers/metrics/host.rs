//! The metrics of this host's disk, certificate and problems.

use super::Page;
use arctic_api_types::responses::Severity;
use arctic_core::model::Refused;
use arctic_host::system::{disk_bytes, free_bytes};
use arctic_node::{Node, certificate_validity};

pub(super) fn add(page: &mut Page, node: &Node) -> Result<(), Refused> {
    if let Ok(free) = free_bytes(&node.config().data_dir) {
        page.gauge("disk_free_bytes", "Free space on the disk that holds the database.", free as f64);
    }
    if let Ok(size) = disk_bytes(&node.config().data_dir) {
        page.gauge("disk_size_bytes", "Size of the disk that holds the database.", size as f64);
    }
    if let Some(valid) = certificate_validity(node.config()) {
        let left = valid.end().as_secs() as f64 - node.env().clock.unix().as_secs() as f64;
        let help = "Seconds until the API's TLS certificate expires; negative once it has expired.";
        page.gauge("certificate_expires_seconds", help, left);
        let lifetime = valid.end().saturating_since(*valid.start()).as_secs_f64();
        page.gauge(
            "certificate_lifetime_seconds",
            "Length of the period in which that certificate is valid.",
            lifetime,
        );
    }
    let Some(own) = node.peer_id().filter(|_| node.entitlement().is_some()) else { return Ok(()) };
    let hosts = node.reports().hosts()?;
    let problems = hosts.iter().filter(|host| host.id == own).flat_map(|host| &host.report.problems);
    let count = |severity| problems.clone().filter(|problem| problem.severity == severity).count() as f64;
    let samples =
        [Severity::Fail, Severity::Warn].map(|severity| (vec![("severity", severity.text())], count(severity)));
    page.add("problems", "gauge", "Problems that this host reports, by severity.", samples);
    Ok(())
}
