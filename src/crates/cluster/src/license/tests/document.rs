use super::*;
use serde_json::{Map, Value, json};

fn with(change: impl FnOnce(&mut Map<String, Value>)) -> Vec<u8> {
    let mut value = license().as_value().clone();
    change(value.as_object_mut().unwrap());
    serde_json::to_vec(&value).unwrap()
}

fn refused(change: impl FnOnce(&mut Map<String, Value>)) -> LicenseError {
    LicenseDocument::parse(&with(change)).unwrap_err()
}

/// Returns the error if `bytes` is not a valid license of the test vendor.
fn reject(bytes: &[u8]) -> Option<LicenseError> {
    LicenseDocument::parse(bytes).and_then(|l| l.verify(&roots())).err()
}

// accepts: 003-02
#[test]
fn a_license_is_accepted_only_with_the_signature_of_a_known_key() {
    let document = license();
    let text = serde_json::to_vec_pretty(document.as_value()).unwrap();
    assert_eq!(LicenseDocument::parse(&text).unwrap(), document);
    document.verify(&roots()).unwrap();

    let other = SigningKey::from_seed([43; 32]);
    let stranger = LicenseDocument::issue(&other, terms(2)).unwrap();
    let error = stranger.verify(&roots()).unwrap_err();
    assert!(matches!(&error, LicenseError::UnknownKey { key_id: id, .. } if *id == key_id(&other.public())));

    // The forger puts the vendor's key id into a license that it signed itself.
    let mut forged = stranger.as_value().clone();
    forged["key_id"] = json!(document.key_id());
    assert!(matches!(reject(&serde_json::to_vec(&forged).unwrap()), Some(LicenseError::BadSignature { .. })));
}

#[test]
fn a_self_made_license_restricts_nothing_however_long_ago_it_expired() {
    use arctic_core::model::Mono;
    // Earlier releases issued self-signed licenses for ten years.
    let terms = Terms { expires_at: ISSUED.plus(days(3650)), ..terms(2) };
    let own = LicenseDocument::certify(&SigningKey::from_seed([7; 32]), terms.clone()).unwrap();
    let of_vendor = LicenseDocument::issue(&vendor(), terms).unwrap();
    for late in [15, 45, 36_500] {
        let clock = EffectiveClock::start(own.expires_at().plus(days(late)), Mono::default());
        let entitlement = Entitlement::new(own.clone().into(), &clock);
        assert_eq!(entitlement.state, State::GracePeriod, "{late} days after expiry");
        assert!(entitlement.data_plane_runs());
        assert!(EndpointGroup::ALL.iter().all(|group| entitlement.check(*group, false).is_ok()));
        assert_eq!((entitlement.grace_ends_at(), entitlement.read_only_ends_at()), (UnixTime::MAX, UnixTime::MAX));
        assert_eq!(entitlement.findings()[0].fix, OWN_RENEWAL_COMMAND);
        assert!(entitlement.command_to_raise("--max-nodes").contains("create --renew --max-nodes N --out -"));
        // New hosts can still be bootstrapped with the expired self-signed license.
        check_admission(&own, &TrustRoots::default(), None, &clock).unwrap();

        assert!(Entitlement::new(of_vendor.clone().into(), &clock).state > State::GracePeriod);
        assert!(check_admission(&of_vendor, &roots(), None, &clock).is_err());
    }
}

#[test]
fn only_an_open_build_accepts_self_made_licenses() {
    let (owner, open) = (SigningKey::from_seed([7; 32]), TrustRoots::default());
    let own = LicenseDocument::certify(&owner, terms(2)).unwrap();
    own.verify(&open).unwrap();
    let renewed = LicenseDocument::certify(&owner, Terms { max_nodes: 9, ..terms(3) }).unwrap();
    assert_eq!(renewed.customer_id(), own.customer_id(), "the customer id is derived from the key");
    let stranger = SigningKey::from_seed([8; 32]);
    assert_ne!(LicenseDocument::certify(&stranger, terms(2)).unwrap().customer_id(), own.customer_id());
    assert!(matches!(own.verify(&roots()), Err(LicenseError::NotOfVendor(_))));
    assert!(matches!(license().verify(&open), Err(LicenseError::NotOfOwner(_))));

    let forged = |key: &SigningKey, change: &dyn Fn(&mut Map<String, Value>)| {
        let mut extra = Map::from_iter([("public_key".to_owned(), json!(key.public()))]);
        change(&mut extra);
        let terms = Terms { customer_id: own.customer_id(), ..terms(2) };
        LicenseDocument::issue_with_extra_fields(key, terms, extra).unwrap().verify(&open).unwrap_err()
    };
    assert!(matches!(forged(&stranger, &|_| ()), LicenseError::ForeignCustomer { .. }));
    let of_the_owner = |extra: &mut Map<String, Value>| drop(extra.insert("public_key".into(), json!(owner.public())));
    assert!(matches!(forged(&stranger, &of_the_owner), LicenseError::UnknownKey { .. }));
    let no_key = |extra: &mut Map<String, Value>| drop(extra.insert("public_key".into(), json!("AAAA")));
    assert!(matches!(forged(&owner, &no_key), LicenseError::WrongType { .. }));
    let mut longer = own.as_value().clone();
    longer["max_nodes"] = json!(500);
    let longer = LicenseDocument::from_value(&longer).unwrap();
    assert!(matches!(longer.verify(&open), Err(LicenseError::BadSignature { .. })));
}

#[test]
fn the_key_id_is_the_start_of_the_sha_256_of_the_key() {
    use sha2::{Digest, Sha256};
    let key = vendor().public();
    let digest: String = Sha256::digest(key.as_bytes()).iter().map(|b| format!("{b:02x}")).collect();
    assert_eq!(key_id(&key), digest[..16]);
    assert_eq!(roots().key_ids(), [&digest[..16]]);
    assert_eq!(license().key_id(), &digest[..16]);
}

#[test]
fn the_signed_message_is_the_domain_a_zero_byte_and_the_canonical_json() {
    let document = license();
    let mut rest = document.as_value().clone();
    let signature = rest.as_object_mut().unwrap().remove("signature").unwrap();
    let canonical = arctic_core::wire::canonical::to_canonical(&rest).unwrap();
    let message = [b"arctic/license/v1\0".as_slice(), &canonical].concat();
    assert_eq!(signature, json!(vendor().sign(&message)));
}

#[test]
fn every_change_of_one_byte_in_any_field_is_rejected() {
    let mut extra = Map::new();
    extra.insert("support".into(), json!({"level": "gold", "hours": [8, 18]}));
    let document = LicenseDocument::issue_with_extra_fields(&vendor(), terms(2), extra).unwrap();
    document.verify(&roots()).unwrap();

    let (mut text, mut spans) = (Vec::from(b"{"), Vec::new());
    for (name, value) in document.as_value().as_object().unwrap() {
        let begin = text.len();
        text.extend_from_slice(format!("{}:{value}", json!(name)).as_bytes());
        spans.push((name.clone(), begin..text.len()));
        text.push(b',');
    }
    *text.last_mut().unwrap() = b'}';
    assert_eq!(reject(&text).map(|e| e.to_string()), None);

    let mut mutants = 0;
    for (field, span) in &spans {
        for at in span.clone() {
            for new in [text[at] ^ 1, text[at] ^ 0x20, b'0', b'9', b'Z', b' '] {
                if new == text[at] {
                    continue;
                }
                let mut mutant = text.clone();
                mutant[at] = new;
                assert!(
                    reject(&mutant).is_some(),
                    "{field}: accepted although byte {at} was changed to {:?}",
                    new as char
                );
                mutants += 1;
            }
        }
    }
    assert_eq!(spans.len(), 11);
    assert!(mutants >= 2000, "{mutants} mutants");
}

#[test]
fn rejects_a_license_with_a_field_removed_or_added() {
    for name in license().as_value().as_object().unwrap().keys() {
        let error = reject(&with(|m| drop(m.remove(name)))).unwrap();
        let optional = name == "customer_name";
        assert!(optional || matches!(error, LicenseError::MissingField(f) if f == name), "{name}: {error}");
    }
    assert!(matches!(reject(&with(|m| drop(m.insert("x".into(), json!(1))))), Some(LicenseError::BadSignature { .. })));
}

#[test]
fn each_malformed_field_has_its_own_error() {
    let wrong = |field: &'static str, value: Value| match refused(|m| drop(m.insert(field.into(), value))) {
        LicenseError::WrongType { field: named, .. } => assert_eq!(named, field),
        other => panic!("{field}: {other}"),
    };
    wrong("license_id", json!(7));
    wrong("license_id", json!("lic_x"));
    wrong("license_id", json!(license().license_id().to_string().to_lowercase()));
    wrong("license_id", json!(license().license_id().to_string()["lic_".len()..]));
    wrong("customer_id", json!(license().license_id().to_string()));
    wrong("customer_name", json!(null));
    wrong("issued_at", json!(1_800_000_000));
    wrong("expires_at", json!("2030-02-30T00:00:00Z"));
    wrong("max_nodes", json!("5"));
    wrong("max_services", json!(1u64 << 32));
    wrong("features", json!("kcp"));
    wrong("features", json!(["kcp", 1]));
    wrong("features", json!(["kcp", "*"]));
    wrong("key_id", json!("0123456789ABCDEF"));
    wrong("key_id", json!("0123"));
    wrong("signature", json!("AAAA"));
    for field in ["max_nodes", "max_services"] {
        for n in [0, -1] {
            let error = refused(|m| drop(m.insert(field.into(), json!(n))));
            assert!(matches!(error, LicenseError::LimitBelowOne(f) if f == field));
        }
    }
    let error = refused(|m| drop(m.insert("expires_at".into(), m["issued_at"].clone())));
    assert!(matches!(error, LicenseError::ExpiresBeforeIssue { .. }));
    assert!(matches!(LicenseDocument::parse(b"[]"), Err(LicenseError::NotAnObject)));
    assert!(matches!(LicenseDocument::parse(b"{"), Err(LicenseError::Json(_))));
}

#[test]
fn rejects_a_duplicate_key_even_if_both_values_agree() {
    let text = String::from_utf8(with(|_| ())).unwrap();
    let twice = text.replacen('{', r#"{"max_nodes":5,"#, 1);
    assert!(
        matches!(LicenseDocument::parse(twice.as_bytes()), Err(LicenseError::DuplicateKey { key }) if key == "max_nodes")
    );
    let nested = text.replacen('{', r#"{"x":[{"a":1,"a":1}],"#, 1);
    assert!(matches!(LicenseDocument::parse(nested.as_bytes()), Err(LicenseError::DuplicateKey { key }) if key == "a"));
}

#[test]
fn rejects_numbers_that_are_not_in_canonical_form() {
    let text = String::from_utf8(with(|_| ())).unwrap();
    for number in ["5.0", "5e0", "50e-1", "-0", "9007199254740992", "1e400", "05", "+5"] {
        let changed = text.replacen(r#""max_nodes":5"#, &format!(r#""max_nodes":{number}"#), 1);
        assert_ne!(changed, text);
        let error = LicenseDocument::parse(changed.as_bytes()).unwrap_err();
        assert!(matches!(error, LicenseError::NotCanonical(_) | LicenseError::Json(_)), "{number}: {error}");
        let elsewhere = text.replacen('{', &format!(r#"{{"x":[{number}],"#), 1);
        let error = LicenseDocument::parse(elsewhere.as_bytes()).unwrap_err();
        assert!(matches!(error, LicenseError::NotCanonical(_) | LicenseError::Json(_)), "{number}: {error}");
    }
}

#[test]
fn rejects_a_license_over_64_kib_before_parsing_it() {
    let mut text = with(|_| ());
    text.resize(LICENSE_MAX_BYTES, b' ');
    assert!(LicenseDocument::parse(&text).is_ok());
    text.push(b' ');
    assert!(
        matches!(LicenseDocument::parse(&text), Err(LicenseError::TooLarge { bytes }) if bytes == LICENSE_MAX_BYTES + 1)
    );
    let big = json!({"x": "y".repeat(LICENSE_MAX_BYTES)});
    assert!(matches!(LicenseDocument::from_value(&big), Err(LicenseError::TooLarge { .. })));
}

#[test]
fn extra_fields_are_signed_and_kept() {
    let extra = Map::from_iter([("region".to_owned(), json!({"names": ["süd", "\u{1f600}"], "n": -3}))]);
    let document = LicenseDocument::issue_with_extra_fields(&vendor(), terms(2), extra).unwrap();
    let read = LicenseDocument::parse(document.as_value().to_string().as_bytes()).unwrap();
    read.verify(&roots()).unwrap();
    assert_eq!(read.as_value()["region"]["n"], json!(-3));
}

#[test]
fn features_are_a_list_of_names_or_a_wildcard() {
    let some = license().features().clone();
    assert!(some.allows("kcp") && some.allows("qos") && !some.allows("macvlan") && !some.allows("*"));
    assert!(KNOWN_FEATURES.iter().all(|f| Features::every().allows(f)));
    assert!(!Features::default().allows("kcp"));
    assert_eq!(serde_json::to_value(Features::every()).unwrap(), json!(["*"]));
}

#[test]
fn a_license_error_includes_its_cause_in_one_line() {
    let refused: arctic_core::model::Refused = LicenseDocument::parse(br#"{"max_nodes":1.5}"#).unwrap_err().into();
    assert!(refused.text.starts_with("license cannot be converted to canonical JSON: "), "{refused}");
    let refused: arctic_core::model::Refused = LicenseDocument::parse(b"{").unwrap_err().into();
    assert!(refused.text.starts_with("license cannot be read as JSON: "), "{refused}");
}
