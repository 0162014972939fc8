//! Tests HTTPS on the API port, the keys that the CLI pins, and the setting that restricts plain HTTP.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput, arctic_binary};
use netns_tests::cluster::up_and_join;
use netns_tests::deadline::eventually;
use netns_tests::lab::{Capture, Host, Lab, contains};
use netns_tests::topology::{API_PORT, LONDON_LAN, LONDON_WAN, Profile, SERVER_NET, TOKYO_WAN, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, PRODUCT, SetOnDrop};
use serde_json::Value;

/// Two sites. The host `client` serves as an operator's workstation.
struct Sites(TwoSites);

impl Sites {
    fn new(name: &str) -> Sites {
        let sites = Sites(TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap());
        Vendor::find().unwrap().issue(&Grant::default(), &sites.path("license.json")).unwrap();
        sites
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.lab.scratch().join(name)
    }

    fn settings(&self, host: &Host, environment: &[(&str, &str)]) -> AgentSettings {
        let mut settings = AgentSettings::new(self.0.lab.scratch(), host.name());
        settings.environment.extend(environment.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        settings
    }

    fn agent(&self, host: &Host, environment: &[(&str, &str)]) -> Agent {
        Agent::start(host, self.settings(host, environment)).unwrap()
    }

    fn cli(&self, host: &Host) -> Cli {
        Cli::new(host, &self.path(&format!("{}-home", host.name()))).unwrap()
    }

    fn bootstrap(&self, url: &str) -> String {
        format!("bootstrap --url {url} --name london --license-file {}", self.path("license.json").display())
    }
}

fn run(cli: &Cli, line: &str) -> CliOutput {
    cli.run(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn ok(cli: &Cli, line: &str) -> String {
    run(cli, line).ok().unwrap()
}

#[track_caller]
fn assert_fails(output: &CliOutput, exit: i32, text: &str) {
    assert!(output.exit == exit && output.stderr.contains(text), "{output:?}");
}

fn login(agent: &Agent, url: &str) -> String {
    format!("login --url {url} --recovery-token-file {}", agent.settings().recovery_token().display())
}

/// Returns the HTTP status that `curl` gets, which is 0 if it does not trust the server.
fn curl(host: &Host, arguments: &str) -> u16 {
    host.sh(&format!("curl --noproxy '*' -so /dev/null -w '%{{http_code}}' {arguments} || true"))
        .unwrap()
        .parse()
        .unwrap()
}

fn dashboard_status(sites: &Sites, trusted: &Path) -> u16 {
    curl(&sites.0.client, &format!("--cacert {} https://{LONDON_LAN}:{API_PORT}/ui/", trusted.display()))
}

#[test]
fn a_capture_at_the_workstation_holds_no_secret_even_after_a_failover() {
    require!(PRODUCT);
    let sites = Sites::new("https-capture");
    let (london, _tokyo) = (sites.agent(&sites.0.london, &[]), sites.agent(&sites.0.tokyo, &[]));
    let capture = Capture::start(&sites.0.london, "to-client", sites.0.lab.scratch()).unwrap();
    let operator = sites.cli(&sites.0.client);
    let url = format!("http://{LONDON_WAN}:{API_PORT}");
    ok(&operator, &sites.bootstrap(&url));
    let invitation = ok(&operator, "peers invite");
    let invitation = invitation.trim().rsplit(' ').next().unwrap();
    ok(&operator, &format!("up --url https://{TOKYO_WAN}:{API_PORT} --name tokyo --join {invitation}"));
    ok(&operator, &login(&london, &url));
    ok(&operator, "config set default_peer london");
    ok(&operator, &format!("routes add {SERVER_NET} --via tokyo"));
    for line in ["license status", "credentials create --scopes peers.read", "compose export", "cluster sync"] {
        ok(&operator, line);
    }
    assert!(ok(&operator, "dashboard --no-open").starts_with(&format!("https://{LONDON_WAN}:{API_PORT}/ui/#token=")));
    let recovery_token = fs::read_to_string(london.settings().recovery_token()).unwrap();
    london.stop().unwrap();
    ok(&operator, "cache clear");
    let listed = run(&operator, "peers list");
    assert!(listed.exit == 0 && listed.stderr.contains(&format!("using the agent at {TOKYO_WAN}")), "{listed:?}");

    let packets = capture.stop().unwrap();
    assert!(contains(&packets, b"arctic-cli"), "the capture must hold the CLI's connections");
    let secrets = ["client_secret", "Bearer ", "max_nodes", invitation, recovery_token.trim(), "tokyo", SERVER_NET];
    for secret in secrets {
        assert!(!contains(&packets, secret.as_bytes()), "{secret} is in the capture");
    }
}

#[test]
fn a_changed_key_is_refused_until_the_operator_confirms_it() {
    require!(PRODUCT);
    let sites = Sites::new("https-key");
    let london = sites.agent(&sites.0.london, &[]);
    let (operator, root) = (sites.cli(&sites.0.client), sites.cli(&sites.0.london));
    let url = format!("https://{LONDON_LAN}:{API_PORT}");
    ok(&operator, &sites.bootstrap(&url));
    ok(&root, "login");
    let key_at =
        |cli: &Cli| cli.json::<Value>(&["cluster", "identity"]).unwrap()["public_key"].as_str().unwrap().to_owned();
    let old_key = key_at(&root);

    let data_dir = london.settings().data_dir();
    london.stop().unwrap();
    fs::remove_dir_all(data_dir).unwrap();
    let london = sites.agent(&sites.0.london, &[]);
    assert_fails(&run(&operator, "peers list"), 1, "NOT_BOOTSTRAPPED");
    ok(&root, &format!("up --name london --license-file {}", sites.path("license.json").display()));
    let (key, login) = (key_at(&root), login(&london, &url));
    for line in ["peers list", &login] {
        assert_fails(&run(&operator, line), 5, &format!("--agent-key {key}\n  code: AGENT_KEY_MISMATCH"));
    }
    assert_fails(&run(&operator, &format!("{login} --agent-key {old_key}")), 5, "given with --agent-key");
    ok(&operator, &format!("{login} --agent-key {key}"));
    assert!(ok(&operator, "peers list").contains("london"));
}

#[test]
fn a_pinned_member_vouches_for_a_host_that_joined_later() {
    require!(PRODUCT);
    let sites = Sites::new("https-vouch");
    let (london, _tokyo) = (sites.agent(&sites.0.london, &[]), sites.agent(&sites.0.tokyo, &[]));
    let _stranger = sites.agent(&sites.0.client, &[]);
    let (operator, license) = (sites.cli(&sites.0.london), sites.path("license.json"));
    up_and_join((&operator, "london"), &[(&sites.cli(&sites.0.tokyo), "tokyo")], &license).unwrap();
    up_and_join((&sites.cli(&sites.0.client), "stranger"), &[], &license).unwrap();
    let at_stranger = format!("peers list --url {}", netns_tests::topology::CLIENT);
    assert_fails(&run(&operator, &at_stranger), 5, "AGENT_KEY_MISMATCH");
    let at_tokyo = format!("peers list --url {TOKYO_WAN}");
    eventually("tokyo knows the credential", DEADLINE, || run(&operator, &at_tokyo).exit == 0);
    london.stop().unwrap();
    ok(&operator, &at_tokyo);
}

#[test]
fn a_server_without_tls_at_a_pinned_address_gets_no_secret_unless_the_operator_allows_it() {
    require!(PRODUCT);
    let sites = Sites::new("https-plain");
    let london = sites.agent(&sites.0.london, &[]);
    let operator = sites.cli(&sites.0.client);
    ok(&operator, &sites.bootstrap(&LONDON_LAN.to_string()));
    london.stop().unwrap();
    let listener = sites.0.london.run(|| TcpListener::bind(at(LONDON_LAN, API_PORT))).unwrap();
    let received_during = |line: &str| {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let serving = scope.spawn(|| {
                let mut received = vec![];
                for mut stream in listener.incoming().flatten().take_while(|_| !is_over.load(Ordering::SeqCst)) {
                    let mut request = [0; 4096];
                    let length = stream.read(&mut request).unwrap();
                    received.extend(&request[..length]);
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").unwrap();
                }
                received
            });
            let over = SetOnDrop(&is_over);
            let output = run(&operator, line);
            drop(over);
            // This connection wakes the server, which then sees the flag.
            curl(&sites.0.client, &format!("{LONDON_LAN}:{API_PORT}"));
            (output, serving.join().unwrap())
        })
    };
    let (refused, received) = received_during("peers list");
    assert_fails(&refused, 4, "TLS_UNAVAILABLE");
    assert!(!contains(&received, b"/v1/oauth/token"));
    let (allowed, received) = received_during("peers list --allow-http");
    assert!(allowed.stderr.contains("unencrypted") && contains(&received, b"/v1/oauth/token"), "{allowed:?}");
}

#[test]
fn the_certificate_outlasts_a_restart_and_a_reload_takes_a_supplied_one_without_breaking_pins() {
    require!(PRODUCT);
    let sites = Sites::new("https-cert");
    let (host, operator) = (&sites.0.london, sites.cli(&sites.0.client));
    let first = sites.agent(host, &[]);
    let own = sites.path("own.crt");
    fs::copy(first.settings().data_dir().join("api.crt"), &own).unwrap();
    assert_eq!(dashboard_status(&sites, &own), 200);
    ok(&operator, &sites.bootstrap(&LONDON_LAN.to_string()));
    first.stop().unwrap();
    let mut agents = vec![sites.agent(host, &[])];
    assert_eq!(dashboard_status(&sites, &own), 200);

    let [certificate, key] = ["supplied.crt", "supplied.key"].map(|name| sites.path(name).display().to_string());
    let supplied = [("API_TLS_CERT", certificate.as_str()), ("API_TLS_KEY", key.as_str())];
    for algorithm in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"] {
        let names = format!("-subj /CN=london -addext subjectAltName=IP:{LONDON_LAN}");
        host.sh(&format!("openssl req -x509 -nodes -newkey {algorithm} {names} -keyout {key} -out {certificate}"))
            .unwrap();
        netns_tests::unit::give_to_user(key.as_ref()).unwrap();
        assert_eq!(dashboard_status(&sites, certificate.as_ref()), 0);
        let replaces = Some(agents.last_mut().unwrap().process().pid());
        agents.push(Agent::start(host, AgentSettings { replaces, ..sites.settings(host, &supplied) }).unwrap());
        eventually("the new certificate is served", DEADLINE, || dashboard_status(&sites, certificate.as_ref()) == 200);
        ok(&operator, "peers list");
    }

    fs::write(&key, "").unwrap();
    let pid = agents.last_mut().unwrap().process().pid().to_string();
    let mut reload = host.command(arctic_binary().unwrap());
    reload.args(["agent", "run", "--replace", &pid]).envs(supplied);
    let refused = reload.env("DATA_DIR", sites.settings(host, &[]).data_dir()).output().unwrap();
    let said = String::from_utf8([refused.stdout, refused.stderr].concat()).unwrap();
    assert!(said.contains("the running agent continues") && said.contains("setting API_TLS_KEY="), "{said}");
    assert_eq!(dashboard_status(&sites, certificate.as_ref()), 200);
}

#[test]
fn a_public_address_gets_only_the_probes_in_plain_http_and_no_peer_is_shut_out() {
    require!(PRODUCT);
    let sites = Sites::new("https-from");
    let TwoSites { london, tokyo, .. } = &sites.0;
    london.ip("address add 203.0.113.1/24 dev to-tokyo").unwrap();
    tokyo.ip("address add 203.0.113.2/24 dev to-london").unwrap();
    let (operator, license) = (sites.cli(london), sites.path("license.json"));
    let from_public = |scheme: &str, path: &str| curl(tokyo, &format!("-k {scheme}://203.0.113.1:{API_PORT}{path}"));
    let open = sites.agent(london, &[("PLAIN_HTTP_FROM", "any")]);
    up_and_join((&operator, "london"), &[], &license).unwrap();
    assert_eq!(from_public("http", "/metrics"), 200);
    open.stop().unwrap();

    let _agents = [(london, "203.0.113.1"), (tokyo, "203.0.113.2")]
        .map(|(host, address)| sites.agent(host, &[("ADVERTISE_ENDPOINTS", address)]));
    let paths = ["/livez", "/v1/cluster/identity", "/ui/", "/v1/peers", "/metrics"];
    assert_eq!(paths.map(|path| from_public("http", path)), [200, 200, 403, 403, 403]);
    assert_eq!(paths.map(|path| from_public("https", path)), [200, 200, 200, 401, 401]);
    assert_eq!(curl(&sites.0.client, &format!("{LONDON_LAN}:{API_PORT}/metrics")), 200);
    up_and_join((&operator, "london"), &[(&sites.cli(tokyo), "tokyo")], &license).unwrap();
    ok(&operator, &format!("routes add {SERVER_NET} --via tokyo --wait"));
    assert!(ok(&operator, "services list --peer tokyo").contains("london-to-tokyo"));
    ok(&operator, "peers list --url http://203.0.113.2");

    let (_, to_stranger) = netns_tests::agent::http_get(tokyo, ([203, 0, 113, 1], API_PORT).into(), "/readyz").unwrap();
    assert!(to_stranger.contains(r#""checks":[]"#), "{to_stranger}");
    assert!(ok(&operator, "health --readyz --url http://203.0.113.2").contains("license"));
}
