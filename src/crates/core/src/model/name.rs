//! Validates and compares the names of peers and services.

use super::looks_like_id;
use unicode_normalization::UnicodeNormalization;

pub const NAME_MAX_CHARS: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name must have 1 to {NAME_MAX_CHARS} characters")]
    Length,
    #[error("a name must not begin or end with whitespace")]
    Blank,
    #[error("a name must not contain tabs, line breaks or other control characters")]
    Control,
    #[error("a service name must have 1 to {NAME_MAX_CHARS} characters from A-Z a-z 0-9 . _ -")]
    Letters,
    #[error("name `{0}` looks like an id")]
    LikeId(String),
}

pub fn check_peer_name(name: &str) -> Result<(), NameError> {
    match name {
        _ if !(1..=NAME_MAX_CHARS).contains(&name.chars().count()) => Err(NameError::Length),
        _ if name.trim() != name => Err(NameError::Blank),
        _ if name.chars().any(char::is_control) => Err(NameError::Control),
        _ if looks_like_id(name) => Err(NameError::LikeId(name.to_owned())),
        _ => Ok(()),
    }
}

pub fn check_service_name(name: &str) -> Result<(), NameError> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if !(1..=NAME_MAX_CHARS).contains(&name.len()) || !name.bytes().all(allowed) {
        return Err(NameError::Letters);
    }
    check_peer_name(name)
}

/// Returns the normalized form in which the names of peers and services are compared. It ignores case, and whether a
/// letter such as ü is one code point or two, as macOS writes it. Names are stored and shown as they were given.
pub fn name_key(name: &str) -> String {
    name.to_lowercase().nfc().collect()
}

pub fn same_name(a: &str, b: &str) -> bool {
    name_key(a) == name_key(b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_name_is_rejected_with_the_reason() {
        for good in ["new-agent", "Büro Nord", "🏢 HQ", "Kasse ${HOME}", &"ü".repeat(63)] {
            assert_eq!(check_peer_name(good), Ok(()), "{good}");
        }
        for (bad, why) in [("", NameError::Length), (" x", NameError::Blank), ("x\t", NameError::Blank)] {
            assert_eq!(check_peer_name(bad), Err(why), "{bad:?}");
        }
        assert_eq!(check_peer_name("a\u{7}b"), Err(NameError::Control));
        assert_eq!(check_peer_name("peer_x"), Err(NameError::LikeId("peer_x".to_owned())));
        assert_eq!(check_peer_name(&"x".repeat(64)), Err(NameError::Length));
        assert_eq!(check_service_name("T-t.1_x"), Ok(()));
        for bad in ["", "a b", "ä", "a'b", &"x".repeat(64)] {
            assert_eq!(check_service_name(bad), Err(NameError::Letters), "{bad}");
        }
        assert!(check_service_name("svc_x").is_err());
    }

    #[test]
    fn names_are_compared_without_case() {
        assert!(same_name("Zürich", "ZÜRICH") && !same_name("Zürich", "Zurich"));
    }

    #[test]
    fn a_decomposed_letter_equals_its_composed_form() {
        assert!(same_name("Z\u{fc}rich", "ZU\u{308}RICH") && !same_name("Zu\u{308}rich", "Zurich"));
    }
}
