//! `--jobs`: how long everyday jobs take with and without Arctic, and what the programs' own remedies gain.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::cluster::{Cluster, serve_with, wait_for_route};
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::{Profile, SERVER, SERVER_NET, TwoSites};
use netns_tests::vendor::Grant;

use super::{Protocol, Server};
use crate::plan::Plan;
use crate::verdicts::Verdicts;
use crate::{schedule, table};

const LOSSLESS: Profile = Profile { rtt: Duration::from_millis(160), rate_mbps: Some(20), ..Profile::CLEAN };
const LOSSY: Profile = Profile { loss: 0.01, ..LOSSLESS };
/// A path that holds more than SSH's window.
const WIDE: Profile = Profile { rtt: Duration::from_millis(600), rate_mbps: Some(60), ..Profile::CLEAN };
const TIME_MAX: Duration = Duration::from_secs(300);
/// The processors that one laboratory is expected to use.
const LOAD: f64 = 0.15;

// These commands create the data of a job on the server.
const FILE: &str = "head -c 10000000 /dev/urandom >files/file";
const LARGE_FILE: &str = "truncate -s 100000000 files/file";
const TEXT: &str = "seq -f 'GET /orders/%.0f HTTP/1.1 200' 1000000 | head -c 20000000 >files/file";
const TREE: &str = "mkdir files/tree; head -c 10000000 /dev/urandom | split -b 50000 - files/tree/";
const SMALL_FILES: &str = "mkdir files/tree; head -c 200000 /dev/urandom | split -d -b 10000 - files/tree/";
const REPOSITORY: &str = "git init -q files/git; cd files/git; head -c 10000000 /dev/urandom | split -b 50000
    git add .; git -c user.name=bench -c user.email=bench@example.org commit -qm files; git repack -qd --window 0";
const DATABASE: &str = "pgbench -qi";

struct Job {
    name: &'static str,
    protocol: Protocol,
    prepare: &'static str,
    command: &'static str,
}

const fn job(name: &'static str, protocol: Protocol, prepare: &'static str, command: &'static str) -> Job {
    Job { name, protocol, prepare, command }
}

const SCP: &str = "scp -F ssh_config $SERVER:$FILES/file .";
const RSYNC: &str = "rsync -r $SERVER:$FILES/tree .";
const SMALL_SMB_FILES: Job = job("SMB, 20 files of 10 kB", Protocol::Smb, SMALL_FILES, "smb 'cd tree; prompt; mget *'");
const QUERIES: Job = job("PostgreSQL, 100 queries", Protocol::Postgres, "true", "seq -f 'select %g;' 100 | psql");

const JOBS: [Job; 7] = [
    job("scp, 10 MB", Protocol::Ssh, FILE, SCP),
    job("rsync, 10 MB in 200 files", Protocol::Ssh, TREE, RSYNC),
    job("git clone, 10 MB", Protocol::Ssh, REPOSITORY, "git clone -q $SERVER:$FILES/git"),
    job("SMB, 10 MB", Protocol::Smb, FILE, "smb 'get file'"),
    job("pg_dump, 10 MB", Protocol::Postgres, DATABASE, "pg_dump"),
    SMALL_SMB_FILES,
    QUERIES,
];

struct Remedy {
    job: Job,
    profile: Profile,
    name: &'static str,
    command: &'static str,
}

const REMEDIES: [Remedy; 8] = [
    Remedy {
        job: job("SSH, 100 MB at 60 Mbit/s and 600 ms", Protocol::Ssh, LARGE_FILE, "$SSH $SERVER cat $FILES/file"),
        profile: WIDE,
        name: "Four connections with a quarter each",
        command: "seq 0 25 75 | xargs -P 4 -I {} $SSH $SERVER dd if=$FILES/file bs=1MB skip={} count=25",
    },
    Remedy {
        job: job("scp, 20 files of 10 kB", Protocol::Ssh, SMALL_FILES, "scp -F ssh_config -r $SERVER:$FILES/tree ."),
        profile: LOSSLESS,
        name: "`rsync -r`",
        command: RSYNC,
    },
    Remedy {
        job: job("rsync, 20 MB of repetitive text", Protocol::Ssh, TEXT, "rsync $SERVER:$FILES/file ."),
        profile: LOSSLESS,
        name: "`rsync -z`",
        command: "rsync -z $SERVER:$FILES/file .",
    },
    Remedy {
        job: job("HTTP/2 download, 10 MB", Protocol::Http2, FILE, "nghttp -n http://$SERVER/file"),
        profile: LOSSLESS,
        name: "Larger windows: `nghttp -w 22 -W 22`",
        command: "nghttp -n -w 22 -W 22 http://$SERVER/file",
    },
    Remedy {
        job: job("HTTP/2 upload through nginx, 10 MB", Protocol::Http2, FILE, "curl2 -T files/file http://$SERVER/in"),
        profile: LOSSLESS,
        name: "`http2_body_preread_size 4m`",
        command: "curl2 -T files/file http://$SERVER:81/in",
    },
    Remedy {
        job: job("gRPC, 80 calls", Protocol::Grpc, "true", "calls call --calls 80"),
        profile: LOSSLESS,
        name: "Eight callers at once",
        command: "calls call --callers 8 --calls 10",
    },
    Remedy {
        job: SMALL_SMB_FILES,
        profile: LOSSLESS,
        name: "Five copies at once",
        command: r#"for n in 0 1 2 3 4; do smb "cd tree; prompt; mget ?$n ?$((n + 5))" & done; wait; ls $(seq -w 0 19)"#,
    },
    Remedy { job: QUERIES, profile: LOSSLESS, name: "One batch", command: r#"psql -c "$(seq -f 'select %g;' 100)""# },
];

/// One cell of a table.
struct Run<'a> {
    job: &'a Job,
    command: &'a str,
    profile: Profile,
    has_arctic: bool,
}

/// Returns the number of measurements that failed.
pub(crate) fn run(plan: &Plan) -> Result<usize> {
    let mut runs = vec![];
    for job in &JOBS {
        let ways = [(LOSSY, false), (LOSSY, true), (LOSSLESS, false)];
        runs.extend(ways.map(|(profile, has_arctic)| Run { job, command: job.command, profile, has_arctic }));
    }
    for Remedy { job, profile, command, .. } in &REMEDIES {
        runs.extend([job.command, command].map(|command| Run { job, command, profile: *profile, has_arctic: true }));
    }

    println!("{}; {LOSSY}", table::machine()?);
    let results = schedule::run(&runs, plan.processors(), |_| LOAD, measure);

    let mut verdicts = Verdicts::default();
    let mut cells = runs.iter().zip(results).map(|(run, result)| {
        let cell = result.as_ref().map_or("failed".to_owned(), |time| format!("{:.1} s", time.as_secs_f64()));
        verdicts.attempt(run.job.name, |_| result.map(drop));
        cell
    });

    table::print_head_of("Job", &["Plain routing", "Arctic", "Plain routing without loss"]);
    for job in &JOBS {
        table::print_row(job.name, cells.by_ref().take(3));
    }
    table::print_head_of("Job", &["Remedy", "Before", "After"]);
    for remedy in &REMEDIES {
        table::print_row(remedy.job.name, [remedy.name.to_owned()].into_iter().chain(cells.by_ref().take(2)));
    }

    verdicts.print();
    Ok(verdicts.failures)
}

fn measure(run: &Run) -> Result<Duration> {
    let sites = TwoSites::build(Lab::new("jobs")?, run.profile, 1)?;
    let cluster = run.has_arctic.then(|| Cluster::form(&sites, &Grant::default())).transpose()?;
    if let Some(cluster) = &cluster {
        serve_with(&cluster.operator, &["--transport", "auto"], &[SERVER_NET])?;
        wait_for_route(&sites.london, SERVER_NET)?;
    }

    let server = Server::start(&sites, run.job.protocol, SERVER)?;
    time(&server, &sites.server, run.job.prepare)?;
    time(&server, &sites.client, run.command)
}

fn time(server: &Server, host: &Host, command: &str) -> Result<Duration> {
    let began = Instant::now();
    let status = server.spawn_client(host, command)?.wait(TIME_MAX)?;
    ensure!(status.is_some_and(|status| status.success()), "`{command}` failed: {}", server.shell.last_message());
    Ok(began.elapsed())
}
