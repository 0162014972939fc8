//! Tests that the administrators see every host's problems, and that one of them posts each (operations.md §4).

use serde_json::{Value, json};
use sim::{
    Cluster, Operator, Options,
    stolen::{Root, identity, parsed},
    twin_run,
};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..3;
const HOSTS: &str = "/v1/cluster/hosts";
const WEBHOOKS: &str = "/v1/notifications";
const HOOK: &str = "/200/hidden-token";
const SOON: Duration = Duration::from_secs(120);

/// Forms a cluster in which n1 and n2 are administrators and the others are restricted.
fn form(seed: u64, nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, nodes));
    let license = cluster.license(1, 100);
    cluster.act(move |op| async move {
        op.bootstrap("n1", &license).await;
        for n in 2..=nodes {
            let path = if n == 2 { "/v1/invitations" } else { "/v1/invitations/restricted" };
            let invited = op.post("n1", path, json!({})).await.expect(201);
            op.join(&format!("n{n}"), invited["invitation"].as_str().unwrap()).await.expect(201);
        }
        let reported =
            |hosts: &Value| hosts.as_array().unwrap().iter().filter(|host| host["as_of"].is_string()).count();
        op.eventually("n2", HOSTS, SOON, |response| reported(&response.body["hosts"]) == nodes).await;
    });
    cluster
}

fn pass(cluster: &mut Cluster, seconds: u64) {
    cluster.act(|_| async move { tokio::time::sleep(Duration::from_secs(seconds)).await });
}

async fn add_webhook(op: &Operator, path: &str) -> String {
    let added = op.post("n2", WEBHOOKS, json!({"webhook_url": format!("http://chat{path}")})).await.expect(201);
    format!("{WEBHOOKS}/{}", added["id"].as_str().unwrap())
}

/// Gives n3 a problem that only n3 can see.
async fn add_empty_service(op: &Operator) {
    op.post("n3", "/v1/services", json!({"name": "empty", "target_peer_id": identity(op, "n2").await["peer_id"]}))
        .await
        .expect(201);
}

fn alerts(host: &Value) -> Vec<&str> {
    let problems = host["problems"].as_array().unwrap().iter().filter(|problem| problem["severity"] != "advice");
    problems.map(|problem| problem["id"].as_str().unwrap()).collect()
}

#[test]
fn a_problem_is_posted_once_although_the_poster_fails_and_returns() {
    twin_run("a_problem_is_posted_once_although_the_poster_fails_and_returns", SEEDS, |seed| {
        let mut cluster = form(seed, 3);
        let posts = cluster.webhook("chat");
        cluster.act(|op| async move {
            assert_eq!(add_webhook(&op, HOOK).await, add_webhook(&op, HOOK).await);
            add_empty_service(&op).await;
        });
        pass(&mut cluster, 55);
        assert_eq!(posts.take(HOOK), ["Warning on n3: service empty has no routes, so it carries no traffic"]);
        cluster.crash("n1");
        pass(&mut cluster, 75);
        assert_eq!(posts.take(HOOK), ["Failure on n1: its agent does not respond"]);
        cluster.restart("n1");
        pass(&mut cluster, 75);
        assert_eq!(posts.take(HOOK), ["Ended on n1: its agent does not respond"]);

        // The last known state outlives a restart during the outage.
        cluster.crash("n3");
        pass(&mut cluster, 75);
        cluster.restart("n1");
        pass(&mut cluster, 60);
        assert_eq!(posts.take(HOOK), ["Failure on n3: its agent does not respond"]);
        cluster.act(|op| async move {
            let hosts = &op.get("n1", HOSTS).await.expect(200)["hosts"];
            assert_eq!([0, 1, 2].map(|n| alerts(&hosts[n])), [vec![], vec![], vec!["path.api", "service.routes"]]);
            assert!((135..150).contains(&hosts[2]["age_s"].as_u64().unwrap()), "{hosts}");
        });
        let holds_url = |host| {
            let files = std::fs::read_dir(cluster.host(host).data_dir()).unwrap();
            files
                .flat_map(|file| std::fs::read(file?.path()))
                .any(|bytes| String::from_utf8_lossy(&bytes).contains(HOOK))
        };
        assert_eq!(["n1", "n3"].map(holds_url), [true, false]);
    });
}

#[test]
fn webhooks_that_hang_redirect_or_fail_delay_no_other() {
    twin_run("webhooks_that_hang_redirect_or_fail_delay_no_other", SEEDS, |seed| {
        let mut cluster = form(seed, 3);
        let posts = cluster.webhook("chat");
        cluster.act(|op| async move {
            for (path, why) in [("/hang", "within 10 s"), ("/307/hidden", "redirects"), ("/500/hidden", "status 500")] {
                let test = format!("{}/test", add_webhook(&op, path).await);
                let result = op.post("n2", &test, json!({})).await.expect(200).to_string();
                assert!(result.contains(why) && !result.contains("hidden"), "{result}");
            }
            add_webhook(&op, HOOK).await;
            op.post("n2", WEBHOOKS, json!({"webhook_url": "http://chat/fifth"})).await.expect(400);
            add_empty_service(&op).await;
        });
        pass(&mut cluster, 50);
        assert_eq!((posts.take(HOOK).len(), posts.take("/200/moved").len()), (1, 0));
        pass(&mut cluster, 160);
        assert_eq!(posts.take(HOOK).concat().matches("Warning on n1: the last posts to webhook").count(), 3);
    });
}

#[test]
fn another_administrator_posts_if_the_first_cannot_and_a_wrong_clock_is_named() {
    twin_run("another_administrator_posts_if_the_first_cannot_and_a_wrong_clock_is_named", SEEDS, |seed| {
        let mut cluster = form(seed, 3);
        let posts = cluster.webhook("chat");
        cluster.partition(&["n1"], &["chat"]);
        cluster.act(|op| async move { drop(add_webhook(&op, HOOK).await) });
        cluster.host("n3").skew.set_ms(600_000);
        pass(&mut cluster, 150);
        let told = posts.take(HOOK).join("\n");
        assert_eq!(
            Vec::from_iter(told.lines().filter(|line| line.contains(" n3"))),
            ["Failure on n3: its clock is 600 s ahead"]
        );
    });
}

#[test]
fn a_restricted_member_reports_only_text_about_itself_and_learns_nothing() {
    twin_run("a_restricted_member_reports_only_text_about_itself_and_learns_nothing", SEEDS, |seed| {
        let mut cluster = form(seed, 3);
        let data_dir = cluster.host("n3").data_dir().to_owned();
        cluster.act(move |op| async move {
            for path in [WEBHOOKS, "/metrics/targets"] {
                op.get("n3", path).await.expect(403);
            }
            assert_eq!(op.get("n3", HOSTS).await.expect(200)["hosts"][0]["as_of"], Value::Null);
            op.get_with("n1", "/metrics/targets", "").await.expect(401);
            let target =
                vec![("x-arctic-target-peer", identity(&op, "n3").await["peer_id"].as_str().unwrap().to_owned())];
            op.with_headers(target).post("n1", WEBHOOKS, json!({"webhook_url": "http://chat/200"})).await.expect(400);
            let mut root = Root::of(&data_dir, seed);
            let webhooks = json!({"webhooks": {"1": "http://chat/200"}, "journals": {}, "failing": {}});
            root.post(&op, "n1", "/v1/gossip/notifications", webhooks, None).await.expect(403);
            root.post(&op, "n1", "/v1/gossip/report", json!({"report": 1}), None).await.expect(400);
            let problem = json!({"id": "disk.free", "severity": "fail", "cause": "a\nb", "fix": "reboot"});
            let report = json!({"problems": [problem], "uplinks": [], "on_reserve": false});
            root.post(&op, "n1", "/v1/gossip/report", json!({"instance": "", "version": 1, "report": report}), None)
                .await
                .expect(204);
            let shown = &op.get("n1", HOSTS).await.expect(200)["hosts"][2]["problems"][0];
            assert_eq!([&shown["cause"], &shown["fix"]], ["ab", "arctic doctor --peer n3"]);
        });
        cluster.crash("n3");
        cluster.act(|op| async move {
            let probing = op.with_headers(vec![("prefer", "probe, probe-others".into())]);
            assert_eq!(probing.get("n1", "/v1/doctor").await.expect(200)["checks"][0]["cause"], "n3 does not respond");
        });
    });
}

mod slow {
    use super::*;
    use arctic_core::model::Destination;
    use std::{cell::RefCell, rc::Rc};

    /// The requests of `arctic status`.
    const STATUS: [&str; 8] = [
        "/v1/cluster/identity",
        "/readyz",
        "/v1/license",
        "/v1/cluster/status",
        "/v1/doctor",
        "/v1/peers",
        "/v1/services",
        HOSTS,
    ];
    const IDLE_S: u64 = 60;

    #[test]
    fn the_attempts_at_a_failing_webhook_are_limited() {
        twin_run("the_attempts_at_a_failing_webhook_are_limited", 1..2, |seed| {
            let mut cluster = form(seed, 3);
            let posts = cluster.webhook("chat");
            cluster.act(|op| async move {
                add_webhook(&op, "/500").await;
                add_empty_service(&op).await;
            });
            pass(&mut cluster, 1600);
            assert_eq!(posts.take("/500").len(), 2 * 8, "each administrator makes eight attempts");
        });
    }

    #[test]
    #[ignore = "this needs ten minutes and several GiB; scripts/test --release runs it"]
    fn fifty_sites_are_cheap_when_idle_and_status_is_quick_with_ten_down() {
        twin_run("fifty_sites_are_cheap_when_idle_and_status_is_quick_with_ten_down", 1..2, |seed| {
            let mut cluster = form(seed, 50);
            let (posts, names, ids) = (cluster.webhook("chat"), cluster.names(), Rc::new(RefCell::new(vec![])));
            let (hosts, found) = (names.clone(), ids.clone());
            cluster.act(|op| async move {
                for (n, host) in (1..).zip(&hosts) {
                    let site =
                        op.put(host, "/v1/site", json!({"advertise": [format!("10.{n}.0.0/16")]})).await.expect(200);
                    found.borrow_mut().push(parsed(&site["peer_id"]));
                }
                op.put("n1", "/v1/site", json!({"accept_routes": true})).await.expect(200);
                add_webhook(&op, HOOK).await;
            });
            let ids = ids.take();
            let [_settling, busiest] = [(); 2].map(|()| {
                pass(&mut cluster, IDLE_S);
                let pairs = (0..50).flat_map(|a| (0..a).map(move |b| (a, b)));
                let links = pairs.map(|(a, b)| cluster.take_bytes(&names[a], &names[b]));
                links.map(|bytes| bytes.tcp + bytes.udp).max().unwrap() * 86_400 / IDLE_S
            });
            println!("the busiest idle pair costs {busiest} bytes a day");

            (41..=50).for_each(|n| cluster.crash(&format!("n{n}")));
            for wait in [0, 75] {
                pass(&mut cluster, wait);
                cluster.act_on("n1", |op| async move {
                    let (op, began) = (op.with_headers(vec![("prefer", "probe".into())]), turmoil::elapsed());
                    for path in STATUS {
                        op.get("n1", path).await.expect(200);
                    }
                    let took = turmoil::elapsed() - began;
                    println!("{wait} s after the failures, status takes {took:?}");
                    assert!(took <= Duration::from_secs(2), "{took:?}");
                });
            }
            cluster.act_on("n1", |op| async move {
                op.put("n1", "/v1/cluster/policy", json!({"rules": ["deny"]})).await.expect(200);
            });
            pass(&mut cluster, 5);
            let server = Destination::tcp(([10, 2, 0, 1], 443).into());
            for n in 2..=40 {
                assert!(
                    cluster.host(&format!("n{n}")).forwarding().check_policy(ids[0], server).is_err(),
                    "n{n} lacks the policy"
                );
            }
            assert!((1..=10_000_000).contains(&busiest), "{busiest}");
            let told = posts.take(HOOK).join("\n");
            assert_eq!((told.lines().count(), told.matches("its agent does not respond").count()), (10, 10), "{told}");
        });
    }
}
