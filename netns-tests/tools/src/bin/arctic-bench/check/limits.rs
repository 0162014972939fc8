//! Checks that bandwidth limits are accurate and fair, and that interactive flows keep a low latency under a limit
//! (dataplane.md §9).

use std::io::{self, Read};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use netns_tests::bulk;
use netns_tests::datagram::DatagramService;
use netns_tests::service::TcpService;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, ECHO_PORT, World};

use super::{both, in_parallel, millis, one_service, update};
use crate::latency;
use crate::verdicts::Verdicts;

const PATH: Profile = Profile { name: "quiet", rtt: Duration::from_millis(20), rate_mbps: Some(400), ..Profile::CLEAN };
/// The duration of each upload or download under a bandwidth limit. Only its second half is measured.
const WINDOW: Duration = Duration::from_secs(3);
/// A changed bandwidth limit must apply to running flows within this time.
const CHANGE_WITHIN: Duration = Duration::from_secs(2);

pub(crate) fn run(verdicts: &mut Verdicts) -> Result<()> {
    verdicts.attempt("the accuracy of limits", accuracy);
    verdicts.attempt("changes of a limit", changes);
    verdicts.attempt("equal shares of a limit", equal_shares);
    for transport in ["tcp", "kcp"] {
        let world = limited(transport, 20)?;
        // The order matters: data of an earlier upload that is still buffered in the client's kernel would use part of
        // the limit.
        if transport == "kcp" {
            hang_up(&world, verdicts)?;
        }
        streams_and_datagrams(&world, transport, verdicts)?;
        interactive_under_load(&world, transport, verdicts)?;
    }
    Ok(())
}

fn limited(transport: &str, mbps: u32) -> Result<World> {
    one_service(PATH, &["--transport", transport, "--bandwidth-limit", &mbps.to_string()])
}

fn set_limit(world: &World, mbps: u32) -> Result<()> {
    update(world, &["--bandwidth-limit", &mbps.to_string()])
}

fn download(world: &World, window: Duration) -> Result<f64> {
    Ok(bulk::download(&world.sites.client, at(SERVER, BULK_PORT), "cubic", window)?.second_half_mbps)
}

fn upload(world: &World, window: Duration) -> Result<f64> {
    Ok(bulk::upload(&world.sites.client, at(SERVER, BULK_PORT), "cubic", window)?.second_half_mbps)
}

/// Checks that a measured rate is 95 to 101 % of the bandwidth limit. The check allows another 0.3 Mbit/s, because the
/// shaper may release one extra batch of bytes within the measurement window.
fn judge_rate(verdicts: &mut Verdicts, what: &str, mbps: f64, limit: u32) {
    let claim = format!("{what} under a limit of {limit} Mbit/s, Mbit/s");
    verdicts.at_least(&claim, Some(mbps), 0.95 * f64::from(limit));
    verdicts.at_most(&claim, Some(mbps), 1.01 * f64::from(limit) + 0.3);
}

// accepts: 002-57
fn accuracy(verdicts: &mut Verdicts) -> Result<()> {
    let world = limited("tcp", 1)?;
    for limit in [1, 10, 20, 100] {
        set_limit(&world, limit)?;
        // Wait so that the measured half of the transfers begins when the new limit must have taken effect.
        thread::sleep(CHANGE_WITHIN - WINDOW / 2);
        let (up, down) = both(|| upload(&world, WINDOW), || download(&world, WINDOW))?;
        judge_rate(verdicts, "an upload during a download", up, limit);
        judge_rate(verdicts, "a download during an upload", down, limit);
    }
    Ok(())
}

fn changes(verdicts: &mut Verdicts) -> Result<()> {
    let world = limited("tcp", 20)?;
    let outside = bulk::download(&world.sites.client, at(SERVER_DIRECT, BULK_PORT), "bbr", WINDOW)?.second_half_mbps;
    verdicts.at_least(
        "a download outside the routes of a service that is limited to 20 Mbit/s, Mbit/s",
        Some(outside),
        60.0,
    );

    // The measured half of the download begins as soon as the new limit must have taken effect.
    let change_at = Duration::from_millis(500);
    let raise = || {
        // The limit must change while the download is running.
        thread::sleep(change_at);
        set_limit(&world, 40)
    };
    let ((), raised) = both(raise, || download(&world, 2 * (change_at + CHANGE_WITHIN)))?;
    judge_rate(verdicts, "2 s after a change from 20 Mbit/s, a running download", raised, 40);

    set_limit(&world, 20)?;
    world.cluster.operator.ok(&["peers", "update", "tokyo", "--no-qos"])?;
    // Wait as long as the specification allows for disabling QoS to take effect.
    thread::sleep(CHANGE_WITHIN);
    verdicts.at_least("a download from a peer without QoS, Mbit/s", Some(download(&world, WINDOW)?), 40.0);
    Ok(())
}

// accepts: 002-54
fn equal_shares(verdicts: &mut Verdicts) -> Result<()> {
    let world = limited("tcp", 40)?;
    let (client, from) = (&world.sites.client, Instant::now() + WINDOW / 2);
    let shares =
        in_parallel(8, || bulk::download_between(client, at(SERVER, BULK_PORT), "cubic", from, from + WINDOW))?;
    let sum: f64 = shares.iter().sum();
    judge_rate(verdicts, "eight downloads together", sum, 40);
    let mean = sum / shares.len() as f64;
    let deviation = shares.iter().map(|share| 100.0 * (share - mean).abs() / mean).reduce(f64::max);
    verdicts.at_most("the largest deviation of eight downloads from an equal share, %", deviation, 10.0);
    Ok(())
}

fn hang_up(world: &World, verdicts: &mut Verdicts) -> Result<()> {
    const READS_FOR: Duration = Duration::from_millis(500);
    let address = at(SERVER, 5003);
    let _server = TcpService::start(&world.sites.server, address, |mut stream| {
        let started = Instant::now();
        while started.elapsed() < READS_FOR && stream.read(&mut [0; 4096])? > 0 {}
        Ok(())
    })?;
    let mut flow = world.sites.client.run(|| TcpStream::connect(address))?;
    flow.set_write_timeout(Some(DEADLINE))?;
    let started = Instant::now();
    io::copy(&mut io::repeat(7).take(50_000_000), &mut flow)
        .err()
        .context("the client never noticed that the server closed the connection")?;
    let late = millis(started.elapsed().saturating_sub(READS_FOR));
    verdicts.at_most("kcp: time from the server's close until the client's write fails, ms", Some(late), 500.0);
    Ok(())
}

fn streams_and_datagrams(world: &World, transport: &str, verdicts: &mut Verdicts) -> Result<()> {
    let streams_have_ended = AtomicBool::new(false);
    let streams = || {
        let rates = both(|| in_parallel(2, || upload(world, WINDOW)), || in_parallel(2, || download(world, WINDOW)));
        streams_have_ended.store(true, Ordering::Relaxed);
        rates
    };
    let ((uploads, downloads), [out, back]) = both(streams, || flood(world, &streams_have_ended))?;
    for (name, streams, datagrams) in [("uploads", uploads, out), ("downloads", downloads, back)] {
        let what = format!("{transport}: two {name} and a flood of datagrams together");
        judge_rate(verdicts, &what, streams.iter().sum::<f64>() + datagrams, 20);
    }
    Ok(())
}

/// Sends datagrams at 40 Mbit/s to an echo server until `stop` is set. Returns two rates in Mbit/s of IP packets, both
/// measured during the second half of [`WINDOW`]: the rate that reached the server, and the rate that returned to the
/// client.
fn flood(world: &World, stop: &AtomicBool) -> Result<[f64; 2]> {
    const PACKET_BYTES: usize = 1200;
    const PAYLOAD_BYTES: usize = PACKET_BYTES - 28;
    const PACKET_MBIT: f64 = PACKET_BYTES as f64 * 8e-6;
    let address = at(SERVER, 5004);
    let echo = DatagramService::answering(&world.sites.server, address, |datagram, _| Some(datagram.to_vec()))?;
    let socket = world.sites.client.run(|| UdpSocket::bind("0.0.0.0:0"))?;
    socket.set_nonblocking(true)?;
    let (started, mut sent, mut echoed, mut samples) = (Instant::now(), 0.0, 0, vec![]);
    while samples.len() < 2 || !stop.load(Ordering::Relaxed) {
        while sent * PACKET_MBIT < 40.0 * started.elapsed().as_secs_f64() {
            // A send error does not matter: it has the same effect as a drop by the shaper.
            let _ = socket.send_to(&[3; PAYLOAD_BYTES], address);
            sent += 1.0;
        }
        while socket.recv(&mut [0; PAYLOAD_BYTES]).is_ok() {
            echoed += 1;
        }
        if [WINDOW / 2, WINDOW].get(samples.len()).is_some_and(|due| started.elapsed() >= *due) {
            samples.push(([echo.asked(), echoed], Instant::now()));
        }
        // Check every millisecond whether the next sample is due.
        thread::sleep(Duration::from_millis(1));
    }
    let ((before, since), (after, until)) = (samples[0], samples[1]);
    Ok([0, 1].map(|n| (after[n] - before[n]) as f64 * PACKET_MBIT / (until - since).as_secs_f64()))
}

fn interactive_under_load(world: &World, transport: &str, verdicts: &mut Verdicts) -> Result<()> {
    /// The time that the latency check gives its eight bulk flows to finish their connection handshakes.
    const SETTLED: Duration = Duration::from_millis(500);
    let ask = |server, window| {
        latency::kept_open(&world.sites.client, at(server, ECHO_PORT), 12, window, SETTLED).all_answered()
    };
    let alone = ask(SERVER, WINDOW / 4)?.p50;
    for (name, load) in [("downloads", download as fn(&World, Duration) -> Result<f64>), ("uploads", upload)] {
        let asking = || both(|| ask(SERVER, WINDOW - SETTLED), || ask(SERVER_DIRECT, WINDOW - SETTLED));
        let (_, (inside, outside)) = both(|| in_parallel(8, || load(world, WINDOW + SETTLED)), asking)?;
        // The extra RTT of flows outside the service measures the machine's scheduling delay. Allow twice that delay
        // for flows inside the service, because they pass through twice as many programs.
        let scheduling = 2.0 * (outside.p99 - millis(PATH.rtt)).max(0.0);
        let claim = format!("{transport}: p99 RTT of interactive flows during eight {name}, ms");
        verdicts.at_most(claim, Some(inside.p99), alone + 20.0 + scheduling);
    }
    Ok(())
}
