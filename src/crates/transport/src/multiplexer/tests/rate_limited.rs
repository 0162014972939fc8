//! Tests of streams that are written more slowly than the path's rate, as under a bandwidth limit (dataplane.md §9).

use super::*;

const TICK: Duration = Duration::from_millis(2);
/// The bytes written every 2 ms, which makes 20 Mbit/s.
const TICK_BYTES: usize = 5000;
const SPAN: Duration = Duration::from_millis(500);

fn got(world: &World, side: usize, stream: StreamId) -> usize {
    world.work[side].iter().find(|((_, id), _)| *id == stream).map_or(0, |(_, work)| work.got.len())
}

fn open(world: &mut World, handle: Handle, opening: usize) -> StreamId {
    let stream = world.open(handle, pattern(opening, 1), vec![]);
    world.work[0].get_mut(&(handle, stream)).unwrap().open = true;
    stream
}

/// Writes at 20 Mbit/s for `time`, round-robin over the streams that have no pending data. Returns the Mbit/s that the
/// target peer received in each `SPAN`.
fn write_paced(world: &mut World, handle: Handle, streams: &[StreamId], time: Duration) -> Vec<f64> {
    let sum = |world: &World| streams.iter().map(|stream| got(world, 1, *stream)).sum::<usize>();
    let (start, mut before, mut rates) = (world.now, sum(world), vec![]);
    let mut order = streams.iter().cycle();
    for turn in 1..=(time.as_nanos() / TICK.as_nanos()) as u32 {
        let is_idle = |stream: &&StreamId| {
            let work = &world.work[0][&(handle, **stream)];
            work.sent == work.send.len()
        };
        if let Some(stream) = order.by_ref().take(streams.len()).find(is_idle) {
            world.work[0].get_mut(&(handle, *stream)).unwrap().send.extend([7; TICK_BYTES]);
        }
        world.run_for(start + TICK * turn - world.now);
        if (TICK * turn).as_nanos().is_multiple_of(SPAN.as_nanos()) {
            let now = sum(world);
            rates.push((now - before) as f64 * 8.0 / 1e6 / SPAN.as_secs_f64());
            before = now;
        }
    }
    rates
}

// accepts: 002-57
#[test]
fn a_rate_limited_upload_quickly_reaches_its_limit_even_after_small_requests() {
    // The last value of each case is the first half-second interval that must reach the full rate.
    let cases = [(10, 1, 0, 0), (10, 8, 400, 0), (50, 1, 0, 1), (50, 8, 400, 1), (100, 1, 100, 3)];
    for (delay, count, requests_before, first) in cases {
        let link = Link { rate_mbps: Some(400.0), ..Link::new(delay) };
        let (mut world, handle) = World::connected(link, 3);
        world.run_for(Duration::from_secs(3));
        let small = open(&mut world, handle, 0);
        for _ in 0..requests_before {
            world.work[0].get_mut(&(handle, small)).unwrap().send.extend([1; 100]);
            world.run_for(Duration::from_millis(2 * delay + 5));
        }
        let streams: Vec<StreamId> = (0..count).map(|_| open(&mut world, handle, 100)).collect();
        let rates = write_paced(&mut world, handle, &streams, Duration::from_secs(4));
        let kept = rates[first..].iter().all(|rate| *rate >= 19.0);
        assert!(kept, "{delay} ms, {count} streams, {requests_before} earlier requests: {rates:.1?}");
    }
}

#[test]
fn data_that_arrived_before_a_reset_is_still_readable() {
    let (mut world, handle) = World::connected(Link::new(10), 3);
    let stream = world.open(handle, vec![1], pattern(1000, 2));
    let work = world.work[0].get_mut(&(handle, stream)).unwrap();
    (work.open, work.read_max) = (true, 0);
    world.run_for(Duration::from_secs(1));
    let exit = world.established[1][0];
    assert!(world.ends[1].multiplexer(exit).unwrap().streams.is_delivered(stream));
    world.work[1].clear();
    world.ends[1].multiplexer(exit).unwrap().streams.detach(stream);
    world.run_for(Duration::from_secs(1));
    world.work[0].get_mut(&(handle, stream)).unwrap().read_max = usize::MAX;
    world.run_for(Duration::from_secs(1));
    let work = &world.work[0][&(handle, stream)];
    assert!(work.got == pattern(1000, 2));
    assert_eq!(work.end, Some(Progress::Ended(End::Finished)));
    assert_eq!(world.ends[0].multiplexer(handle).unwrap().write(stream, &[1]), Progress::Reset { untouched: false });
}
