//! The arguments of `arctic usage`.

use crate::cli::{values::parse_since, zone::DAY_S};
use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};
use clap::Args;
use std::net::IpAddr;

#[derive(Args, Clone)]
pub struct UsageArgs {
    /// What to group the bytes by, separated by commas
    #[arg(long, value_name = "FIELD", value_delimiter = ',', default_value = "client")]
    #[arg(value_parser = ["client", "destination", "port", "peer", "uplink", "hour", "day"])]
    pub by: Vec<String>,
    /// Day, which is local in a table at a terminal and otherwise in UTC: a date such as 2026-01-31, yesterday, or the last one of a weekday such as tuesday [default: today]
    #[arg(long, value_name = "DAY", value_parser = |text: &str| parse_day(text, SystemClock::new().unix()).map(|_| text.to_owned()))]
    pub day: Option<String>,
    /// Hour of that day
    #[arg(long, value_name = "0-23", value_parser = clap::value_parser!(u64).range(0..=23))]
    pub hour: Option<u64>,
    /// Start of the period, as an age or a time, such as 30d or 2026-01-31T22:00
    #[arg(long, value_name = "TIME", value_parser = check_time, conflicts_with_all = ["day", "hour"])]
    pub since: Option<String>,
    /// End of that period [default: now]
    #[arg(long, value_name = "TIME", value_parser = check_time, requires = "since")]
    pub until: Option<String>,
    /// Count only the traffic of this client
    #[arg(long, value_name = "ADDRESS")]
    pub client: Option<IpAddr>,
    /// Count only the traffic with this destination
    #[arg(long, value_name = "ADDRESS")]
    pub destination: Option<IpAddr>,
    /// Count only the traffic that went to or came from this peer
    #[arg(long, value_name = "PEER")]
    pub via: Option<String>,
    /// Count only the traffic of this uplink
    #[arg(long, value_name = "INTERFACE")]
    pub uplink: Option<String>,
    /// Number of clients, destinations, ports or peers to list; one row sums up the others
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub limit: u32,
}

/// Validates a time, whose zone is known only once the output format is.
fn check_time(text: &str) -> Result<String, String> {
    parse_since(text).map(|_| text.to_owned())
}

/// Returns the start of a day, on the same clock as `now`.
pub(crate) fn parse_day(text: &str, now: UnixTime) -> Result<UnixTime, String> {
    // 1970 began on a Thursday.
    const WEEK: [&str; 7] = ["thursday", "friday", "saturday", "sunday", "monday", "tuesday", "wednesday"];
    let (word, today) = (text.trim().to_lowercase(), now.as_secs() / DAY_S);
    let day = match word.trim_start_matches("last ") {
        "today" => Some(today),
        "yesterday" => today.checked_sub(1),
        name => (0..today).rev().take(7).find(|day| name.len() >= 3 && WEEK[(day % 7) as usize].starts_with(name)),
    };
    day.map(|day| UnixTime::from_secs(day * DAY_S))
        .or_else(|| format!("{word}T00:00:00Z").parse().ok())
        .ok_or_else(|| "expected a date such as 2026-01-31, a weekday, yesterday or today".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weekday_is_the_last_one_before_today() {
        let thursday = "2026-12-31T13:00:00Z".parse().unwrap();
        for (text, day) in [("Last Tuesday", 29), ("thu", 24), ("yesterday", 30), ("today", 31), ("2026-12-10", 10)] {
            assert_eq!(parse_day(text, thursday).unwrap().to_string(), format!("2026-12-{day}T00:00:00Z"));
        }
        assert!(["", "t", "2026-02-30"].iter().all(|text| parse_day(text, thursday).is_err()));
    }
}
