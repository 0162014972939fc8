//! Tests the policy with which a host limits what it delivers (sites.md §2), and the credentials that the CLI
//! withholds from a restricted member (cli.md §5).

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use netns_tests::agent::Cli;
use netns_tests::company::{Company, Site, up};
use netns_tests::datagram::ask_udp;
use netns_tests::service::seen_from;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, SERVER_V6, at};
use netns_tests::world::{DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, World, assert_carried, metric, wait};
use serde_json::Value;

const ALLOW_ALL: &str = r#"{"rules":["allow"]}"#;

fn root_of_tokyo(world: &World) -> impl Fn(&[&str]) -> netns_tests::agent::CliOutput + use<> {
    let cli = Cli::new(&world.sites.tokyo, &world.sites.lab.scratch().join("root")).unwrap();
    let token = world.cluster.tokyo.settings().recovery_token().display().to_string();
    move |arguments| {
        cli.run(&[arguments, &["--url", "http://127.0.0.1:8080", "--recovery-token-file", &token]].concat()).unwrap()
    }
}

#[test]
fn a_policy_applies_to_both_transports_and_the_tunnel_and_ends_open_flows() {
    require!(PRODUCT);
    let world = World::new("policy", Profile::CLEAN);
    let (client, operator, root) = (&world.sites.client, &world.cluster.operator, root_of_tokyo(&world));
    root(&["policy", "allow", "--from", "london", "--wait"]).ok().unwrap();
    assert_carried(client);
    let open = [SERVER, SERVER_DIRECT, SERVER_V6].map(|server| {
        let mut stream = client.run(|| TcpStream::connect(at(server, ECHO_PORT))).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).unwrap();
        stream
    });

    let rule = "deny to 10.71.2.0/23 ports tcp/7,udp/53";
    root(&["policy", "deny", "--to", "10.71.2.0/23", "--ports", "udp/53,tcp/7", "--wait"]).ok().unwrap();
    let [by_tcp, by_kcp, mut allowed] = open;
    for mut stream in [by_tcp, by_kcp] {
        assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
    allowed.write_all(b"x").and_then(|()| allowed.read_exact(&mut [0])).unwrap();
    seen_from(client, at(SERVER, MIRROR_PORT)).unwrap();
    for server in ["10.71.2.2", "10.71.3.2"] {
        wait("test names the rule", DEADLINE, || {
            let tested = operator.run(&["test", &format!("{server}:7")])?;
            ensure!(tested.exit != 0 && format!("{}{}", tested.stdout, tested.stderr).contains(rule), "{tested:?}");
            Ok(())
        });
    }
    assert!(seen_from(client, at(SERVER, ECHO_PORT)).is_err());
    let explained = operator.ok(&[
        "routes",
        "explain",
        "--src",
        "10.71.1.2",
        "--dst",
        "10.71.2.2",
        "--proto",
        "udp",
        "--dport",
        "53",
    ]);
    assert!(explained.unwrap().contains(&format!("rule 2 in the policy of tokyo refuses it: {rule}")));
    let lists = |peer: &str, protocol: &str| {
        let flows: Vec<Value> = operator.json(&["flows", "--peer", peer])?;
        ensure!(
            flows.iter().any(|flow| flow["protocol"] == protocol && flow["reason"].to_string().contains(rule)),
            "{flows:?}"
        );
        Ok(())
    };
    wait("the target lists the refused datagrams", DEADLINE, || {
        ensure!(ask_udp(client, at(SERVER, DNS), b"who asks", SHORT).is_err(), "UDP is still delivered");
        lists("tokyo", "udp")
    });
    for peer in ["london", "tokyo"] {
        wait("the refused connection is listed", DEADLINE, || lists(peer, "tcp"));
    }
    assert!(metric(&world.sites.tokyo, "arctic_policy_refusals_total", &[rule]) >= 5);
    root(&["policy", "clear", "--yes", "--wait"]).ok().unwrap();
    assert_carried(client);
}

#[test]
fn only_root_changes_a_policy_and_a_malformed_one_leaves_it_in_force() {
    require!(PRODUCT);
    let world = World::new("rules", Profile::CLEAN);
    let (operator, root) = (&world.cluster.operator, root_of_tokyo(&world));
    let file = world.sites.lab.scratch().join("policy.txt");
    let set = |text: &str| {
        std::fs::write(&file, text).unwrap();
        root(&["policy", "set", file.to_str().unwrap(), "--wait"])
    };
    set("\u{feff}# The web server\r\nallow from london to 10.71.2.2 ports tcp/7000\r\n").ok().unwrap();
    for (text, position) in [
        ("allow\n\nallow to 10.71.2.300/24", "line 3, column 10"),
        ("allow ports tcp/9-8", "line 1, column 13"),
        (
            &"allow from london to 10.71.100.0/24,10.71.200.0/24,10.71.201.0/24 ports tcp/443\n".repeat(2000),
            "the limit is 256 KiB",
        ),
        ("allow\nallow from lodnon", "line 2, column 12"),
    ] {
        let refused = set(text);
        assert!(refused.exit != 0 && refused.stderr.contains(position), "{refused:?}");
    }
    for place in [["--peer", "tokyo"], ["--url", "http://10.71.0.2:8080"]] {
        let refused = operator.run(&[&["api", "PUT", "/v1/policy", "--data", ALLOW_ALL], &place[..]].concat()).unwrap();
        assert!(refused.exit != 0 && format!("{refused:?}").contains("only root"), "{refused:?}");
    }
    let rules: Vec<Value> = operator.json(&["policy", "list", "--peer", "tokyo"]).unwrap();
    assert_eq!((rules.len(), &rules[0]["rule"]), (1, &"allow from london to 10.71.2.2/32 ports tcp/7000".into()));
    seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap();
    assert!(seen_from(&world.sites.client, at(SERVER_DIRECT, MIRROR_PORT)).is_err());
}

fn run(cli: &Cli, line: &str) -> netns_tests::agent::CliOutput {
    cli.run(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Returns the flags with which a command reaches a site's agent with its recovery token.
fn as_root_of(site: &Site) -> String {
    format!("--url 10.70.{}.2 --recovery-token-file {}", site.n, site.agent.settings().recovery_token().display())
}

#[test]
fn a_restricted_member_gets_its_own_credential_and_no_other_at_any_address() {
    require!(PRODUCT);
    let mut company = Company::new("secrets").unwrap();
    let [first, branch, second, stranger] = [1, 2, 3, 4].map(|n| company.site(n, false).unwrap());
    company.found(&first).unwrap();
    company.found(&stranger).unwrap();
    second.join(&first, &[]).unwrap();
    let laptop = company.lab.host("laptop").unwrap();
    company.connect(&laptop, 9).unwrap();
    let [operator, local] =
        ["operator", "local"].map(|home| Cli::new(&laptop, &company.lab.scratch().join(home)).unwrap());
    let ok = |cli: &Cli, line: &str| run(cli, line).ok().unwrap();
    let assert_withheld = |line: &str| {
        let refused = run(&operator, line);
        assert!(refused.exit == 5 && refused.stderr.contains("AGENT_RESTRICTED"), "{line}: {refused:?}");
    };
    wait("the first host knows the second", DEADLINE, || first.cli.ok(&["peers", "list", "--peer", "site3"]).map(drop));
    ok(&operator, &format!("login {}", as_root_of(&first)));
    assert!(ok(&operator, "license status --url 10.70.4.2").contains("lic_"));
    up(&local, 2, &["--url", "10.70.2.2", "--join", &first.invite(&["--restricted"]).unwrap()]).unwrap();
    wait("the operator manages the branch", DEADLINE, || operator.ok(&["peers", "list", "--peer", "laptop"]).map(drop));
    let link = ok(&operator, "dashboard --no-open");
    assert_withheld(&format!("peers list --url 10.70.2.2 --token {}", link.trim().rsplit('=').next().unwrap()));
    assert_withheld("peers list --url 10.70.2.2");
    for line in ["credentials replace --yes", "up --url 10.70.2.2", "peers list"] {
        ok(&local, line);
    }
    ok(&operator, &format!("login {}", as_root_of(&branch)));
    ok(&operator, "peers list --url 10.70.2.2");
    ok(&operator, "peers invite");

    // From now on, the laptop reaches the branch at the address of the first host.
    laptop.sh("nft 'table ip nat { chain out { type nat hook output priority -100; ip daddr 10.70.1.2 dnat to 10.70.2.2; }; }'").unwrap();
    assert_withheld("peers invite");
    assert_withheld(&format!("peers list {}", as_root_of(&first)));
    let listed = run(&operator, "peers list");
    assert!(listed.exit == 0 && listed.stderr.contains("is the restricted member"), "{listed:?}");
}

#[test]
fn a_replacement_stays_denied_until_root_decides_and_the_rule_is_marked_everywhere() {
    require!(PRODUCT);
    let mut company = Company::new("namesake").unwrap();
    let [office, old, new] = [1, 2, 3].map(|n| company.site(n, false).unwrap());
    company.found(&office).unwrap();
    let root = |line: &str| {
        let ran = run(&office.cli, &format!("{line} {}", as_root_of(&office)));
        format!("{}{}", ran.stdout, ran.stderr)
    };
    let wait_for = |line: &str, text: &str| {
        wait(line, DEADLINE, || {
            let said = root(line);
            ensure!(said.contains(text), "{said}");
            Ok(())
        })
    };
    let join = |site: &Site| {
        let invitation = office.invite(&["--restricted"]).unwrap();
        let up: Value = site.cli.json(&["up", "--name", "New York", "--accept-routes", "--join", &invitation]).unwrap();
        wait_for("peers list", "New York");
        up["peer_id"].as_str().unwrap().to_owned()
    };
    let old_id = join(&old);
    root("policy allow --to 0.0.0.0/0,::/0");
    assert!(root("policy allow --to ::/0,0.0.0.0/0").contains("already has this rule"));
    root(&format!("policy deny --from {old_id}"));
    assert!(root(&format!("peers delete {old_id} --yes")).contains("rule 2 in the policy of site1 names this peer"));

    let new_id = join(&new);
    wait_for("api GET /v1/sites", "its replacement");
    root(&format!("peers update {new_id} --name boston"));
    root("policy allow --ports icmp --wait");
    let file = company.lab.scratch().join("cluster.yaml").display().to_string();
    for line in ["policy list", "doctor", &format!("compose export --file {file}")] {
        wait_for(line, "\"New York\" has left the cluster, and the rule now applies to its replacement boston");
    }
    let diff = run(&office.cli, &format!("compose diff {file}"));
    assert!(diff.stderr.contains("has left") && !diff.stderr.contains("does not have the policy"), "{diff:?}");
    wait("the rule refuses the replacement", DEADLINE, || {
        assert!(new.reaches(1).is_err());
        ensure!(root("flows -j").contains("rule 2 in the policy"));
        Ok(())
    });
    assert!(!root("policy delete 2 --wait").contains("Warning"));
    wait("the replacement is let in", DEADLINE, || new.reaches(1).map(drop));
    assert!(root("policy deny").contains("Warning: rule 1: it can never match"));
}
