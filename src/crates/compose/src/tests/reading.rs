//! Checks that all problems in a compose file are reported together, each with its position.

use crate::{ClusterFile, Diagnostic, Live, Rules, export, parse, read, schema};
use arctic_core::model::Transport;

const GOOD: &str = r#"version: v1
license: license.json
peers:
  - { name: syd, endpoints: ["203.0.113.10:8080"] }
  - { name: fra, endpoints: ["198.51.100.7:8080"] }
services:
  - name: syd-to-fra
    source_peer: syd
    target_peer: fra
    qos: { bandwidth_limit_mbps: 1000 }
    routes:
      - { source_cidr: 10.0.0.0/8, dest_cidr: 192.168.100.0/24, priority: 100 }
"#;

fn read_text(text: &str) -> Result<(ClusterFile, Vec<Diagnostic>), Vec<Diagnostic>> {
    let document = parse(text).map_err(|e| vec![e])?;
    read(&document, Rules::Full, &|name| (name == "HOST").then(|| "fra.example".to_owned()))
}

/// Returns every error in `text` as `line:column message`.
fn errors(text: &str) -> Vec<String> {
    let found = read_text(text).err().unwrap_or_default();
    found
        .iter()
        .filter(|d| d.is_error())
        .map(|d| format!("{}:{} {}", d.place.line, d.place.column, d.message))
        .collect()
}

fn with(from: &str, to: &str) -> String {
    assert!(GOOD.contains(from), "{from}");
    GOOD.replacen(from, to, 1)
}

#[test]
fn the_example_from_the_specification_is_valid() {
    let (file, warnings) = read_text(GOOD).unwrap();
    assert_eq!(warnings, []);
    assert_eq!((file.license.as_deref(), file.peers.len()), (Some("license.json"), 2));
    let service = &file.services[0];
    assert_eq!((service.bandwidth_limit_mbps, service.routes[0].priority), (1000, 100));
    assert!(file.peers[0].qos_enabled && service.interface.is_none() && !service.fully_transparent);
}

// accepts: 128-2
#[test]
fn every_unambiguous_spelling_of_a_value_is_read() {
    let variable = |name: &str| Some(if name == "LIMIT" { "500" } else { "true" }.to_owned());
    let file = |text: &str| read(&parse(text).unwrap(), Rules::Full, &variable).map(|(file, _)| file);
    let (peer, service, route) = ("name: syd,", "    qos:", "priority: 100");
    let of_peer = |field: &str| with(peer, &format!("{peer} {field},"));
    let of_service = |field: &str| with(service, &format!("    {field}\n{service}"));
    let of_route = |field: &str| with(route, field);
    let check = |make: &dyn Fn(&str) -> String, key: &str, usual: &str, others: &[&str]| {
        let expected = file(&make(&format!("{key}: {usual}"))).unwrap();
        for other in others {
            assert_eq!(file(&make(&format!("{key}: {other}"))), Ok(expected.clone()), "{key}: {other}");
        }
    };

    check(&|field| with("version: v1", field), "version", "v1", &["V1", "1", "'1'"]);
    check(&|field| with("name: syd-to-fra", field), "name", "'007'", &["007"]);
    check(&|field| with("endpoints: [\"203.0.113.10:8080\"]", field), "endpoints", "[syd]", &["syd"]);
    check(&of_peer, "api_access", "internal", &["Internal"]);
    check(&of_peer, "advertise", "[10.1.0.0/16]", &["10.1.0.0/16"]);
    check(&of_peer, "bandwidth_limit_mbps", "500", &["'500'", "500Mbit", "500 Mbit/s", "0.5G", "'${LIMIT}'"]);
    check(&of_peer, "qos_enabled", "false", &["'false'", "No", "OFF", "0"]);
    let uplink = "[{ name: a, role: backup, renewal_day: 9, allowance: '0' }]";
    check(&of_peer, "uplinks", uplink, &["[{ name: a, role: Backup, renewal_day: '9', allowance: 0 }]"]);
    check(&of_service, "transport_type", "kcp", &["KCP", "'Kcp '"]);
    check(&of_service, "fail_closed", "true", &["\"True\"", "yes", "on", "${GUARD}"]);
    check(&of_route, "priority", "200", &["'200'", "\" 200\""]);
    check(&of_route, "class", "background", &["Background"]);
    check(&of_route, "ports", "'443'", &["443", "[443]", "[TCP/443, udp/443]"]);
}

#[test]
fn each_error_points_at_the_invalid_value() {
    let cases = [
        (with("version: v1\n", ""), "1:1 the file must have the key `version`"),
        (with("v1", "v2"), "1:10 unsupported file version `v2`"),
        (with("license: license.json", "license: [5]"), "2:10 license must be a string"),
        (with("name: syd,", "nmae: syd, name: syd,"), "4:7 unknown key `nmae` in a peer"),
        (with("name: fra", "name: SYD"), "5:13 duplicate peer name `SYD`"),
        (
            with("name: fra", "name: peer_01ARZ3NDEKTSV4RRFFQ69G5FAV"),
            "5:13 name `peer_01ARZ3NDEKTSV4RRFFQ69G5FAV` looks like an id",
        ),
        (with(", endpoints: [\"203.0.113.10:8080\"]", ""), "4:7 a peer must have `endpoints` or `address`"),
        (with("[\"203.0.113.10:8080\"]", "[]"), "4:29 endpoints must have 1 to 16 entries"),
        (with("[\"203.0.113.10:8080\"]", "{ x: y }"), "4:29 endpoints must be a list"),
        (with("203.0.113.10:8080", "a:0"), "4:30 invalid endpoint `a`: the port must not be 0"),
        (with("198.51.100.7:8080", "203.0.113.10"), "5:13 endpoint 203.0.113.10:8080 is also listed for peer syd"),
        (with("source_peer: syd", "source_peer: sid"), "8:18 unknown peer `sid`"),
        (with("target_peer: fra", "target_peer: syd"), "9:18 source_peer and target_peer are the same"),
        (with("target_peer: fra", "target_peer: [fra, syd]"), "9:19 source_peer and target_peer are the same"),
        (with("target_peer: fra", "target_peer: [fra, FRA]"), "9:19 a target peer is listed twice"),
        (with("target_peer: fra", "target_peer: []"), "9:18 target_peer must not be empty"),
        (
            with("name: syd-to-fra", "name: a b"),
            "7:11 a service name must have 1 to 63 characters from A-Z a-z 0-9 . _ -",
        ),
        (
            with("    qos:", "    transport_type: udp\n    qos:"),
            "10:21 transport_type must be tcp or kcp or auto, not `udp`",
        ),
        (
            with("    qos:", "    fully_transparent: true\n    qos:"),
            "10:5 fully_transparent needs an interface for the service",
        ),
        (with("    qos:", "    fully_transparent: maybe\n    qos:"), "10:24 fully_transparent must be true or false"),
        (
            with("    qos:", "    interface: {ipv4: 10.0.0.1/24}\n    qos:"),
            "10:17 an interface must have the key `enabled`",
        ),
        (
            with("    qos:", "    interface: {enabled: true, ipv4: \"fd00::1/64\"}\n    qos:"),
            "10:38 fd00::1/64 is not an IPv4 address",
        ),
        (
            with("    qos:", "    interface: {enabled: true, ipv4: 10.0.0.0/24}\n    qos:"),
            "10:38 10.0.0.0/24 is not the address of a host",
        ),
        (with("1000", "-1"), "10:34 bandwidth_limit_mbps must be a whole number from 0 to 400000"),
        (with("1000", "5MB/s"), "10:34 bandwidth_limit_mbps must be a whole number from 0 to 400000"),
        (with("priority: 100", "priority: 65536"), "12:75 priority must be a whole number from 0 to 65535"),
        (
            with("10.0.0.0/8", "10.1.2.3/8"),
            "12:24 invalid CIDR notation: `10.1.2.3/8` has host bits set (did you mean 10.0.0.0/8?)",
        ),
        (
            with("192.168.100.0/24", "\"fd00::/8\""),
            "12:36 10.0.0.0/8 and fd00::/8 belong to different address families",
        ),
        (
            with("source_cidr: 10.0.0.0/8, dest_cidr: 192.168.100.0/24, ", ""),
            "12:11 a route needs source_cidr or dest_cidr",
        ),
        (with("203.0.113.10:8080", "${NOBODY}"), "4:30 the variable ${NOBODY} is not set"),
        (with("203.0.113.10:8080", "${HOST"), "4:30 `${` has no closing `}`"),
        (with("peers:", "peers: {}\nx:"), "3:8 peers must be a list"),
    ];
    for (text, expected) in cases {
        assert!(errors(&text).iter().any(|e| e == expected), "{expected}: {:#?}\n{text}", errors(&text));
    }
    let no_route = GOOD.split("    routes:").next().unwrap();
    assert_eq!(errors(no_route), ["7:5 a service must have a route or `interface.enabled: true`"]);
}

#[test]
fn suggests_the_intended_key_peer_or_syntax() {
    let suggestion =
        |text: &str| read_text(text).unwrap_err().into_iter().find(Diagnostic::is_error).unwrap().suggestion.unwrap();
    assert_eq!(suggestion(&with("name: syd,", "nmae: x, name: syd,")), "did you mean name?");
    assert_eq!(suggestion(&with("target_peer: fra", "target_peer: fraa")), "did you mean fra?");
    assert_eq!(suggestion(&with("target_peer: fra", "target_peer: tokyo")), "the file lists these peers: syd, fra");
    assert_eq!(
        suggestion(&with("source_cidr:", "src:")),
        "valid keys: source_cidr, dest_cidr, ports, priority, class, direct, yields"
    );
    assert_eq!(suggestion(&with("version: v1", "version: 2")), "use `version: v1`");
    assert_eq!(suggestion(&with("name: syd,", "name: '${A',")), "for a literal `${`, write `$${`");
}

#[test]
fn reports_all_diagnostics_together_in_the_order_of_the_text() {
    let text = with("v1", "v9").replace("source_peer: syd", "source_peer: x").replace("10.0.0.0/8", "nonsense");
    let found = read_text(&text).unwrap_err();
    assert_eq!(found.iter().map(|d| d.place.line).collect::<Vec<_>>(), [1, 4, 8, 12], "{found:#?}");
}

#[test]
fn substitutes_variables_in_strings() {
    let (file, _) = read_text(&with("198.51.100.7:8080", "${HOST}:81")).unwrap();
    assert_eq!(file.peers[1].endpoints, ["fra.example:81".parse().unwrap()]);
}

#[test]
fn a_doubled_dollar_sign_is_literal_and_backups_have_no_variables() {
    let name = |text: &str, rules| {
        let document = parse(&format!("version: v1\npeers:\n  - {{ name: \"{text}\", endpoints: [a] }}\n")).unwrap();
        let read = read(&document, rules, &|name| (name == "HOST").then(|| "fra".to_owned()));
        read.map(|(file, _)| file.peers[0].name.clone()).map_err(|found| found[0].message.clone())
    };
    for (text, full, backup) in [
        ("a ${HOST}", "a fra", "a ${HOST}"),
        ("a $${HOST}", "a ${HOST}", "a ${HOST}"),
        ("$$${ $${HOST}${HOST}", "$${ ${HOST}fra", "$${ ${HOST}${HOST}"),
        ("5$ {x}", "5$ {x}", "5$ {x}"),
    ] {
        assert_eq!(name(text, Rules::Full).as_deref(), Ok(full), "{text}");
        assert_eq!(name(text, Rules::Backup).as_deref(), Ok(backup), "{text}");
    }
    assert_eq!(name("${HOST", Rules::Backup).as_deref(), Ok("${HOST"));
    assert_eq!(name(&"x".repeat(64), Rules::Backup).as_deref(), Ok("x".repeat(64).as_str()));
}

#[test]
fn a_secondary_endpoint_may_belong_to_another_peer() {
    let moved = with("\"203.0.113.10:8080\"", "\"203.0.113.11:8080\", \"198.51.100.7:8080\"");
    assert_eq!(errors(&moved), [""; 0]);
    let both = parse(&with("198.51.100.7:8080", "203.0.113.10")).unwrap();
    assert!(read(&both, Rules::Backup, &|_| None).is_ok(), "a backup can be restored as it was saved");
}

#[test]
fn peer_names_match_case_insensitively() {
    let text = with("name: syd,", "name: Zürich,").replace("source_peer: syd", "source_peer: ZÜRICH");
    assert_eq!(read_text(&text).unwrap().0.services[0].source_peer, "Zürich");
}

#[test]
fn a_list_or_map_with_only_comments_is_empty() {
    let services = GOOD.find("services:").unwrap();
    let (file, _) = read_text(&format!("{}services:\n  # - name: x\n", &GOOD[..services])).unwrap();
    assert!(file.services.is_empty());
    let (file, _) = read_text(&with("qos: { bandwidth_limit_mbps: 1000 }", "qos:")).unwrap();
    assert_eq!(file.services[0].bandwidth_limit_mbps, 0);
}

#[test]
fn warns_about_a_route_that_never_matches() {
    let (_, warnings) = read_text(&with("dest_cidr: 192.168.100.0/24", "dest_cidr: 127.0.0.0/8")).unwrap();
    assert_eq!(warnings[0].message, "127.0.0.0/8 is loopback, so this route never matches any traffic");
}

#[test]
fn an_endpoint_that_the_api_rejects_is_an_error_except_in_a_backup() {
    for bad in ["0.0.0.0", "224.0.0.1", "255.255.255.255", "10.91.0", "10.91.0.300", "010.091.000.001"] {
        let text = with("203.0.113.10", bad);
        let found = errors(&text);
        assert!(found.iter().any(|error| error.contains(&format!("invalid endpoint `{bad}:8080`"))), "{found:?}");
        assert!(read(&parse(&text).unwrap(), Rules::Backup, &|_| None).is_ok(), "{bad}");
    }
}

#[test]
fn an_export_omits_a_stored_endpoint_that_is_invalid_in_a_file() {
    let mut peer = super::world::live_peer(0, "syd", 1, true);
    peer.endpoints = ["10.91.0", "10.91.0.1"].map(|text| text.parse().unwrap()).to_vec();
    let exported = export(&Live { peers: vec![peer.clone()], ..Live::default() }, &[], false);
    assert_eq!(read_text(&exported.text).unwrap().0.peers[0].endpoints, peer.endpoints[1..]);
    assert!(exported.warnings[0].contains("`10.91.0:8080`"), "{:?}", exported.warnings);
}

#[test]
fn peer_names_match_regardless_of_unicode_normalization() {
    let text = with("name: syd,", "name: Z\u{fc}rich,").replace("source_peer: syd", "source_peer: Zu\u{308}rich");
    assert_eq!(read_text(&text).unwrap().0.services[0].source_peer, "Z\u{fc}rich");
    let twice = errors(&text.replace("name: fra,", "name: Zu\u{308}rich,"));
    assert!(twice[0].contains("duplicate peer name"), "{twice:?}");
}

#[test]
fn warns_if_a_host_has_more_services_than_fwmarks() {
    let warnings_with = |count: u32| {
        let service =
            |n| format!("  - {{name: s{n}, source_peer: syd, target_peer: fra, interface: {{enabled: true}}}}\n");
        let (_, warnings) = read_text(&format!("{GOOD}{}", (1..count).map(service).collect::<String>())).unwrap();
        warnings.into_iter().filter(|warning| warning.message.contains("FWMARK_MASK")).count()
    };
    assert_eq!((warnings_with(2045), warnings_with(2046)), (0, 1));
}

#[test]
fn resolves_anchors_and_merge_keys() {
    let text = "version: v1\npeers: [{name: a, endpoints: [a]}, {name: b, endpoints: [b]}]\nservices:\n  - &base\n    name: one\n    \
                source_peer: a\n    target_peer: b\n    routes: &r [{dest_cidr: 10.0.0.0/8}]\n  - <<: *base\n    name: two\n    routes: *r\n    transport_type: kcp\n";
    let (file, _) = read_text(text).unwrap();
    assert_eq!((file.services[1].name.as_str(), &file.services[1].routes), ("two", &file.services[0].routes));
    assert_eq!(
        errors(&text.replace("<<: *base", "<<: 5")).len(),
        3,
        "the fields that the merge would have supplied are reported as missing"
    );
}

#[test]
fn merges_are_transitive_and_the_first_merged_map_wins() {
    let text = "version: v1\nx-common:\n  - &ends { source_peer: a, target_peer: b }\n  - &kcp { transport_type: kcp, \
                target_peer: nobody }\npeers: [{name: a, endpoints: [a]}, {name: b, endpoints: [b]}]\nservices:\n  \
                - &one { <<: [*ends, *kcp], name: one, routes: [{dest_cidr: 10.0.0.0/8}] }\n  - &two { <<: *one, name: two }\n  \
                - { <<: *two, name: three, transport_type: tcp }\n";
    let (file, _) = read_text(text).unwrap();
    let read: Vec<_> = file.services.iter().map(|s| (s.name.as_str(), s.target_peer.as_str(), s.transport)).collect();
    assert_eq!(read, [("one", "b", Transport::Kcp), ("two", "b", Transport::Kcp), ("three", "b", Transport::Tcp)]);
    // Each level doubles the number of merged maps.
    let bomb: String = (1..30).map(|n| format!("x-{n}: &m{n} {{ <<: [*m{0}, *m{0}] }}\n", n - 1)).collect();
    let text = format!("x-0: &m0 {{}}\n{bomb}<<: *m29\n{GOOD}");
    assert!(errors(&text).iter().any(|e| e.ends_with("the file has too many values after expanding its aliases")));
}

#[test]
fn accepts_the_legacy_address_and_warns_if_endpoints_is_also_set() {
    let alone = with("endpoints: [\"203.0.113.10:8080\"]", "address: 203.0.113.10");
    assert_eq!(read_text(&alone).unwrap().0.peers[0].endpoints, ["203.0.113.10:8080".parse().unwrap()]);
    let both = with("endpoints: [\"203", "address: x, endpoints: [\"203");
    let (_, warnings) = read_text(&both).unwrap();
    assert_eq!(warnings[0].message, "address is ignored because endpoints is set");
}

#[test]
fn the_schema_has_exactly_the_known_fields() {
    let schema = schema();
    let mut found = 0;
    for table in crate::Table::ALL {
        let of = |value: &serde_json::Value| value["properties"].as_object().map(|p| p.len());
        let definitions = schema["$defs"].as_object().unwrap().values().chain([&schema]);
        found += usize::from(definitions.filter_map(of).any(|n| n == table.fields().len()));
    }
    assert_eq!(found, crate::Table::ALL.len());
    assert_eq!(schema["properties"]["peers"]["items"]["$ref"], "#/$defs/peer");
}

#[test]
fn every_option_of_a_service_is_a_field_of_the_file() {
    let missing = arctic_core::model::ServiceOptions::KEYS.iter();
    let missing = Vec::from_iter(missing.filter(|key| crate::Table::Service.field(key).is_none()));
    assert!(missing.is_empty(), "add {missing:?} to `SERVICE` in compose/fields.rs");
}
