//! The processor time of a new connection with one request and response, beside wireguard-go and an earlier release.

use std::net::TcpListener;
use std::{fs, process, thread};

use anyhow::{Context, Result};
use netns_tests::lab::{Process, processor_time};
use netns_tests::topology::{Profile, SERVER};

use super::exchange::{BothEnds, listen};
use crate::figures::Runs;
use crate::laboratory::Laboratory;
use crate::links::{Link, Subject};
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::tunnel::wait_until_tunnelled;
use crate::verdicts::Verdicts;
use crate::wireguard::WireGuard;

pub(crate) const NAME: &str = "connection";
const EARLIER: &str = "earlier release";
const RATIO_TO_EARLIER_MAX: f64 = 1.15;
const TURNS_PER_RUN: u32 = 3;
const CLIENTS: u32 = 16;
/// Enough for the clock ticks in which Linux reports processor time to matter little.
const CONNECTIONS_PER_TURN: u32 = 128 * CLIENTS;

pub(crate) fn compare(plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let mut link = Link::new(Profile { name: NAME, ..Profile::CLEAN }, Subject::Flows);
    link.description += &format!(", {CLIENTS} clients that open a connection for each request");
    link.print_heading();

    let method = Method::Arctic("tcp");
    let mut others = vec![];
    if let Some(path) = &plan.earlier {
        let program = fs::canonicalize(path).with_context(|| format!("cannot find the program {}", path.display()))?;
        others.push(Contender::start(EARLIER, Laboratory::build_with(&link, method, Some(&program))?, vec![])?);
    }
    let plain = Laboratory::build(&link, Method::Direct("cubic"))?;
    let tunnels = WireGuard::Stock.start(&plain.sites)?;
    others.push(Contender::start(WireGuard::Stock.name(), plain, tunnels)?);
    let mut arctic = Contender::start("arctic tcp", Laboratory::build(&link, method)?, vec![])?;

    // A ratio compares neighbouring turns, which other load on the machine affects most alike.
    let mut ratios = Vec::from_iter(others.iter().map(|_| Runs::default()));
    for _ in 0..plan.runs * TURNS_PER_RUN {
        let own = arctic.measure()?;
        for (other, ratios) in others.iter_mut().zip(&mut ratios) {
            ratios.add(own / other.measure()?);
        }
    }

    table::print_head(&["CPU µs/connection"]);
    for contender in [&arctic].into_iter().chain(&others) {
        table::print_row(contender.name, [table::with_spread(&contender.microseconds)]);
    }
    for (other, ratios) in others.iter().zip(&ratios) {
        let pair = format!("{} / {}", arctic.name, other.name);
        table::print_row(&format!("*{pair}*"), [table::with_spread(ratios)]);
        if other.name == EARLIER {
            verdicts.at_most(format!("CPU cost of {pair}"), Some(ratios.median()), RATIO_TO_EARLIER_MAX);
        }
    }
    Ok(())
}

struct Contender {
    name: &'static str,
    microseconds: Runs,
    /// The programs of both gateways and this process, because Linux runs a gateway's rules in the sender's system call.
    processes: Vec<u32>,
    /// One for each client.
    listeners: Vec<TcpListener>,
    _tunnels: Vec<Process>,
    laboratory: Laboratory,
}

impl Contender {
    fn start(name: &'static str, mut laboratory: Laboratory, tunnels: Vec<Process>) -> Result<Contender> {
        wait_until_tunnelled(&laboratory.sites)?;
        let contender = Contender {
            name,
            microseconds: Runs::default(),
            processes: tunnels.iter().map(Process::pid).chain(laboratory.processes()).chain([process::id()]).collect(),
            listeners: (0..CLIENTS).map(|_| listen(&laboratory.sites.server, SERVER)).collect::<Result<_>>()?,
            _tunnels: tunnels,
            laboratory,
        };

        // The first turn fills the pool of TLS connections, and does not count.
        contender.take_turn()?;
        Ok(contender)
    }

    /// Records and returns the microseconds of processor time for each connection of one turn.
    fn measure(&mut self) -> Result<f64> {
        let before = processor_time(&self.processes)?;
        self.take_turn()?;
        let spent = processor_time(&self.processes)? - before;

        let microseconds = (spent / CONNECTIONS_PER_TURN).as_secs_f64() * 1e6;
        self.microseconds.add(microseconds);
        Ok(microseconds)
    }

    fn take_turn(&self) -> Result<()> {
        let host = self.laboratory.client();
        let client = |listener| {
            host.run(|| (0..CONNECTIONS_PER_TURN / CLIENTS).try_for_each(|_| BothEnds::open(listener)?.close()))
        };
        thread::scope(|scope| {
            let clients = Vec::from_iter(self.listeners.iter().map(|listener| scope.spawn(move || client(listener))));
            clients.into_iter().try_for_each(|client| client.join().expect("a client does not panic"))
        })
        .context(self.name)
    }
}
