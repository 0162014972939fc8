//! Uses the adapters in `src/released` as a program that was written against a release would.

use crate::fake::{FakeAgent, LONDON, Workstation};
use arctic::{
    api::responses::{FromJson, Route as RouteResponse, ServiceList, key},
    cli::{self, AgentCommand, Cli, Command},
    compose::{self, Contact, Live, Route, Rules, SavedPlan, Step, Work},
    node::{self, Config},
};
use arctic_cli::compose as own;
use clap::{CommandFactory, Parser};
use serde_json::json;
use std::process::ExitCode;

const FILE: &str = "version: v1
peers: [{ name: a, endpoints: [a], accept_routes: true, keep_addresses: true }, { name: b, endpoints: [b] }]
services:
  - { name: s, source_peer: a, target_peer: b, class: background, routes: [{ dest_cidr: 10.0.0.0/8, class: realtime }] }
";
const NEW: [Contact; 2] = [Contact::Unbootstrapped; 2];

#[test]
fn a_program_runs_later_commands_and_those_that_it_builds() {
    let agent = FakeAgent::start();
    agent.on("GET /v1/notifications", 200, json!({"webhooks": []}));
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    let parse = |line: &str| {
        let mut cli = cli::parse(line.split(' ').map(Into::into)).unwrap();
        (cli.globals.config, cli.globals.url) = (Some(station.config()), Some(agent.url()));
        cli
    };
    let Cli { globals, command } = parse("arctic notifications list -q --token t");
    assert_eq!(cli::run(&Cli { globals, command }), ExitCode::SUCCESS);
    assert_eq!(agent.one("GET /v1/notifications").headers["authorization"], "Bearer t");
    assert_eq!(
        cli::run(&Cli { command: Command::Health { readyz: false }, ..parse("arctic doctor") }),
        ExitCode::SUCCESS
    );
    agent.one("GET /livez");
    for later in ["arctic doctor --all", "arctic agent supervise", "arctic capture get"].map(parse) {
        assert!(matches!(later.command, Command::Doctor) && later.globals.added.is_some());
    }
}

#[test]
fn the_commands_fit_into_the_parser_of_another_program() {
    Cli::command().subcommand(clap::Command::new("capture")).debug_assert();
    for later in [["arctic", "doctor", "--all"], ["arctic", "agent", "supervise"]] {
        assert!(Cli::command().try_get_matches_from(later).is_err());
    }
    #[derive(Parser)]
    #[command(disable_help_subcommand = true)]
    enum Other {
        #[command(flatten)]
        Arctic(Box<Command>),
        Capture,
    }
    assert!(matches!(Other::parse_from(["other", "capture"]), Other::Capture));
    assert!(
        matches!(Other::parse_from(["other", "remove-self"]), Other::Arctic(c) if matches!(*c, Command::RemoveSelf))
    );
    let mut cli = Cli::parse_from(["arctic", "status", "--peer", "a"]);
    cli.update_from(["arctic", "agent", "run", "--replace", "7"]);
    assert!(matches!(cli.command, Command::Agent(AgentCommand::Run { replace: Some(7) })));
    assert_eq!(cli.globals.peer.unwrap(), "a");
}

#[test]
fn the_released_model_plans_without_the_later_settings() {
    let (mut file, _) = compose::read(&compose::parse(FILE).unwrap(), Rules::Full, &|_| None).unwrap();
    file.services[0].routes.push(Route {
        source: "10.1.0.0/16".parse().ok(),
        dest: None,
        ports: Default::default(),
        priority: 7,
    });
    let plan = compose::plan(&file, &Live { cluster_id: None, peers: vec![], services: vec![] }, &NEW, true);
    assert_eq!(plan.in_brief(), "+ peer a, + peer b, ~ site a and 1 more");
    let (_, on_services) = compose::steps(&file, &plan, None).into_iter().partition(Step::is_on_peers);
    let routes =
        vec![json!({"dest_cidr": "10.0.0.0/8", "priority": 100}), json!({"source_cidr": "10.1.0.0/16", "priority": 7})];
    assert_eq!(compose::stages(on_services)[0][0][1].work, Work::AddRoutes { service: "s".into(), id: None, routes });
}

#[test]
fn the_released_model_refuses_a_file_whose_traffic_it_would_send_another_way() {
    for (key, changed) in [
        ("direct", FILE.replace("class: realtime", "direct: true")),
        ("fail_open", FILE.replace("class: background", "fail_open: true")),
        ("tcp_as_packets", FILE.replace("class: background", "tcp_as_packets: true")),
        ("policy", FILE.replace("services:", "policy: [deny from b]\nservices:")),
        ("fail_closed", FILE.replace("keep_addresses", "fail_closed")),
        ("avoid_metered", FILE.replace("keep_addresses", "transport_type: kcp, avoid_metered")),
    ] {
        let document = compose::parse(&changed).unwrap();
        let found = compose::read(&document, Rules::Full, &|_| None).unwrap_err();
        assert!(found.iter().any(|found| found.is_error() && found.message.contains(key)), "{found:?}");
        let (file, _) = own::read(&document, Rules::Full, &|_| None).unwrap();
        let saved = json!(own::SavedPlan::new("/".into(), &file, &own::Live::default(), &NEW, false));
        assert!(SavedPlan::parse(&saved.to_string()).unwrap_err().contains(key));
    }
}

#[test]
fn the_released_model_warns_of_the_settings_that_it_leaves_out() {
    let (_, found) = compose::read(&compose::parse(FILE).unwrap(), Rules::Full, &|_| None).unwrap();
    for left_out in ["`keep_addresses` of peer a", "the classes of service s"] {
        assert!(found.iter().any(|found| found.message.contains(left_out)), "{found:?}");
    }
}

#[test]
fn a_saved_plan_keeps_its_format_and_passes_whole_through_the_released_type() {
    let save = |text: &str| {
        let (file, _) = own::read(&own::parse(text).unwrap(), Rules::Full, &|_| None).unwrap();
        let saved = json!(own::SavedPlan::new("/".into(), &file, &own::Live::default(), &NEW, false));
        assert_eq!(own::SavedPlan::parse(&saved.to_string()).unwrap().file, file);
        saved
    };
    let guarded = format!("{}policy: [deny from b]\n", FILE.replace("keep_addresses", "fail_closed"));
    let extras = json!({"classes": {"s": {"class": "background", "route_classes": {"0": "realtime"}}},
        "sites": {"a": {"fail_closed": true}}, "cluster_policy": ["deny from b"]});
    assert_eq!(save(&guarded)["extras"], extras);
    let saved = save(FILE);
    let released = SavedPlan::parse(&saved.to_string()).unwrap();
    assert_eq!(json!(released), saved);
    assert_eq!(released.moved(&Live::default(), &[NEW[0], Contact::Unreachable]), ["b"]);
}

#[test]
fn the_released_config_reads_only_its_own_settings() {
    let get = |variable: &str| match variable {
        "API_PORT" => Some("9090".to_owned()),
        "OUTER_DSCP" => Some("wrong".to_owned()),
        _ => None,
    };
    let config = Config::read(get).unwrap();
    assert_eq!(node::daemon::ports::Port::Api.address(&config).port(), 9090);
    assert_eq!(arctic_agent::node::Config::read(get).unwrap_err().variable, "OUTER_DSCP");
}

/// The released arrays are the beginnings of the product's lists, so a new entry belongs at the end of its list.
#[test]
fn the_released_arrays_keep_their_entries() {
    assert_eq!((node::SETTINGS[19].0, node::EVENT_TYPES[25]), ("PARITY", "agent.stopping"));
    assert!(node::event_types().contains(&"path.changed"));
}

#[test]
fn a_released_response_has_its_old_fields_and_keeps_the_later_keys_as_json() {
    let list = ServiceList::read(&json!({"services": [{"routes": [{"id": 7, "direct": true}]}]})).unwrap();
    let route = list.services[0].routes.clone().unwrap().remove(0);
    let RouteResponse { json, id, priority: _, source_cidr: _, dest_cidr: _, version: _, created_at: _, ports } = route;
    assert_eq!((id, ports, &json[key!(RouteResponse.id)], &json["direct"]), (7, None, &json!(7), &json!(true)));
}
