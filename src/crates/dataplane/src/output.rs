//! Collects the packets of one batch, so that they reach the kernel and the sessions with few system calls.

use crate::session::{Sessions, Unflushed};
use arctic_core::model::{Mono, PeerId};
use arctic_transport::iptun::offload::GroBatch;
use std::{cell::RefCell, sync::Arc};

thread_local! {
    /// The frames that this thread is about to write to a device. Peers write in parallel.
    static GRO_BATCH: RefCell<GroBatch> = RefCell::default();
}

/// Where the packets of one batch go.
pub(crate) struct Output<'a> {
    pub now: Mono,
    pub gro_batch: &'a mut GroBatch,
    /// Whether the device takes several datagrams in one frame.
    pub joins: bool,
    pub unflushed: Unflushed,
    /// Whether the batch has a packet from an alias whose client the host's firewall may be blocking.
    pub may_be_blocked: bool,
    /// The peer, IP protocol and packet size that were last found to fit the path, which saves the MTU check for further packets.
    pub fitting: Option<((PeerId, u8), usize)>,
}

/// Runs `work`, which must drain the frames, and then sends the packets that it has queued for the peers.
pub(crate) fn with_output<T>(sessions: &Arc<Sessions>, joins: bool, work: impl FnOnce(&mut Output<'_>) -> T) -> T {
    let (result, mut unflushed) = GRO_BATCH.with_borrow_mut(|gro_batch| {
        let unflushed = Unflushed::default();
        let mut out = Output { now: sessions.now(), gro_batch, joins, unflushed, may_be_blocked: false, fitting: None };
        (work(&mut out), out.unflushed)
    });
    sessions.flush(&mut unflushed);
    result
}
