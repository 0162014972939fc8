//! Bytes and rates for people.

use serde_json::Value;

pub fn bytes_text(bytes: u64) -> String {
    scaled(bytes, "B")
}

/// Written as limits are: `8.1Mbit`.
pub fn rate_text(bits_per_second: u64) -> String {
    scaled(bits_per_second, "bit")
}

/// With three digits at least, by powers of 1000.
fn scaled(amount: u64, unit: &str) -> String {
    let (mut value, mut scale) = (amount as f64, 0);
    while value >= 999.5 && scale < 5 {
        (value, scale) = (value / 1000.0, scale + 1);
    }
    let prefix = ["", "k", "M", "G", "T", "P"][scale];
    let decimals = usize::from(scale > 0 && value < 99.95);
    format!("{value:.decimals$}{prefix}{unit}")
}

/// What goes both ways: `bytes`, or the rate, `bps`.
pub fn both_ways(object: &Value, what: &str) -> u64 {
    ["target", "source"].iter().filter_map(|end| object[format!("{what}_to_{end}")].as_u64()).sum()
}

/// The traffic of a service in one line; none where its agent is no end of it.
pub fn traffic_text(traffic: &Value) -> Option<String> {
    let number = |key: &str| traffic[key].as_u64();
    let way = |bytes: &str, bps: &str| Some(format!("{} at {}", bytes_text(number(bytes)?), rate_text(number(bps)?)));
    let repaired = number("repaired_total").filter(|n| *n > 0).map(|n| format!("; {n} lost datagrams repaired"));
    Some(format!(
        "{} to the target, {} back; connections: {} open, {} in all, {} refused{}",
        way("bytes_to_target", "bps_to_target")?,
        way("bytes_to_source", "bps_to_source")?,
        number("connections")?,
        number("connections_total")?,
        number("refused_total")?,
        repaired.unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_the_largest_unit_that_fits() {
        let texts = [0, 999, 1000, 12_345, 99_960, 999_600, 8_100_000, 1_500_000_000].map(bytes_text);
        assert_eq!(texts, ["0B", "999B", "1.0kB", "12.3kB", "100kB", "1.0MB", "8.1MB", "1.5GB"]);
        assert_eq!(rate_text(u64::MAX), "18447Pbit");
    }
}
