//! Measures how many lost datagrams of a voice-like stream the IP tunnel's parity restores, and how much bandwidth the
//! parity costs.

use std::net::{SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::datagram::DatagramService;
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::wan::Direction;
use netns_tests::world::SHORT;

use crate::laboratory::Laboratory;
use crate::links::{Link, Subject};
use crate::plan::{Measure, Plan};
use crate::tunnel::{ARCTIC, wait_until_tunnelled};
use crate::verdicts::Verdicts;

const GOAL: &str = "loss repair in the IP tunnel, 2,000 datagrams/s at 60 ms and 5 % loss";
const SINK: SocketAddr = at(SERVER, 5004);
const INTERVAL: Duration = Duration::from_micros(500);
const DATAGRAM_BYTES: usize = 160;
/// The number of warm-up datagrams, from which the agents estimate the path's loss rate.
const WARM_UP: u32 = 4_000;
const COUNTED: u32 = 30_000;

pub(crate) fn run(plan: &Plan, verdicts: &mut Verdicts) {
    if plan.has(Measure::Repair) {
        verdicts.attempt(GOAL, measure);
    }
}

pub(crate) fn measure(verdicts: &mut Verdicts) -> Result<()> {
    let laboratory = Laboratory::build(&Link::new(Profile::CONTINENT, Subject::Tunnel), ARCTIC)?;
    wait_until_tunnelled(&laboratory.sites)?;
    laboratory.wait_for_quiet()?;
    let clean = call(&laboratory, WARM_UP)?;
    laboratory.wan()?.change(|conditions| conditions.loss = 0.05);
    call(&laboratory, WARM_UP)?;
    let lossy = call(&laboratory, COUNTED)?;
    verdicts.at_most(format!("{GOAL}, % still lost"), Some(100.0 * lossy.lost), 0.1);
    let more = lossy.wire_bytes_each / clean.wire_bytes_each - 1.0;
    verdicts.at_most(format!("{GOAL}, % extra bytes on the WAN"), Some(100.0 * more), 25.0);
    Ok(())
}

struct Call {
    lost: f64,
    wire_bytes_each: f64,
}

fn call(laboratory: &Laboratory, datagrams: u32) -> Result<Call> {
    let sink = DatagramService::udp_sink(&laboratory.sites.server, SINK)?;
    let socket = laboratory.client().run(|| UdpSocket::bind("0.0.0.0:0"))?;
    let wan = laboratory.wan()?;
    let sent = || wan.counters(Direction::AToB).offered_bytes;
    let (before, began) = (sent(), Instant::now());
    for n in 0..datagrams {
        thread::sleep((n * INTERVAL).saturating_sub(began.elapsed()));
        socket.send_to(&[7; DATAGRAM_BYTES], SINK)?;
    }
    thread::sleep(SHORT);
    let each = |count: u64| count as f64 / f64::from(datagrams);
    Ok(Call { lost: 1.0 - each(sink.asked()), wire_bytes_each: each(sent() - before) })
}
