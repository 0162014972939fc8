//! Checks invariant U1 on generated histories: a remote change is undone for good if it cuts its host off, and only then.
//!
//! A history has one remote change, which a mishap may follow within seconds.

use crate::{Cluster, Nat, Operator, Options, cluster::derive, net::LINE, stolen::identity};
use arctic_core::model::{Family, Rng};
use arctic_host::kernel::{Link, UplinkFacts};
use serde_json::{Value, json};
use std::{sync::atomic::Ordering::Relaxed, time::Duration};

/// The only host that accepts connections. It and the laptop are the administrators.
const OFFICE: &str = "n1";
const LAPTOP: &str = "n2";
const BRANCH: &str = "n3";
const SECOND: Duration = Duration::from_secs(1);
/// A host undoes a change a minute after it, or 20 s after its own start.
const UNDONE_BY: Duration = Duration::from_secs(85);
/// Covers the return of contact, and one more judgement of the change.
const SETTLING: Duration = Duration::from_secs(130);
const OFFER: &str = "10.9.0.0/16";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Change {
    Allowance,
    ExceededAllowance,
    Withdrawal,
    NewService,
    /// The only harmful change. It names an uplink that leads nowhere.
    DeadUplink,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    None,
    AuthorLeaves,
    LineFails,
    /// The host loses power, and its line returns later than its agent.
    PowerFails,
}

#[derive(Debug, Clone, Copy)]
struct History {
    author: &'static str,
    host: &'static str,
    change: Change,
    mishap: Mishap,
    /// When the mishap begins and ends, counted from the change.
    begins: Duration,
    ends: Duration,
}

impl History {
    fn draw(seed: u64) -> Self {
        let mut rng = Rng::from_seed(derive(seed, "lockouts", 0));
        let mut below = |count: u64| rng.below(count) as usize;
        let changes =
            [Change::Allowance, Change::ExceededAllowance, Change::Withdrawal, Change::NewService, Change::DeadUplink];
        let change = changes[below(5)];
        // The simulated office would still accept connections without a usable uplink.
        let pairs = if matches!(change, Change::DeadUplink | Change::ExceededAllowance) { 2 } else { 3 };
        let (author, host) = [(OFFICE, BRANCH), (LAPTOP, BRANCH), (LAPTOP, OFFICE)][below(pairs)];
        let mishap = [Mishap::None, Mishap::AuthorLeaves, Mishap::LineFails, Mishap::PowerFails][below(4)];
        let begins = Duration::from_millis([below(900), below(9000)][below(2)] as u64);
        // No outage ends just after an undo, because the host cannot tell that from a cure.
        let ends = [15 + below(25), 100 + below(60), 100 + below(60)][below(3)];
        Self { author, host, change, mishap, begins, ends: SECOND * ends as u32 }
    }

    /// Returns whether the host stays in contact with a witness throughout, if the change is harmless.
    fn keeps_witness(&self) -> bool {
        self.mishap == Mishap::None || (self.mishap == Mishap::AuthorLeaves && self.author == LAPTOP)
    }

    async fn prepare(self, op: Operator) {
        match self.change {
            Change::ExceededAllowance => drop(op.put(self.host, "/v1/uplinks/wan0", json!({})).await.expect(201)),
            Change::Withdrawal => drop(op.put(self.host, "/v1/site", json!({"advertise": [OFFER]})).await.expect(200)),
            _ => {}
        }
    }

    async fn make(self, op: Operator) {
        let (remote, author) = (forwarding_to(&op, self.author, self.host).await, self.author);
        match self.change {
            Change::Allowance => remote.put(author, "/v1/uplinks/wan0", json!({"allowance": "50GB"})).await.expect(201),
            Change::ExceededAllowance => {
                remote.put(author, "/v1/uplinks/wan0", json!({"allowance": "1MB"})).await.expect(200)
            }
            Change::Withdrawal => remote.put(author, "/v1/site", json!({"advertise": []})).await.expect(200),
            Change::NewService => {
                let service = json!({"name": "web", "target_peer_id": identity(&op, "n4").await["peer_id"]});
                remote.post(author, "/v1/services", service).await.expect(201)
            }
            // This change may cut off its own response.
            Change::DeadUplink => remote.put(author, "/v1/uplinks/wan1", json!({})).await.body,
        };
    }

    async fn is_in_force(self, op: &Operator) -> bool {
        let uplink: Value = op.get(self.host, "/v1/uplinks").await.expect(200)["uplinks"][0].clone();
        match self.change {
            Change::Allowance | Change::ExceededAllowance => uplink["allowance_bytes"].is_u64(),
            Change::DeadUplink => uplink.is_object(),
            Change::Withdrawal => !op.get(self.host, "/v1/sites").await.expect(200).to_string().contains(OFFER),
            Change::NewService => op.get(self.host, "/v1/services").await.expect(200)["services"][0].is_object(),
        }
    }
}

async fn forwarding_to(op: &Operator, author: &str, host: &str) -> Operator {
    // Renew the access token first, because the request for one cannot be forwarded.
    op.renew_token(author).await;
    let id = identity(op, host).await["peer_id"].as_str().expect("an id").to_owned();
    op.with_headers(vec![("x-arctic-target-peer", id)])
}

/// Gives a host a working and a dead interface, which have each carried `bytes`.
fn set_interfaces(cluster: &Cluster, host: &str, bytes: u64) {
    let facts = |(index, name): (u32, &str)| {
        let addresses = [format!("100.64.{index}.2/24").parse().expect("an address")].into();
        let link = Link { name: name.into(), up: true, connected: true, mtu: 1500, addresses, ..Link::default() };
        UplinkFacts { index, link, default_routes: [Family::V4].into(), bytes_sent: bytes, ..UplinkFacts::default() }
    };
    cluster.kernel(host).set_uplinks([(LINE, "wan0"), (LINE + 1, "wan1")].map(facts).into());
}

fn company(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options { tick: Duration::from_millis(25), ..Options::new(seed, 4) });
    [LAPTOP, BRANCH, "n4"].into_iter().for_each(|host| cluster.set_nat(host, Nat::Random));
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        op.bootstrap(OFFICE, &license).await;
        for host in [LAPTOP, BRANCH, "n4"] {
            let path = if host == LAPTOP { "/v1/invitations" } else { "/v1/invitations/restricted" };
            let invited = op.post(OFFICE, path, json!({})).await.expect(201);
            op.join(host, invited["invitation"].as_str().expect("an invitation")).await.expect(201);
        }
        for host in [LAPTOP, BRANCH] {
            let are_healthy = |peers: &Vec<Value>| peers.iter().filter(|peer| peer["status"] == "healthy").count() == 4;
            op.eventually(host, "/v1/peers", 60 * SECOND, |r| r.body["peers"].as_array().is_some_and(are_healthy))
                .await;
        }
    });
    cluster
}

/// Runs the history of a seed, and panics if it violates U1.
pub fn run(seed: u64) {
    let (history, mut cluster) = (History::draw(seed), company(seed));
    let History { author, host, change, mishap, begins, ends } = history;
    crate::record(format_args!("{history:?}"));
    set_interfaces(&cluster, host, 0);
    cluster.act(|op| history.prepare(op));
    set_interfaces(&cluster, host, 5_000_000);
    cluster.run_for(15 * SECOND);
    cluster.act(|op| history.make(op));

    let names = cluster.names();
    let others = Vec::from_iter(names.iter().map(String::as_str).filter(|other| *other != host));
    cluster.run_for(begins);
    match mishap {
        Mishap::None => {}
        Mishap::AuthorLeaves => cluster.crash(author),
        Mishap::LineFails => cluster.partition(&[host], &others),
        Mishap::PowerFails => {
            cluster.crash(host);
            cluster.restart(host);
            cluster.partition(&[host], &others);
        }
    }
    cluster.run_for(ends - begins);
    let must_stay = change == Change::Withdrawal || (change != Change::DeadUplink && history.keeps_witness());
    if must_stay {
        cluster.run_for(UNDONE_BY.saturating_sub(ends));
        cluster.act(|op| async move {
            assert!(history.is_in_force(&op).await, "U1: a correct change was undone in {history:?}");
        });
    }
    match mishap {
        Mishap::None => {}
        Mishap::AuthorLeaves => cluster.restart(author),
        Mishap::LineFails | Mishap::PowerFails => cluster.heal(&[host], &others),
    }
    cluster.run_for(SETTLING);

    let is_locked_out = change == Change::DeadUplink && cluster.host(host).avoids_line.load(Relaxed);
    assert!(!is_locked_out, "U1: the host stays cut off in {history:?}");
    cluster.act(|op| async move {
        let is_harmless = change != Change::DeadUplink;
        assert_eq!(history.is_in_force(&op).await, is_harmless, "U1: whether the change is in force in {history:?}");
        let asked = forwarding_to(&op, author, host).await.get(author, "/v1/uplinks").await;
        assert_eq!(asked.status, 200, "U1: the author cannot reach the host in {history:?}: {}", asked.body);
    });
}
