//! Parses the values that people write both in flags and in files.

use super::{BANDWIDTH_MAX_MBPS, whole_number};

/// Returns a keyword as Arctic spells it, which is in lower case and without surrounding spaces.
pub fn plain_word(input: &str) -> String {
    input.trim().to_ascii_lowercase()
}

pub fn parse_bool(input: &str) -> Option<bool> {
    match plain_word(input).as_str() {
        "true" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a rate such as `500`, `500Mbit`, `1.5G` or `0` into whole Mbit/s.
pub fn parse_rate_mbps(input: &str) -> Result<u32, String> {
    let input = input.trim();
    // A capital B means bytes. It is read as bits only in a unit that is written entirely in capitals, such as `MBPS`.
    if ["Bps", "B/s", "B"].iter().any(|unit| input.ends_with(unit)) {
        return Err("a capital B means bytes, but limits are in bits: 100 MB/s is 800Mbit".to_owned());
    }
    rate_mbps(input).ok_or_else(|| {
        format!(
            "expected a rate such as 500, 500Mbit or 1.5G; in Mbit/s it must be {}",
            whole_number(BANDWIDTH_MAX_MBPS.into())
        )
    })
}

fn rate_mbps(input: &str) -> Option<u32> {
    let digits = input.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(input.len());
    let (number, unit) = input.split_at(digits);
    let factor = match plain_word(unit).as_str() {
        "" | "m" | "mbit" | "mbps" | "mbit/s" => 1,
        "g" | "gbit" | "gbps" | "gbit/s" => 1000,
        _ => return None,
    };
    let (whole, fraction) = match number.split_once('.') {
        Some((whole, fraction)) => (whole, Some(fraction).filter(|f| (1..=3).contains(&f.len()))?),
        None => (number, "0"),
    };
    let thousandths =
        whole.parse::<u64>().ok()?.checked_mul(1000)?.checked_add(format!("{fraction:0<3}").parse().ok()?)?;
    let rate = thousandths.checked_mul(factor)?;
    u32::try_from(rate / 1000).ok().filter(|mbps| rate % 1000 == 0 && *mbps <= BANDWIDTH_MAX_MBPS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rates_as_whole_megabits_per_second() {
        let rate = |s: &str| parse_rate_mbps(s).ok();
        assert_eq!(rate("500"), Some(500));
        assert_eq!(rate("500Mbit"), Some(500));
        assert_eq!(rate("1.5G"), Some(1500));
        assert_eq!(rate("500 Mbit/s"), Some(500));
        assert_eq!(rate("0"), Some(0));
        assert_eq!([rate("100Mbps"), rate("100MBit"), rate("100MBPS")], [Some(100); 3]);
        for bytes in ["100MBps", "1GBps", "100MB/s", "100MB"] {
            assert!(parse_rate_mbps(bytes).unwrap_err().contains("bytes"), "{bytes}");
        }
        assert_eq!(rate("400G"), Some(BANDWIDTH_MAX_MBPS));
        for bad in ["", "x", "-1", "1.5", "401G", "1.2345G", "1K", ".", "1.", "99999999999999999999"] {
            assert_eq!(rate(bad), None, "{bad}");
        }
    }
}
