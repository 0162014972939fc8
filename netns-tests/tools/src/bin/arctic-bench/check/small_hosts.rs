//! Measures the size of the static program, and checks its memory and its writes.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::bulk;
use netns_tests::company::Company;
use netns_tests::lab::resident_kib;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, World, wait};
use socket2::{Domain, SockRef, Socket, Type};

use crate::cgroup::MemoryLimit;
use crate::verdicts::Verdicts;

const LIMIT_MIB: u64 = 128;
const LONG: Profile = Profile { name: "long", rtt: Duration::from_millis(150), rate_mbps: Some(100), ..Profile::CLEAN };
const SLOW_START: Duration = Duration::from_secs(3);
const TRANSFER: Duration = Duration::from_secs(20);
const CROWD: usize = 2000;
const CROWD_TIME: Duration = Duration::from_secs(20);
const SETTLING: Duration = Duration::from_secs(90);
/// This includes the timers of five and of ten minutes.
const IDLE: Duration = Duration::from_secs(11 * 60);
/// The license clock is saved four times a day and the bytes of the uplinks twice, which no benchmark can wait for.
const SAVES_PER_DAY: f64 = 6.0;

fn static_program() -> Result<PathBuf> {
    let path = std::env::var_os("ARCTIC_STATIC_BIN").context("ARCTIC_STATIC_BIN is not set; run scripts/bench")?;
    fs::canonicalize(&path).with_context(|| format!("ARCTIC_STATIC_BIN={}", path.display()))
}

fn restart_as_static(agent: &mut Agent, limit: Option<&MemoryLimit>) -> Result<()> {
    agent.process().stop(DEADLINE)?;
    let (program, cgroup) = (Some(static_program()?), limit.map(|limit| limit.directory.clone()));
    *agent = Agent::start(agent.host(), AgentSettings { program, cgroup, ..agent.settings().clone() })?;
    Ok(())
}

pub(crate) fn footprint(verdicts: &mut Verdicts) -> Result<()> {
    println!("\nThe static program has {:.1} MB.", fs::metadata(static_program()?)?.len() as f64 / 1e6);

    let mut company = Company::new("check")?;
    let mut router = company.site(1, false)?;
    restart_as_static(&mut router.agent, None)?;
    company.found(&router)?;
    let peers = (2..=6).map(|n| company.site(n, false)).collect::<Result<Vec<_>>>()?;
    for peer in &peers {
        peer.join(&router, &[])?;
        wait("the sites are connected", DEADLINE, || router.reaches(peer.n).map(drop));
    }
    router.cli.ok(&["uplinks", "add", "to-internet", "--allowance", "5GB"])?;
    let pid = router.agent.process().pid();
    let written_after = |pause| -> Result<f64> {
        sleep(pause);
        let counts = fs::read_to_string(format!("/proc/{pid}/io"))?;
        Ok(counts.lines().find_map(|line| line.strip_prefix("write_bytes: ")).context("no count of writes")?.parse()?)
    };
    let (settled, idle) = (written_after(SETTLING)?, written_after(IDLE)?);
    ensure!(settled > 0.0, "the kernel counts no writes in the temporary directory; set TMPDIR to one on a disk");
    let resident = resident_kib(&[pid])? as f64 / 1024.0;
    verdicts.at_most("resident memory of an idle agent with five peers, MiB", Some(resident), 25.0);
    router.cli.ok(&["uplinks", "update", "to-internet", "--allowance", "6GB"])?;
    let (idle, save) = (idle - settled, written_after(Duration::from_secs(10))? - idle);
    let daily = idle * 86_400.0 / IDLE.as_secs_f64() + SAVES_PER_DAY * save;
    let claim = format!("its writes in a day, from {idle} bytes in {IDLE:?} and {save} for one save, MB");
    verdicts.at_most(claim, Some(daily / 1e6), 1.0);
    Ok(())
}

pub(crate) fn in_a_cgroup(verdicts: &mut Verdicts) -> Result<()> {
    for (transport, server) in [("tcp", SERVER), ("kcp", SERVER_DIRECT)] {
        let limits = [MemoryLimit::new("london", LIMIT_MIB << 20)?, MemoryLimit::new("tokyo", LIMIT_MIB << 20)?];
        let mut world = World::new("check", LONG);
        restart_as_static(&mut world.cluster.london, Some(&limits[0]))?;
        restart_as_static(&mut world.cluster.tokyo, Some(&limits[1]))?;
        world.wait_until_carried(DEADLINE);
        let from = Instant::now() + SLOW_START;
        let mbps = bulk::download_between(&world.sites.client, at(server, BULK_PORT), "cubic", from, from + TRANSFER)?;
        verdicts.at_least(
            format!("{transport} download in {LIMIT_MIB} MiB at 150 ms, Mbit/s of 100"),
            Some(mbps),
            90.0,
        );
        for (how, pause) in [("open at once", Duration::ZERO), ("were idle", Duration::from_millis(8))] {
            let peak = overload(&world, server, pause, &limits)? as f64 / f64::from(1 << 20);
            for agent in [&mut world.cluster.london, &mut world.cluster.tokyo] {
                ensure!(agent.process().ended()?.is_none(), "the agent on {} was killed", agent.host());
            }
            let claim = format!("peak memory with {CROWD} stalled {transport} connections that {how}, MiB");
            verdicts.at_most(claim, Some(peak), LIMIT_MIB as f64);
            world.wait_until_carried(DEADLINE);
        }
    }
    Ok(())
}

/// Opens a crowd of connections with `pause` between them. Both ends then write and never read. Returns the most memory that
/// an agent has used.
fn overload(world: &World, server: IpAddr, pause: Duration, limits: &[MemoryLimit]) -> Result<u64> {
    let listener = world.sites.server.run(|| TcpListener::bind(at(server, 0)))?;
    listener.set_nonblocking(true)?;
    SockRef::from(&listener).listen(CROWD as i32)?;
    SockRef::from(&listener).set_send_buffer_size(64 << 10)?;
    let address = listener.local_addr()?;
    let open = |_| {
        sleep(pause);
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        socket.set_send_buffer_size(64 << 10)?;
        // The connection is still in progress, and the first write reports its failure.
        drop(socket.connect(&address.into()));
        Ok(TcpStream::from(socket))
    };
    let mut ends = world.sites.client.run(|| (0..CROWD).map(open).collect::<Result<Vec<_>>>())?;
    let (started, mut peak) = (Instant::now(), 0);
    while started.elapsed() < CROWD_TIME {
        for accepted in listener.incoming().map_while(Result::ok) {
            accepted.set_nonblocking(true)?;
            ends.push(accepted);
        }
        ends.retain_mut(|end| end.write(&[7; 64 << 10]).err().is_none_or(|e| e.kind() == ErrorKind::WouldBlock));
        for limit in limits {
            peak = peak.max(limit.used_bytes()?);
        }
        sleep(Duration::from_millis(20));
    }
    ensure!(!ends.is_empty(), "every connection was reset");
    Ok(peak)
}
