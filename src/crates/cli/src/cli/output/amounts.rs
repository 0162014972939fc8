//! Formats byte counts, rates and times for display.

use arctic_api_types::responses::{Flow, Traffic};
pub(crate) use arctic_core::model::{bytes_text, rate_text};

pub(crate) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Returns the bytes that a flow has carried in both directions together.
pub(crate) fn flow_bytes(flow: &Flow) -> u64 {
    flow.bytes_to_target.saturating_add(flow.bytes_to_source)
}

/// Returns the rate of a flow in both directions together, in bits per second.
pub(crate) fn flow_rate(flow: &Flow) -> u64 {
    flow.bps_to_target.saturating_add(flow.bps_to_source)
}

/// Summarizes the traffic of a service in one line.
pub(crate) fn traffic_text(traffic: &Traffic) -> String {
    let direction = |bytes, bps| format!("{} at {}", bytes_text(bytes), rate_text(bps));
    let repaired = Some(traffic.repaired_total).filter(|n| *n > 0).map(|n| format!("; {n} lost datagrams recovered"));
    format!(
        "{} to the target, {} from it; connections: {} open, {} total, {} refused{}",
        direction(traffic.bytes_to_target, traffic.bps_to_target),
        direction(traffic.bytes_to_source, traffic.bps_to_source),
        traffic.connections,
        traffic.connections_total,
        traffic.refused_total,
        repaired.unwrap_or_default(),
    )
}

/// Formats a time in milliseconds, or `none` if it was not measured.
pub(crate) fn ms(time: Option<f64>) -> String {
    time.map_or_else(|| "none".to_owned(), |ms| format!("{ms:.1} ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_amounts_with_the_largest_unit_that_fits() {
        let texts = [0, 999, 1000, 12_345, 99_960, 999_600, 8_100_000, 1_500_000_000].map(bytes_text);
        assert_eq!(texts, ["0B", "999B", "1.0kB", "12.3kB", "100kB", "1.0MB", "8.1MB", "1.5GB"]);
        assert_eq!(rate_text(u64::MAX), "18447Pbit");
    }
}
