//! Tests that either end of a session can turn parity off for both directions.

use super::*;

const EXCHANGES: u64 = 200;
const MESSAGE_BYTES: usize = 1000;

/// Returns the bytes on the link for each byte of short exchanges. The link loses packets in bursts, so that parity is
/// also repeated.
fn cost_of_exchanges(parity: [bool; 2]) -> f64 {
    let mut world = World::new(Link { burst: 4.0, ..Link::lossy(20, 0.05) }, 1);
    world.ends.iter_mut().zip(parity).for_each(|(end, is_enabled)| end.set_parity(is_enabled));
    let (handle, limit) = (world.connect(), Duration::from_secs(60));
    world.run_until(limit, |w| w.ends[0].is_established(handle));
    for n in 0..EXCHANGES {
        let answer = pattern(MESSAGE_BYTES, n);
        let stream = world.open(handle, pattern(MESSAGE_BYTES, n), answer.clone());
        world.run_until(limit, |w| w.work[0].get(&(handle, stream)).is_some_and(|work| work.got == answer));
    }
    world.wire_bytes as f64 / (2 * EXCHANGES) as f64 / MESSAGE_BYTES as f64
}

// Parity doubles a short message, so parity in only one direction would already add half.
#[test]
fn either_end_turns_parity_off_in_both_directions() {
    let with = cost_of_exchanges([true, true]);
    assert!(with > 2.0, "{with}");
    for parity in [[false, true], [true, false], [false, false]] {
        let without = cost_of_exchanges(parity);
        assert!(without < 1.5, "{parity:?}: {without}");
    }
}
