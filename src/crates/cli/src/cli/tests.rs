//! Checks that the command line, the compose file and the API accept the same values, and reject the others with the
//! same message.

use super::{
    args::{Cli, Command, PeersCommand, RoutesCommand, ServicesCommand},
    commands::{peers, routes, services},
    usage_error,
};
use arctic_compose::{Rules, parse, read, text_scalar};
use arctic_core::model::{PeerId, Rng, UnixTime};
use proptest::{prelude::*, test_runner::RngSeed};
use serde_json::{Value, json};

type Verdict = Result<(), String>;

fn by_api(operation: &str, body: &Value) -> Verdict {
    arctic_api::read_request(operation, body.to_string().as_bytes()).map_err(|e| e.text)
}

/// Returns a deterministic id for the peer with this name.
fn id_of(name: &str) -> String {
    let seed = [name.as_bytes()[0]; 32];
    PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed(seed)).to_string()
}

/// Validates a command line, and then validates the resulting request as the API does.
fn by_cli(line: &[&str]) -> Verdict {
    let args = ["arctic"].iter().chain(line).map(Into::into).collect();
    let cli = Cli::try_parse_args(args).map_err(|e| usage_error(&e).text)?;
    let request = match &cli.command {
        Command::Services(ServicesCommand::Create(args)) => services::settings_of(&args.fields).map(|settings| {
            let mut body = json!(settings);
            body["target_peer_id"] = json!(args.target_peer.as_deref().map_or("x".to_owned(), id_of));
            if let Some(source) = &args.source_peer {
                body["source_peer_id"] = json!(id_of(source));
            }
            if !args.fields.fallbacks.is_empty() {
                body["fallback_peer_ids"] = args.fields.fallbacks.iter().map(|name| id_of(name)).collect();
            }
            ("createService", body)
        }),
        Command::Routes(RoutesCommand::Add(args)) => {
            routes::new_route(args).map(|route| ("addRoutes", json!({ "routes": [route] })))
        }
        Command::Peers(PeersCommand::Add(args)) => peers::new_peer(args).map(|body| ("addPeer", body)),
        _ => panic!("{line:?}"),
    };
    let (operation, body) = request.map_err(|e| e.text)?;
    by_api(operation, &body)
}

/// Validates a sample compose file after replacing one value with `value`. `key` is the text of the line to change,
/// such as `priority: 5`.
fn by_file(key: &str, value: &str) -> Verdict {
    let file = "version: v1
peers:
  - name: a
    endpoints:
      - a
  - name: source.example
    endpoints: [source.example]
  - name: target.example
    endpoints: [target.example]
services:
  - name: carrier
    source_peer: source.example
    target_peer: target.example
    interface:
      enabled: true
      ipv4: 10.0.0.1/8
      ipv6: fd00::1/8
    qos:
      bandwidth_limit_mbps: 5
    routes:
      - priority: 5
        dest_cidr: 10.0.0.0/8
";
    let line = file.lines().find(|line| line.trim_start_matches([' ', '-']) == key).unwrap();
    let (before, _) = line.rsplit_once(' ').unwrap();
    let text = file.replacen(line, &format!("{before} {value}"), 1);
    let document = parse(&text).map_err(|e| e.message)?;
    let found = match read(&document, Rules::Full, &|_| None) {
        Ok((_, found)) | Err(found) => found,
    };
    // Ignore warnings about values that the API accepts.
    let harmless = ["no service uses", "is reachable only from", "never matches any traffic"];
    let texts = found.into_iter().map(|d| d.message).filter(|text| !harmless.iter().any(|h| text.contains(h)));
    let texts: Vec<String> = texts.collect();
    if texts.is_empty() { Ok(()) } else { Err(texts.join("; ")) }
}

fn scalar(text: &str) -> String {
    text_scalar(&text.replace("${", "$${"))
}

/// Asserts that the command line, the compose file and the API all accept the value, or that all reject it with the
/// reason that the API gives after the field name.
fn agree(value: &str, api: Verdict, others: [Verdict; 2]) -> Result<(), TestCaseError> {
    let words = api.err().map(|text| {
        let behind = text
            .split_once("`: ")
            .or(text.split_once(" is not "))
            .or(text.split_once(" must be "))
            .map(|(_, words)| words.to_owned());
        behind.unwrap_or(text)
    });
    for other in others {
        match (&words, other) {
            (None, verdict) => prop_assert_eq!(verdict, Ok(()), "{:?}", value),
            (Some(words), Ok(())) => prop_assert!(false, "only the API rejects {value:?}: {words}"),
            (Some(words), Err(text)) => prop_assert!(text.contains(words), "{value:?}: {words} / {text}"),
        }
    }
    Ok(())
}

fn name() -> impl Strategy<Value = String> {
    prop_oneof![
        "[A-Za-z0-9._-]{0,3}",
        "[a-z]{62,65}",
        "[ \tä/{}$'\"#:a-b-]{1,6}",
        "(peer_|svc_)?[0-9A-HJKMNP-TV-Z]{26}",
        "svc_[a-z]{0,3}",
    ]
}

fn address() -> impl Strategy<Value = String> {
    let part = || prop_oneof![4 => 0..256u32, 1 => Just(255), 2 => Just(0), 1 => 256..300u32];
    let v4 = (part(), part(), part(), part()).prop_map(|(a, b, c, d)| format!("{a}.{b}.{c}.{d}"));
    prop_oneof![4 => v4, 2 => "(fd00|ff02|fe80|2001:db8)::[0-9a-f]{0,4}", 1 => "::1?", 1 => "[a-z0-9.:/]{1,8}"]
}

fn cidr() -> impl Strategy<Value = String> {
    (address(), prop_oneof![4 => (0..34u32).prop_map(|n| format!("/{n}")), 1 => Just("/64".to_owned()), 1 => "/?x?"])
        .prop_map(|(address, prefix)| address + &prefix)
}

fn endpoint() -> impl Strategy<Value = String> {
    let host = prop_oneof![address(), address().prop_map(|a| format!("[{a}]")), "[a-z-]{1,5}", "http://[a-z]{1,3}"];
    (host, prop_oneof![Just(String::new()), (0..70_000u32).prop_map(|port| format!(":{port}"))])
        .prop_map(|(host, port)| host + &port)
}

fn number() -> impl Strategy<Value = String> {
    prop_oneof![0..1000i64, 65_530..65_540i64, 399_998..400_003i64, -3..2i64, Just(1 << 33)].prop_map(|n| n.to_string())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn names_are_validated_the_same_everywhere(name in name()) {
        let (flag, quoted) = (format!("--name={name}"), scalar(&name));
        let service = by_api("createService", &json!({"target_peer_id": "x", "name": name}));
        agree(&name, service, [by_cli(&["services", "create", &flag]), by_file("name: carrier", &quoted)])?;
        let peer = by_api("addPeer", &json!({"endpoints": ["x"], "name": name}));
        agree(&name, peer, [by_cli(&["peers", "add", "x", &flag]), by_file("name: a", &quoted)])?;
    }

    #[test]
    fn networks_are_validated_the_same_everywhere(cidr in cidr()) {
        let quoted = scalar(&cidr);
        for (key, flag, line) in [
            ("desired_ipv4_cidr", "--desired-ipv4", "ipv4: 10.0.0.1/8"),
            ("desired_ipv6_cidr", "--desired-ipv6", "ipv6: fd00::1/8"),
        ] {
            let api = by_api("createService", &json!({"target_peer_id": "x", "requires_interface": true, key: cidr}));
            let cli = by_cli(&["services", "create", "--requires-interface", &format!("{flag}={cidr}")]);
            agree(&cidr, api, [cli, by_file(line, &quoted)])?;
        }
        let api = by_api("addRoutes", &json!({"routes": [{"dest_cidr": cidr}]}));
        let cli = by_cli(&["routes", "add", &format!("--dest-cidr={cidr}")]);
        agree(&cidr, api, [cli, by_file("dest_cidr: 10.0.0.0/8", &quoted)])?;
    }

    #[test]
    fn endpoints_are_validated_the_same_everywhere(endpoint in endpoint()) {
        let api = by_api("addPeer", &json!({ "endpoints": [endpoint] }));
        agree(&endpoint, api, [by_cli(&["peers", "add", "--", &endpoint]), by_file("a", &scalar(&endpoint))])?;
    }

    #[test]
    fn targets_are_validated_the_same_everywhere(
        targets in prop::collection::vec(prop::sample::select(vec!["a", "source.example", "target.example"]), 1..5),
    ) {
        let source = "source.example";
        let ids: Vec<String> = targets.iter().map(|name| id_of(name)).collect();
        let api = by_api("createService", &json!({
            "source_peer_id": id_of(source), "target_peer_id": ids[0], "fallback_peer_ids": ids[1..],
        }));
        let mut line = vec!["services", "create", "--source-peer", source, "--target-peer", targets[0]];
        line.extend(targets[1..].iter().flat_map(|name| ["--or", name]));
        let list = format!("[{}]", targets.join(", "));
        agree(&list, api, [by_cli(&line), by_file("target_peer: target.example", &list)])?;
    }

    #[test]
    fn limits_are_validated_the_same_everywhere(number in number()) {
        let value: Value = number.parse().unwrap();
        let api = by_api("createService", &json!({"target_peer_id": "x", "bandwidth_limit_mbps": value}));
        let cli = by_cli(&["services", "create", &format!("--bandwidth-limit={number}")]);
        agree(&number, api, [cli, by_file("bandwidth_limit_mbps: 5", &number)])?;
        let api = by_api("addRoutes", &json!({"routes": [{"dest_cidr": "10.0.0.0/8", "priority": value}]}));
        let cli = by_cli(&["routes", "add", "--dest-cidr=10.0.0.0/8", &format!("--priority={number}")]);
        agree(&number, api, [cli, by_file("priority: 5", &number)])?;
    }
}
