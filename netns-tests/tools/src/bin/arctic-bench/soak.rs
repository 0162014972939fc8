//! Puts six sites with two anchors through random faults while they exchange data.
//!
//! No byte may change, no datagram may arrive twice, and a connection may end only if an agent at one of its ends is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::agent::Agent;
use netns_tests::company::{Company, Site, address};
use netns_tests::content::Content;
use netns_tests::deadline::poll;
use netns_tests::lab::{Host, resident_kib};
use netns_tests::service::TcpService;
use netns_tests::topology::at;
use netns_tests::wan::path::Conditions;
use rustix::process::Signal;

use crate::fleet::{LINE_DELAY, for_all};

const SITES: u8 = 6;
const ANCHORS: u8 = 2;
const ECHO_PORT: u16 = 7007;
const PATIENCE: Duration = Duration::from_secs(90);
/// These pairs hold a connection. The others talk only now and then, so that they connect on demand.
const PAIRS: [(u8, u8); 5] = [(1, 3), (4, 1), (3, 4), (5, 2), (5, 6)];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Cut,
    Pause,
    Reload,
    Kill,
    NatForgets,
}

pub(crate) fn run(faults: u32, seed: u64) -> Result<()> {
    let mut company = Company::new("soak")?;
    company.conditions = Some(Conditions { delay: LINE_DELAY, ..Conditions::default() });
    let mut sites = company.fleet(SITES, ANCHORS)?;
    sites[1..].iter().try_for_each(|site| site.join(&sites[0], &["--restricted"]))?;
    let echo = |site: &Site| TcpService::echo(&site.host, at(address(site.n, 2), ECHO_PORT));
    let _servers = sites.iter().map(echo).collect::<Result<Vec<_>>>()?;
    let (hosts, is_over) = (Vec::from_iter(sites.iter().map(|site| site.host.clone())), AtomicBool::new(false));
    let replaced = scope(|threads| {
        let traffic = threads.spawn(|| for_all(&PAIRS, |pair| keep_sending(&hosts, *pair, &is_over)));
        let outcome = inject(&company, &mut sites, faults, seed);
        is_over.store(true, Relaxed);
        traffic.join().ok().context("the traffic has panicked")?.and(outcome)
    })?;
    for mut old in replaced {
        old.process()
            .wait(2 * PATIENCE)?
            .with_context(|| format!("an old process at {} outlives its connections", old.host()))?;
    }
    let memory = sites.iter_mut().map(|site| Ok(resident_kib(&[site.agent.process().pid()])? >> 10));
    println!("The sites have come through {faults} faults, and use {:?} MiB.", memory.collect::<Result<Vec<_>>>()?);
    Ok(())
}

/// Returns the processes that reloads have replaced.
fn inject(company: &Company, sites: &mut [Site], faults: u32, seed: u64) -> Result<Vec<Agent>> {
    let (mut held, mut replaced) = (BTreeMap::new(), Vec::<Agent>::new());
    let reaches = |site: &Site, to| {
        poll(PATIENCE, || site.reaches(to)).with_context(|| format!("site {} does not reach site {to}", site.n))
    };
    for draws in Content::bytes(seed, 4 * faults as usize).chunks(4) {
        for (from, to) in PAIRS {
            let site = &sites[usize::from(from - 1)];
            reaches(site, to)?;
            held.entry((from, to)).or_insert(connect(&site.host, to)?);
        }
        check_held(&mut held)?;
        let fault =
            [Fault::Cut, Fault::Pause, Fault::Reload, Fault::Kill, Fault::NatForgets][usize::from(draws[0] % 5)];
        let index = usize::from(if fault == Fault::NatForgets {
            ANCHORS + draws[1] % (SITES - ANCHORS)
        } else {
            draws[1] % SITES
        });
        let (site, lasts) = (&mut sites[index], Duration::from_secs([1, 3, 8, 40][usize::from(draws[2] % 4)]));
        println!("The next fault is {fault:?} at site {}.", site.n);
        match fault {
            Fault::Cut => {
                company.lines[index].cut();
                sleep(lasts);
                company.lines[index].heal();
            }
            Fault::Pause => {
                site.agent.process().signal(Signal::STOP)?;
                // The capture rules of an agent that hangs for longer expire.
                sleep(lasts.min(Duration::from_secs(3)));
                site.agent.process().signal(Signal::CONT)?;
            }
            Fault::Reload => replaced.push(site.agent.reload()?),
            Fault::Kill => {
                replaced
                    .extract_if(.., |old| old.host().name() == site.gateway.name())
                    .try_for_each(|old| old.kill().map(drop))?;
                site.agent.process().kill()?;
                held.retain(|(from, to), _| *from != site.n && *to != site.n);
                sleep(lasts);
                site.agent = Agent::start(&site.gateway, site.agent.settings().clone())?;
            }
            Fault::NatForgets => {
                let router = company.lab.hosts().iter().find(|host| host.name() == format!("nat{}", site.n));
                router.context("the site has no router")?.sh("conntrack -F")?;
            }
        }
        reaches(site, 1 + (site.n + draws[3] % (SITES - 1)) % SITES)?;
    }
    check_held(&mut held).map(|()| replaced)
}

fn check_held(held: &mut BTreeMap<(u8, u8), TcpStream>) -> Result<()> {
    for (pair, stream) in held {
        ensure!(
            is_echoed(stream, 0).with_context(|| format!("the connection of the sites {pair:?} was lost"))?,
            "data has changed"
        );
    }
    Ok(())
}

fn connect(host: &Host, site: u8) -> Result<TcpStream> {
    let stream = host.run(|| TcpStream::connect_timeout(&at(address(site, 2), ECHO_PORT), PATIENCE / 9))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

fn is_echoed(stream: &mut TcpStream, seed: u64) -> Result<bool> {
    let (sent, mut received) = (Content::bytes(seed, 32_000), vec![0; 32_000]);
    stream.write_all(&sent)?;
    stream.read_exact(&mut received)?;
    Ok(sent == received)
}

/// Sends transfers and numbered datagrams, which may fail during a fault but must never be damaged.
fn keep_sending(hosts: &[Host], (from, to): (u8, u8), is_over: &AtomicBool) -> Result<()> {
    let bind = |site: u8| hosts[usize::from(site - 1)].run(|| UdpSocket::bind(at(address(site, 2), 0)));
    let (sender, receiver, mut arrived, mut transfers) = (bind(from)?, bind(to)?, BTreeSet::new(), 0);
    receiver.set_nonblocking(true)?;
    for number in (0u64..).take_while(|_| !is_over.load(Relaxed)) {
        sender.send_to(&number.to_be_bytes(), receiver.local_addr()?)?;
        if let Ok(is_intact) =
            connect(&hosts[usize::from(from - 1)], to).and_then(|mut stream| is_echoed(&mut stream, number))
        {
            ensure!(is_intact, "a transfer from site {from} to site {to} has changed");
            transfers += 1;
        }
        let mut datagram = [0; 8];
        while receiver.recv(&mut datagram).is_ok() {
            ensure!(
                u64::from_be_bytes(datagram) <= number && arrived.insert(datagram),
                "a datagram has changed or arrived twice"
            );
        }
        sleep(Duration::from_millis(250));
    }
    println!("Site {from} has delivered {transfers} transfers and {} datagrams to site {to}.", arrived.len());
    Ok(())
}
