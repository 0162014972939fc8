//! Follows the [`Forwarding`] snapshots, which are all that an engine knows about services and peers.

use arctic_core::routing::Forwarding;
use std::{future::pending, sync::Arc};
use tokio::sync::watch;

pub(crate) type Snapshots = watch::Receiver<Arc<Forwarding>>;

/// Waits until a snapshot, which may be the current one, meets the condition. Waits forever if the publisher has been dropped.
pub(crate) async fn until(snapshots: &Snapshots, condition: impl Fn(&Forwarding) -> bool) {
    let mut snapshots = snapshots.clone();
    if snapshots.wait_for(|snapshot| condition(snapshot)).await.is_err() {
        pending::<()>().await;
    }
}

/// Calls `work` with the current snapshot and with each new one, until `stop` is ready or the publisher is gone. A new
/// snapshot cancels the work for the previous one.
pub(crate) async fn for_each<F: Future<Output = ()>>(
    mut snapshots: Snapshots,
    stop: impl Future<Output = ()>,
    mut work: impl FnMut(Arc<Forwarding>) -> F,
) {
    tokio::pin!(stop);
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let working = work(snapshot);
        tokio::select! {
            biased;
            () = &mut stop => return,
            changed = snapshots.changed() => if changed.is_err() { return },
            () = async { working.await; pending().await } => {}
        }
    }
}
