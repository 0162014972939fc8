//! Parses flag values: durations, rates, filters and agent addresses.

use super::errors::{CliError, Exit};
use super::zone::Zone;
use arctic_api_types::requests::{CONFIRM_MAX, CONFIRM_MIN};
pub(crate) use arctic_core::model::parse_rate_mbps;
use arctic_core::model::{
    CidrError, Endpoint, Transport, UnixTime, UnknownTransport, parse_whole, plain_word, whole_number,
};
use arctic_host::env::{Clock, SystemClock};
use ipnet::IpNet;
use std::time::Duration;

/// Parses a duration such as `30s`, `500ms`, `1.5h`, `10min`, `2 hours` or a bare number of seconds. Zero is rejected.
pub(crate) fn parse_duration(input: &str) -> Result<Duration, String> {
    let input = input.trim();
    let digits = input.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(input.len());
    let (number, unit) = input.split_at(digits);
    if unit.trim() == "M" {
        return Err("a capital M can mean months or minutes; write a duration such as 30d or 30min".to_owned());
    }
    let unit_ms = match plain_word(unit).as_str() {
        "ms" | "msec" => 1,
        "" | "s" | "sec" | "secs" | "second" | "seconds" => 1000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        _ => return Err("expected a duration such as 30s, 500ms or 2m".to_owned()),
    };
    match number.parse::<f64>().map(|n| (n * f64::from(unit_ms)).round()) {
        Ok(ms) if (1.0..u64::MAX as f64).contains(&ms) => Ok(Duration::from_millis(ms as u64)),
        _ => Err("expected a duration greater than zero, such as 30s, 500ms or 2m".to_owned()),
    }
}

/// Parses the value of `--confirm-within`, which is the time that the operator has to confirm a change.
pub(crate) fn parse_confirm_within(input: &str) -> Result<Duration, String> {
    let within = parse_duration(input)?;
    if (CONFIRM_MIN..=CONFIRM_MAX).contains(&within) {
        Ok(within)
    } else {
        Err("expected a duration from 5s to 1h".to_owned())
    }
}

/// Parses a past time, given as an age such as `30m`, a date, or a date and time. A time without an offset is UTC, like
/// every time that the CLI shows.
pub(crate) fn parse_since(input: &str) -> Result<UnixTime, String> {
    parse_time_in(input, Zone::UTC)
}

/// Like [`parse_since`], but a date without an offset is one of `zone`.
pub(crate) fn parse_time_in(input: &str, zone: Zone) -> Result<UnixTime, String> {
    let start = input.replacen(' ', "T", 1);
    let parse = |text: String| UnixTime::parse_rfc3339(&text).ok();
    let with_seconds =
        start.split_at_checked("2026-01-31T08:00".len()).map(|(time, offset)| format!("{time}:00{offset}"));
    let wall = || ["Z", ":00Z", "T00:00:00Z"].into_iter().find_map(|rest| parse(format!("{start}{rest}")));
    let moment =
        parse(start.clone()).or_else(|| parse(with_seconds?)).or_else(|| wall().map(|wall| zone.instant(wall)));
    // A bare number with a point, such as 31.12, is more likely a date than an age in seconds.
    let is_age = !input.contains('.') || input.ends_with(char::is_alphabetic);
    let ago = || parse_duration(input).ok().filter(|_| is_age).map(|ago| SystemClock::new().unix().minus(ago));
    moment
        .or_else(ago)
        .ok_or_else(|| "expected an age or a date, such as 30m, 1d, 2026-01-31 or 2026-01-31T08:00:00Z".to_owned())
}

pub(crate) fn parse_transport(input: &str) -> Result<Transport, UnknownTransport> {
    plain_word(input).parse()
}

pub(crate) fn parse_priority(input: &str) -> Result<u16, String> {
    let priority = parse_whole(input, u16::MAX.into()).and_then(|n| u16::try_from(n).ok());
    priority.ok_or_else(|| format!("expected {}", whole_number(u16::MAX.into())))
}

pub(crate) fn network(text: &str, parse: impl Fn(&str) -> Result<IpNet, CidrError>) -> Result<IpNet, CliError> {
    parse(text).map_err(|e| CliError::new(Exit::Usage, "INVALID_CIDR", e.to_string()))
}

/// Parses an optional CIDR flag, such as `--dest-cidr`. An empty string yields `Some(None)`, which clears the stored
/// network.
pub(crate) fn cleared_or(
    given: Option<&str>,
    parse: impl Fn(&str) -> Result<IpNet, CidrError>,
) -> Result<Option<Option<IpNet>>, CliError> {
    let read = |text: &str| if text.is_empty() { Ok(None) } else { network(text, parse).map(Some) };
    given.map(read).transpose()
}

pub(crate) fn parse_filter(input: &str) -> Result<(String, String), String> {
    let (key, value) = input.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses an agent address of the form `http://host:port`, `https://host:port`, `host:port` or `host`.
pub(crate) fn parse_agent_url(input: &str) -> Result<Endpoint, String> {
    input.parse::<Endpoint>().map_err(|e| e.reason.to_owned())
}

/// Parses the value of `--url` like [`parse_agent_url`], but rejects a malformed IPv4 address such as `10.91.0`. The
/// resolver might read it as another host's address, and the CLI would send its credential there.
pub(crate) fn parse_typed_agent_url(input: &str) -> Result<Endpoint, String> {
    Endpoint::typed(input).map_err(|e| e.reason.to_owned())
}

pub(crate) fn is_https(url: &str) -> bool {
    url.split_once("://").is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("https"))
}

/// Returns the URL under which the CLI stores and shows an agent. The scheme does
/// not keep the CLI from using TLS.
pub(crate) fn agent_url(endpoint: &Endpoint) -> String {
    format!("http://{endpoint}")
}

/// Parses an optional field of a response. A value that this version cannot parse counts as absent.
pub(crate) fn parsed<T: std::str::FromStr>(text: &Option<String>) -> Option<T> {
    text.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_with_and_without_units() {
        assert_eq!(parse_duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("10min"), Ok(Duration::from_secs(600)));
        assert_eq!(parse_duration("2 hours"), Ok(Duration::from_secs(7200)));
        assert_eq!(parse_duration("1d"), Ok(Duration::from_secs(86_400)));
        assert_eq!(parse_duration("1.5H"), Ok(Duration::from_secs(5400)));
        assert_eq!(parse_duration("10 Minutes"), Ok(Duration::from_secs(600)));
        for bad in ["", "0", "s", "1M", "1,5h", "1.2.3", "1w", "-1s", "99999999999999999999s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        assert!(parse_confirm_within("1h").is_ok() && parse_confirm_within("2h").is_err());
        assert!(parse_confirm_within("4s").is_err());
    }

    #[test]
    fn since_accepts_an_age_or_a_date() {
        let from = SystemClock::new().unix().minus(Duration::from_secs(1800));
        let until = from.plus(Duration::from_secs(60));
        assert!((from..until).contains(&parse_since("30m").unwrap()));
        assert_eq!(parse_since("1970-01-01T00:00:01Z"), Ok(UnixTime::from_secs(1)));
        assert_eq!(parse_since("1970-01-02"), Ok(UnixTime::from_secs(86_400)));
        for minute in ["1970-01-01 00:01", "1970-01-01T00:01:00", "1970-01-01 01:01:00+01:00"] {
            assert_eq!(parse_since(minute), Ok(UnixTime::from_secs(60)), "{minute}");
        }
        assert!(parse_since("31.12").is_err() && parse_since("1.5h").is_ok());
        assert!(parse_since("yesterday").is_err() && parse_since("2026-13-01").is_err());
    }

    #[test]
    fn agent_addresses_need_no_scheme_or_port() {
        let url = |s: &str| parse_agent_url(s).map(|e| agent_url(&e));
        assert_eq!(url("http://10.0.0.1:8080/").unwrap(), "http://10.0.0.1:8080");
        assert_eq!(url("tokyo").unwrap(), "http://tokyo:8080");
        assert_eq!(url("http://[fd00::1]:81").unwrap(), "http://[fd00::1]:81");
        for bad in ["http://x/v1", "ftp://x", ""] {
            assert!(url(bad).is_err(), "{bad}");
        }
    }
}
