//! Formats byte counts and rates, for the messages of the agent and for the CLI.

pub fn bytes_text(bytes: u64) -> String {
    scaled(bytes, "B")
}

/// Formats a rate in the notation of bandwidth limits, such as `8.1Mbit`.
pub fn rate_text(bits_per_second: u64) -> String {
    scaled(bits_per_second, "bit")
}

/// Formats an amount with an SI prefix (powers of 1000). Prefixed values below 100 get one decimal place.
fn scaled(amount: u64, unit: &str) -> String {
    let (mut value, mut scale) = (amount as f64, 0);
    while value >= 999.5 && scale < 5 {
        (value, scale) = (value / 1000.0, scale + 1);
    }
    let prefix = ["", "k", "M", "G", "T", "P"][scale];
    let decimals = usize::from(scale > 0 && value < 99.95);
    format!("{value:.decimals$}{prefix}{unit}")
}
