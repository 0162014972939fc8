//! Cuts a host's power right after it has acknowledged a write (D1). Random faults rarely hit that moment.

use crate::{
    Cluster, Operator, Options,
    planted::{self, Bug},
    stolen::{identity, parsed},
};
use serde_json::json;
use std::{cell::RefCell, rc::Rc, time::Duration};

/// Each round makes one more write than the last, because a bug may affect only some commits.
const ROUNDS: usize = 8;
const START_TIME: Duration = Duration::from_secs(2);

/// Runs one seed, and describes the first write that is lost. The host has no peer that could return it. `bugs` are
/// planted only during the writes, because a host that cannot start would prove nothing.
pub fn lost_write(seed: u64, bugs: &[Bug]) -> Option<String> {
    let mut cluster = Cluster::new(&Options::new(seed, 1));
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        op.bootstrap("n1", &license).await;
    });
    (1..=ROUNDS).find_map(|round| {
        let name = move |write: usize| format!("name-{round}-{write}");
        planted::plant(bugs);
        cluster.act(|op| async move {
            let path = own_path(&op).await;
            for write in 1..=round {
                op.put("n1", &path, json!({"name": name(write)})).await.expect(200);
            }
        });
        cluster.crash("n1");
        planted::plant(&[]);
        cluster.restart("n1");
        cluster.run_for(START_TIME);
        let stored = Rc::new(RefCell::new(String::new()));
        let collected = stored.clone();
        cluster.act(|op| async move {
            let peer = op.get("n1", &own_path(&op).await).await.expect(200);
            *collected.borrow_mut() = parsed::<String>(&peer["name"]);
        });
        let (stored, acknowledged) = (stored.take(), name(round));
        (stored != acknowledged).then(|| format!("D1 n1: its name is {stored} instead of {acknowledged}"))
    })
}

async fn own_path(op: &Operator) -> String {
    format!("/v1/peers/{}", parsed::<String>(&identity(op, "n1").await["peer_id"]))
}
