//! Tests hosts that join by themselves with a reusable invitation, as in docs/guide/images.md.

use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::company::{Company, Site, up};
use netns_tests::world::{DEADLINE, PRODUCT, eventually, wait};
use serde_json::Value;

const GUIDE: &str = include_str!("../../docs/guide/images.md");

fn restart(site: &mut Site, settings: AgentSettings) {
    site.agent.process().kill().unwrap();
    site.agent = Agent::start(&site.gateway, settings).unwrap();
}

#[test]
fn a_host_joins_from_its_settings_once_its_network_is_there_although_both_agents_have_restarted() {
    require!(PRODUCT);
    let mut company = Company::new("image").unwrap();
    let [mut office, mut branch] = [1, 2].map(|n| company.site(n, n == 2).unwrap());
    company.found(&office).unwrap();
    let invitation = office.invite(&["--restricted", "--uses", "5", "--valid-for", "30d"]).unwrap();
    let mut settings = branch.agent.settings().clone();
    let lines =
        GUIDE.lines().filter_map(|line| line.trim().split_once('=')).filter(|(name, _)| name.starts_with("JOIN"));
    settings.environment.extend(lines.map(|(name, value)| (name.to_owned(), value.replace("INVITATION", &invitation))));
    branch.gateway.ip("route del default").unwrap();
    restart(&mut branch, settings.clone());
    eventually("the log says why it waits", DEADLINE, || branch.agent.log().unwrap().contains("keeps trying"));
    let same = office.agent.settings().clone();
    restart(&mut office, same);
    restart(&mut branch, settings);
    branch.gateway.route("default", "192.168.0.1").unwrap();
    wait("the sites reach each other", DEADLINE, || office.reaches(2).and(branch.reaches(1)).map(drop));
    assert!(!branch.agent.log().unwrap().contains(&invitation));
    let deleted = office.cli.run(&["peers", "delete", "tokyo", "--yes"]).unwrap();
    assert!(deleted.stderr.contains("peers invitations revoke"), "{deleted:?}");
}

#[test]
fn one_of_two_racing_hosts_gets_the_last_use_and_a_revoked_or_expired_invitation_admits_nobody() {
    require!(PRODUCT);
    let mut company = Company::new("uses").unwrap();
    let [office, first, second, third] = [1, 2, 3, 4].map(|n| company.site(n, false).unwrap());
    company.found(&office).unwrap();
    let [shared, revoked, expired] =
        ["1d", "1d", "1s"].map(|time| office.invite(&["--uses", "2", "--valid-for", time]).unwrap());
    up(&first.cli, 2, &["--join", &shared]).unwrap();
    let losers = std::thread::scope(|scope| {
        let racing = [(&second.cli, 3), (&third.cli, 4)].map(|(cli, n)| (cli, n, &shared));
        let racing =
            racing.map(|(cli, n, shared)| scope.spawn(move || up(cli, n, &["--join", shared]).is_err().then_some(cli)));
        Vec::from_iter(racing.into_iter().filter_map(|host| host.join().unwrap()))
    });
    let [loser] = losers[..] else { panic!("{} hosts were refused", losers.len()) };
    let list = || office.cli.json::<Vec<Value>>(&["peers", "invitations", "list"]).unwrap();
    office.cli.ok(&["peers", "invitations", "revoke", list()[2]["id"].as_str().unwrap()]).unwrap();
    eventually("the states are listed", DEADLINE, || {
        list().iter().map(|i| &i["status"]).eq(&["valid", "used", "expired"])
    });
    for (invitation, cause) in [(shared, "no use left"), (revoked, "revoked"), (expired, "expired")] {
        let refused = loser.run(&["up", "--join", &invitation]).unwrap();
        assert!(refused.exit == 5 && refused.stderr.contains(cause), "{refused:?}");
    }
}
