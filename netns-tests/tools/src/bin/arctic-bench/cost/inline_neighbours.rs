//! What `up --inline` costs two servers that are so near that their traffic stays on the wire, compared with plain routing.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::bulk;
use netns_tests::deadline::{DEADLINE, poll};
use netns_tests::lab::Lab;
use netns_tests::servers::Servers;
use netns_tests::topology::{CLIENT, Profile, SERVER, TwoSites};
use netns_tests::world::BULK_PORT;

use super::exchange::{BothEnds, listen};
use super::inline::Compared;
use crate::figures::Runs;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

pub(crate) const NAME: &str = "inline-neighbours";
const TIME_RATIO_MAX: f64 = 1.2;
const RATE_RATIO_MIN: f64 = 0.9;
/// The two pairs take short turns, because the speed of a machine drifts by more than the difference between them.
const TURNS_PER_RUN: usize = 50;
const STEPS_PER_TURN: u32 = 200;
const DOWNLOAD_BYTES: u64 = 50_000_000;

/// One operation of a client, which runs in that client's network namespace.
type Step<'a> = Box<dyn FnMut() -> Result<()> + Send + 'a>;
type Load = for<'a> fn(&'a TwoSites) -> Result<Step<'a>>;

pub(crate) fn compare(plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let build = || TwoSites::build(Lab::new("bench")?, Profile::CLEAN, 0);
    let (inline, plain) = (start_neighbours(build()?)?, build()?);
    let pairs = [&inline.sites, &plain];

    table::print_head_of("figure", &["--inline", "plain routing", "ratio"]);
    let print = |figure, compared: &Compared| {
        table::print_row(figure, [&compared.inline, &compared.control, &compared.ratios].map(table::with_spread));
        (format!("{figure}, --inline / plain routing"), Some(compared.ratios.median()))
    };
    let loads: [(_, Load); 3] =
        [("µs for a request", request), ("µs for a datagram", datagram), ("µs for a connection", connection)];
    for (figure, load) in loads {
        let times = measure(pairs, load, plan, STEPS_PER_TURN, |seconds| seconds * 1e6)?;
        let (name, ratio) = print(figure, &times);
        verdicts.at_most(name, ratio, TIME_RATIO_MAX);
    }

    let rates = measure(pairs, download, plan, 1, |seconds| DOWNLOAD_BYTES as f64 * 8e-6 / seconds)?;
    let (name, ratio) = print("Mbit/s of a download", &rates);
    verdicts.at_least(name, ratio, RATE_RATIO_MIN);
    Ok(())
}

fn start_neighbours(sites: TwoSites) -> Result<Servers> {
    let servers = Servers::start(sites, "--inline", None)?;
    for operator in &servers.operators {
        operator.ok(&["sites", "update", "--no-carry-near"])?;
    }
    for operator in &servers.operators {
        poll(DEADLINE, || {
            let listed = operator.ok(&["sites", "list"])?;
            ensure!(
                listed.contains(" is near") && !listed.contains("routed"),
                "the servers are not neighbours: {listed}"
            );
            Ok(())
        })?;
    }
    Ok(servers)
}

/// `figure` turns the median seconds of one step into what is compared.
fn measure(pairs: [&TwoSites; 2], load: Load, plan: &Plan, steps: u32, figure: fn(f64) -> f64) -> Result<Compared> {
    let mut loads = [load(pairs[0])?, load(pairs[1])?];
    let mut compared = Compared::default();
    for _ in 0..plan.runs {
        let mut seconds = <[Runs; 2]>::default();
        for _ in 0..TURNS_PER_RUN {
            for ((sites, step), seconds) in pairs.iter().zip(&mut loads).zip(&mut seconds) {
                let time = sites.client.run(|| {
                    let started = Instant::now();
                    (0..steps).try_for_each(|_| step()).map(|()| started.elapsed())
                })?;
                seconds.add(time.as_secs_f64() / f64::from(steps));
            }
        }
        compared.add(seconds.map(|seconds| figure(seconds.median())));
    }
    Ok(compared)
}

fn request(sites: &TwoSites) -> Result<Step<'_>> {
    let listener = listen(&sites.server, SERVER)?;
    let mut ends = sites.client.run(|| BothEnds::open(&listener))?;
    Ok(Box::new(move || ends.exchange()))
}

fn datagram(sites: &TwoSites) -> Result<Step<'_>> {
    let client = sites.client.run(|| UdpSocket::bind((CLIENT, 0)))?;
    let server = sites.server.run(|| UdpSocket::bind((SERVER, 0)))?;
    for (socket, other) in [(&client, &server), (&server, &client)] {
        socket.connect(other.local_addr()?)?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    }

    Ok(Box::new(move || {
        let mut message = [0; 100];
        for (sender, receiver) in [(&client, &server), (&server, &client)] {
            sender.send(&message)?;
            receiver.recv(&mut message)?;
        }
        Ok(())
    }))
}

fn connection(sites: &TwoSites) -> Result<Step<'_>> {
    let listener = listen(&sites.server, SERVER)?;
    Ok(Box::new(move || BothEnds::open(&listener)?.close()))
}

fn download(sites: &TwoSites) -> Result<Step<'_>> {
    let address = SocketAddr::new(SERVER, BULK_PORT);
    let (client, server) = (&sites.client, bulk::server(&sites.server, address)?);
    Ok(Box::new(move || {
        let _running = &server;
        bulk::download_whole(client, address, "cubic", DOWNLOAD_BYTES)
    }))
}
