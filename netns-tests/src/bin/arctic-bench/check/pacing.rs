//! Checks that bulk flows over `tcp` fill a link, keep its queue short, share it with other flows and never pause
//! (dataplane.md §2).

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::bulk;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, ECHO_PORT};

use super::{both, in_parallel, millis, one_service};
use crate::latency;
use crate::verdicts::Verdicts;

const LINK_MBPS: u64 = 100;
const LONG: Profile =
    Profile { name: "long", rtt: Duration::from_millis(100), rate_mbps: Some(LINK_MBPS), ..Profile::CLEAN };
/// How long the pacing check lets bulk downloads speed up to the link's rate. It then measures their throughput and the
/// RTT for the same length of time.
const WINDOW: Duration = Duration::from_secs(4);

pub fn run(verdicts: &mut Verdicts) -> Result<()> {
    short_queue_and_shares(verdicts)?;
    no_pause(verdicts)
}

fn short_queue_and_shares(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(LONG, &["--transport", "tcp"])?;
    let client = &world.sites.client;
    let download =
        |server, window| Ok(bulk::download(client, at(server, BULK_PORT), "cubic", window)?.second_half_mbps);
    let ask = || latency::kept_open(client, at(SERVER, ECHO_PORT), 1, WINDOW, WINDOW).all_answered();
    let (rates, answers) = both(|| in_parallel(4, || download(SERVER, 2 * WINDOW)), ask)?;
    let sum = rates.iter().sum();
    verdicts.at_least("four downloads over a link of 100 Mbit/s, Mbit/s", Some(sum), 0.8 * LINK_MBPS as f64);
    // Without the pacer, BBR would keep a full RTT's worth of packets in the queue.
    verdicts.at_most(
        "the median RTT during four downloads on a 100 ms path, ms",
        Some(answers.p50),
        1.3 * millis(LONG.rtt),
    );

    let later = || {
        // The download through Arctic must start while the direct download is already running.
        thread::sleep(WINDOW / 2);
        download(SERVER, 4 * WINDOW)
    };
    let (direct, own) = both(|| download(SERVER_DIRECT, 4 * WINDOW), later)?;
    // Without the pacer, BBR would leave the CUBIC flow only a tenth of the link.
    let claim = "the slower of a download through Arctic and a competing direct CUBIC flow, Mbit/s";
    verdicts.at_least(claim, Some(f64::min(own, direct)), 0.2 * LINK_MBPS as f64);
    Ok(())
}

/// Checks that a download never pauses. Plain BBR almost stops sending every 10 s, for one RTT plus 200 ms, to measure
/// the RTT.
fn no_pause(verdicts: &mut Verdicts) -> Result<()> {
    let far = Profile { rtt: Duration::from_millis(300), rate_mbps: Some(10), ..LONG };
    let world = one_service(far, &["--transport", "tcp"])?;
    let watched = Duration::from_secs(5)..Duration::from_secs(16);
    let (began, mut stream) = (Instant::now(), world.sites.client.run(|| TcpStream::connect(at(SERVER, BULK_PORT)))?);
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"send cubic 1 0\n")?;
    let (mut buffer, mut longest) = (vec![0; 1 << 16], Duration::ZERO);
    while began.elapsed() < watched.end {
        let asked = Instant::now();
        ensure!(stream.read(&mut buffer)? > 0, "the download ended early");
        if watched.contains(&(asked - began)) {
            longest = longest.max(asked.elapsed());
        }
    }
    verdicts.at_most("the longest pause of a download on a 300 ms path, ms", Some(millis(longest)), millis(far.rtt));
    Ok(())
}
