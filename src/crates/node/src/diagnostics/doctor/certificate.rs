//! Checks the period of validity of the API's TLS certificate.

use crate::Config;
use arctic_core::model::{Check, Finding, UnixTime, Verdict};
use std::{ops::RangeInclusive, time::Duration};

const ID: &str = "api.certificate";
const WARN_BEFORE: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// The DER tags of an X.509 certificate's optional version, and of a time with a two-digit year.
const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;

pub fn validity(config: &Config) -> Option<RangeInclusive<UnixTime>> {
    validity_of(config.api_certificate.as_ref()?.cert.first()?)
}

pub(super) fn finding(config: &Config, now: UnixTime) -> Option<Finding> {
    let cause =
        format!("the TLS certificate {} {}", config.api_tls_cert.as_ref()?.display(), fault(&validity(config)?, now)?);
    Some(Finding::new(ID, cause, "Check this host's clock, renew the certificate, and run `arctic agent reload`."))
}

/// Turns the warning about the certificate into a failure if clients reject it already.
pub(super) fn graded(check: Check, config: &Config, now: UnixTime) -> Check {
    let is_rejected = check.id == ID && validity(config).is_some_and(|valid| !valid.contains(&now));
    if is_rejected { check.as_bad_as(Verdict::Fail) } else { check }
}

fn fault(valid: &RangeInclusive<UnixTime>, now: UnixTime) -> Option<String> {
    let (start, end) = (*valid.start(), *valid.end());
    // Warn only in the last quarter of the lifetime, because ACME clients renew when a third is left, which may be a day or two.
    let margin = WARN_BEFORE.min(end.saturating_since(start) / 4);
    if now > end {
        Some(format!("expired at {end}, so browsers reject this agent"))
    } else if now < start {
        Some(format!("is not valid before {start}, so browsers reject this agent"))
    } else {
        (now.plus(margin) > end).then(|| format!("expires at {end}"))
    }
}

/// Reads the field `validity` of a certificate (RFC 5280 §4.1), which rustls does not expose.
fn validity_of(certificate: &[u8]) -> Option<RangeInclusive<UnixTime>> {
    let signed = elements(elements(certificate).next()?.1).next()?.1;
    // The serial number, the signature algorithm and the issuer come first.
    let (_, validity) = elements(signed).skip_while(|(tag, _)| *tag == VERSION).nth(3)?;
    let mut times = elements(validity).map(time);
    Some(times.next()??..=times.next()??)
}

/// Returns the tag and the content of each DER element, up to the first that is incomplete.
fn elements(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (&[tag, first], rest) = input.split_first_chunk()?;
        let (digits, rest) = rest.split_at_checked(first.saturating_sub(0x80).into())?;
        let long = digits.iter().try_fold(0, |sum: usize, digit| Some(sum.checked_mul(256)? + usize::from(*digit)))?;
        let (content, rest) = rest.split_at_checked(if digits.is_empty() { first.into() } else { long })?;
        input = rest;
        Some((tag, content))
    })
}

fn time((tag, digits): (u8, &[u8])) -> Option<UnixTime> {
    let digits = str::from_utf8(digits).ok()?;
    let century = match tag {
        UTC_TIME if digits < "50" => "20",
        UTC_TIME => "19",
        _ => "",
    };
    let text = format!("{century}{digits}").max("19700101000000Z".to_owned());
    let [year, month, day, hour, minute, second] = [0..4, 4..6, 6..8, 8..10, 10..12, 12..15].map(|at| text.get(at));
    format!("{}-{}-{}T{}:{}:{}", year?, month?, day?, hour?, minute?, second?).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    #[test]
    fn both_formats_of_time_are_read_and_a_truncated_certificate_is_not() {
        for (from, to) in [(1999, 2049), (2026, 2050), (1950, 4096)] {
            let mut params = CertificateParams::default();
            (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let (der, year) = (certificate.der(), |year: i32| format!("{year}-01-01T00:00:00Z").parse().unwrap());
            assert_eq!(validity_of(der), Some(year(from.max(1970))..=year(to)));
            assert!((0..der.len()).all(|length| validity_of(&der[..length]).is_none()));
        }
    }

    #[test]
    fn the_warning_comes_only_after_a_renewal_was_missed() {
        let day = |n: u64| UnixTime::from_secs(n * 86_400);
        for (end, now, word) in [
            (100, 9, "is"),
            (100, 85, ""),
            (100, 87, "expires"),
            (100, 101, "expired"),
            (16, 14, ""),
            (16, 15, "expires"),
        ] {
            assert_eq!(fault(&(day(10)..=day(end)), day(now)).unwrap_or_default().split(' ').next(), Some(word));
        }
    }
}
