//! Tests the routing lock and the ending of escaped connections on whole nodes.

use arctic_host::kernel::FakeKernel;
use serde_json::json;
use sim::{
    Cluster, Nat,
    chaos::delivery::{SERVER, form},
    twin_run,
};
use std::{collections::BTreeSet, time::Duration};

const SECOND: Duration = Duration::from_secs(1);
/// A server in the network that [`add_service`] routes.
const OTHER_SERVER: [u8; 4] = [10, 60, 0, 1];

fn add_service(cluster: &mut Cluster, fail_closed: bool) {
    cluster.act(|op| async move {
        let services = op.get("n2", "/v1/services").await.expect(200);
        let target = &services["services"][0]["target_peer_id"];
        let service = json!({"name": "other", "target_peer_id": target, "fail_closed": fail_closed});
        let made = op.post("n2", "/v1/services", service).await.expect(201);
        let path = format!("/v1/services/{}/routes", made["id"].as_str().unwrap());
        op.post("n2", &path, json!({"routes": [{"dest_cidr": "10.60.0.0/24"}]})).await.expect(201);
    });
    cluster.run_for(2 * SECOND);
}

#[test]
fn the_routing_lock_is_repaired_and_outlasts_the_agent() {
    twin_run("the_routing_lock_is_repaired_and_outlasts_the_agent", 1..2, |seed| {
        let mut cluster = form(seed, [Nat::None; 2], "n3");
        let locked = |cluster: &Cluster| {
            Vec::from_iter(
                cluster
                    .kernel("n2")
                    .routing_lock()
                    .destinations
                    .into_values()
                    .flatten()
                    .map(|network| network.to_string()),
            )
        };
        let held = locked(&cluster);
        assert!(!held.contains(&"10.60.0.0/24".to_owned()), "{held:?}");
        let expected = [held, vec!["10.60.0.0/24".to_owned()]].concat();
        cluster.kernel("n2").open_plain_connection(1, OTHER_SERVER.into());
        add_service(&mut cluster, true);
        assert!(cluster.kernel("n2").plain_connections().is_empty(), "failing closed ends older connections too");

        cluster.kernel("n2").foreign_policy_flush();
        cluster.run_for(SECOND);
        for event in [Cluster::reload, Cluster::crash, Cluster::restart] {
            event(&mut cluster, "n2");
            for _ in 0..100 {
                assert_eq!(BTreeSet::from_iter(locked(&cluster)), BTreeSet::from_iter(expected.clone()));
                cluster.run_for(SECOND / 20);
            }
        }
    });
}

#[test]
fn a_repair_ends_only_the_connections_that_have_escaped() {
    twin_run("a_repair_ends_only_the_connections_that_have_escaped", 1..2, |seed| {
        let mut cluster = form(seed, [Nat::None; 2], "n3");
        cluster.kernel("n2").open_plain_connection(1, OTHER_SERVER.into());
        add_service(&mut cluster, false);
        cluster.kernel("n2").open_plain_connection(2, [198, 51, 100, 1].into());

        let edits = [FakeKernel::foreign_flush, FakeKernel::foreign_edit, FakeKernel::foreign_policy_flush];
        for (port, edit) in (3..).zip(edits) {
            edit(cluster.kernel("n2"));
            cluster.kernel("n2").open_plain_connection(port, SERVER);
            cluster.run_for(SECOND);
            assert_eq!(
                cluster.kernel("n2").plain_connections(),
                [1, 2],
                "one is older than its route, and one has none"
            );
        }
    });
}
