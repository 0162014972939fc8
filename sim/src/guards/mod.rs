//! Invariant S1: traffic that an acknowledged change denies, or keeps from plain routing, stays so until an operator who
//! could see that change undoes it. docs/guide/security.md states the exceptions.

mod history;
mod model;

use crate::{Cluster, Options};
use history::{History, NAMES, Shared};
use std::{rc::Rc, time::Duration};

/// The invariant is checked every 50 ms.
const STEPS_PER_CHECK: u32 = 10;

/// Runs one generated history, and panics if it violates the invariant.
pub fn run(seed: u64) {
    let options = Options { max_latency: Duration::from_millis(5), ..Options::new(seed, NAMES.len()) };
    let mut cluster = Cluster::new(&options);
    let (hosts, license) = (NAMES.map(|name| cluster.host(name).clone()), cluster.license(1, 10));
    let (shared, mut steps) = (Rc::<Shared>::default(), 0);
    cluster.act_while(
        |op| History::new(seed, op, license, hosts.clone(), shared.clone()).run(),
        |cluster| {
            shared.faults.take().into_iter().for_each(|fault| fault(cluster));
            steps += 1;
            if steps % STEPS_PER_CHECK == 0 {
                shared.model.borrow().check(&hosts);
            }
        },
    );
}
