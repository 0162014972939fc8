//! Applies a simulated node's stored services to its `FakeKernel`, using the production ruleset compiler and planner.

use super::{node::Node, world::World};
use arctic_cluster::membership::LedgerView;
use arctic_host::kernel::{Kernel, PolicyRouting, Ruleset};
use arctic_reconcile::{Compiled, Desired, compile, install_tables, shrunk};
use std::{
    future::Future,
    task::{Context, Poll, Waker},
};

impl World {
    /// Runs a reconciler pass on node `n` if its disk or its license has changed since the last pass.
    pub(super) fn reconcile(&mut self, n: usize) {
        if !self.options.reconciles {
            return;
        }
        let node = &mut self.nodes[n];
        let revision = node.disk.revision();
        let Some(member) = node.member_mut() else { return };
        let key = (revision, member.entitlement.data_plane_runs());
        if member.reconciled_revision.replace(key) == Some(key) {
            return;
        }
        let compiled = compiled(node);
        node.apply(compiled.routes.on_bare_host());
        self.check_plan(n, &compiled);
    }
}

/// Compiles the desired nftables ruleset from the services stored on the node's disk.
pub(crate) fn compiled(node: &mut Node) -> Compiled {
    let desired = desired(node);
    compile(&desired, Node::mask(), Node::intercept(), &mut node.marks)
}

fn desired(node: &Node) -> Desired {
    let (Some(member), disk) = (node.member(), &node.disk) else { return Desired::idle(None) };
    Desired {
        data_plane_runs: member.entitlement.data_plane_runs(),
        features: member.license.features().clone(),
        contested: disk.is_contested().unwrap_or_default(),
        ..Desired::from_rows(
            node.id(),
            disk.services().unwrap_or_default(),
            disk.trusted_peers().unwrap_or_default(),
            Default::default(),
        )
    }
}

impl Node {
    fn apply(&mut self, ruleset: Ruleset) {
        if let Some(kept) = self.applied.as_ref().and_then(|old| shrunk(old, &ruleset)) {
            self.write_tables(kept);
        }
        drop(now(self.kernel.set_policy(&PolicyRouting::needed_by(&ruleset))));
        self.write_tables(ruleset);
    }

    fn write_tables(&mut self, ruleset: Ruleset) {
        if now(Box::pin(install_tables(&self.kernel, &ruleset, &[]))).is_ok() {
            self.applied = Some(ruleset);
        }
    }
}

/// Polls a future of the fake kernel once, which is enough because that kernel never waits.
fn now<T>(mut future: std::pin::Pin<Box<dyn Future<Output = T> + Send + '_>>) -> T {
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("the fake kernel never waits"),
    }
}
