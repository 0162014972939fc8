//! The switch for UDP segmentation offload (the setting `UDP_SEGMENTATION`). Some kernels and network cards corrupt segmented
//! datagrams without reporting an error. That is a property of the host, so one switch covers every socket and the TUN device.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

static IS_ALLOWED: AtomicBool = AtomicBool::new(true);

/// Sets whether this process may pass several datagrams to the kernel as one. Call it before the data plane starts.
pub fn allow(is_allowed: bool) {
    IS_ALLOWED.store(is_allowed, Relaxed);
}

pub(crate) fn is_allowed() -> bool {
    IS_ALLOWED.load(Relaxed)
}
