//! Measures a TCP download that has a link to itself, and whose buffers never limit it.

use crate::{Link, bbr::Bbr, cubic::Cubic, load::TCP_PAYLOAD, path::Path};
use std::time::Duration;

/// Returns the payload rate of a new CUBIC flow.
pub fn cubic_mbps(link: &Link, time: Duration, seed: u64) -> f64 {
    let mut flow = Cubic::new(link.rtt());
    run(link, time, seed, |now, path| flow.run(now, path));
    payload_mbps(flow.delivered_bytes, time)
}

/// Returns the payload rate of a new BBR flow.
pub fn bbr_mbps(link: &Link, time: Duration, seed: u64) -> f64 {
    let mut flow = Bbr::new(0, link.rtt(), link.up.delay, seed);
    run(link, time, seed, |now, path| flow.run(now, path));
    payload_mbps(flow.delivered_bytes(), time)
}

/// `send` returns the time at which it wants to run again.
fn run(link: &Link, time: Duration, seed: u64, mut send: impl FnMut(u64, &mut Path) -> u64) {
    let mut path = Path::new(link.down, seed);
    path.set_trace(0, link.trace.clone());

    // The flows count acknowledged bytes, which lag behind those that have arrived.
    let end_ns = (time + link.up.delay).as_nanos() as u64;
    let mut now_ns = 0;
    while now_ns < end_ns {
        now_ns = send(now_ns, &mut path);
    }
}

fn payload_mbps(bytes: u64, time: Duration) -> f64 {
    bytes as f64 * TCP_PAYLOAD * 8e-6 / time.as_secs_f64()
}
