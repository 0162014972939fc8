//! `scripts/sweep --links` runs the session over many links in virtual time, and lists those on which it does worst.
//! `scripts/sweep --sessions` runs it under random faults.

use arctic_links::{
    CallQuality, Crowd, CrowdOutcome, Divided, FlowCase, FlowComparison, Link, Office, Outcome, Sender, SharedLine,
    Timeline, Transfer, mesh, moves,
};
use clap::Parser;
use std::{
    collections::BTreeMap,
    num::NonZero,
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

/// A link has collapsed if its worst run reaches less than this share of its median run.
const COLLAPSE: f64 = 0.8;

#[derive(Parser)]
#[command(name = "scripts/sweep --links", about = "Run kcp over many links in virtual time, and list the worst cases")]
struct Options {
    /// The number of generated links
    #[arg(long, default_value = "1000")]
    generated: u64,
    /// The seed of the first generated link, or the first seed of --sessions or --moves
    #[arg(long, default_value = "1")]
    from: u64,
    /// Also run the named links, which have one impairment each
    #[arg(long)]
    named: bool,
    /// Also run these recorded links
    #[arg(long, value_name = "FILE", num_args = 1..)]
    trace: Vec<PathBuf>,
    /// Let 2 to 20 senders share each generated link, and compare their loss with that of as many BBR flows
    #[arg(long, conflicts_with_all = ["named", "trace"])]
    shared: bool,
    /// Run a call beside transfers in generated offices instead, and list the calls that suffer most
    #[arg(long, conflicts_with_all = ["trace", "shared"])]
    office: bool,
    /// Compare downloads, streams, games, calls and mixtures inside UDP with plain routing instead
    #[arg(long, group = "cases", conflicts_with_all = ["shared", "office", "timeline"])]
    flows: bool,
    /// Run a transfer beside other people's pages and transfers on an office's line instead
    #[arg(long, group = "cases", conflicts_with_all = ["trace", "shared", "office", "timeline", "sessions", "seconds"])]
    neighbours: bool,
    /// Run a download whose provider has one narrow link or throttles old flows instead, and measure what port trials cost
    #[arg(long, conflicts_with_all = ["named", "trace", "shared", "office", "cases", "timeline", "sessions", "runs", "seconds"])]
    divided: bool,
    /// Run only the cases of --flows or --neighbours whose name contains this text
    #[arg(long, value_name = "TEXT", default_value = "", requires = "cases")]
    only: String,
    /// Run the sessions of two sites and two relays under random faults and attacks instead
    #[arg(long, group = "faults", conflicts_with_all = ["generated", "named", "trace", "shared", "office", "flows", "runs", "seconds", "up_to", "worst"])]
    sessions: bool,
    /// Move streams to TCP connections and back under crashes, reloads and outages instead, and check every byte
    #[arg(long, group = "faults", conflicts_with_all = ["generated", "named", "trace", "shared", "office", "cases", "timeline", "runs", "seconds", "up_to", "worst"])]
    moves: bool,
    /// The number of seeds for --sessions or --moves. A single seed prints its history
    #[arg(long, default_value = "1000", requires = "faults")]
    seeds: u64,
    /// The number of runs on each link, each with another seed for loss and jitter
    #[arg(long, default_value = "1")]
    runs: NonZero<u64>,
    /// The length of each run
    #[arg(long, default_value = "30")]
    seconds: NonZero<u64>,
    /// Skip the links that are faster than this, which take the most time to simulate
    #[arg(long, value_name = "MBPS", default_value = "1000")]
    up_to: f64,
    /// The number of links to list
    #[arg(long, default_value = "20")]
    worst: usize,
    /// Draw the mode, the rate and the window of the download on the first selected link or office instead
    #[arg(long, conflicts_with_all = ["shared", "sessions"])]
    timeline: bool,
}

/// The runs on one link, from the lowest throughput to the highest.
struct Runs<'a>(&'a Link, Vec<Outcome>);

impl Runs<'_> {
    fn median(&self) -> &Outcome {
        &self.1[self.1.len() / 2]
    }

    /// Returns the throughput of the worst run, as a share of that of the median run.
    fn steadiness(&self) -> f64 {
        self.1[0].share / self.median().share
    }

    fn print(&self) {
        let (Runs(link, _), median) = (self, self.median());
        let [p50, p90] = median.added_delay.map(|delay| delay.as_millis());
        let (share, steadiness, sent) = (median.share * 100.0, self.steadiness(), median.sent_per_byte);
        println!("{share:5.1} % {steadiness:5.2} {p50:5} {p90:5} {sent:5.2}  {}: {link}", link.name);
    }
}

struct Comparison<'a> {
    crowd: &'a Crowd,
    kcp: CrowdOutcome,
    bbr: CrowdOutcome,
}

impl Comparison<'_> {
    fn margin(&self) -> f64 {
        self.bbr.loss_allowed() - self.kcp.loss
    }

    fn holds(&self) -> bool {
        self.margin() >= 0.0 && self.kcp.mtu_reductions == 0
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    if options.sessions {
        return report_sessions(&options);
    }
    if options.moves {
        return report_moves(&options);
    }
    if options.neighbours {
        return report_neighbours(&options);
    }
    if options.divided {
        return report_divided(&options);
    }
    if options.office {
        return report_offices(&options);
    }
    let mut links = if options.named && !options.flows { Link::impaired() } else { vec![] };
    for file in &options.trace {
        match Link::recorded(file) {
            Ok(link) => links.push(link),
            Err(error) => {
                eprintln!("Error: {}: {error}", file.display());
                return ExitCode::from(2);
            }
        }
    }
    let seeds = (0..options.generated).map(|n| options.from.wrapping_add(n));
    let time = Duration::from_secs(options.seconds.get());
    let is_selected = |link: &Link| link.capacity_bytes(time) * 8e-6 / time.as_secs_f64() <= options.up_to;
    if options.flows {
        let named = FlowCase::named().into_iter().filter(|_| options.named);
        let cases = named.chain(links.iter().flat_map(FlowCase::recorded)).chain(seeds.map(FlowCase::generated));
        let cases = Vec::from_iter(cases.filter(|case| is_selected(&case.link) && case.name.contains(&options.only)));
        return report_flows(run_all(&cases, |case| case.compare(1..=options.runs.get(), time)), options.worst);
    }
    links.extend(seeds.clone().map(Link::generated));
    links.retain(is_selected);
    if links.is_empty() {
        eprintln!("Error: no link is selected. Raise --generated or --up-to, or add --named or --trace.");
        return ExitCode::from(2);
    }
    if options.timeline {
        return draw(&links[0], &Timeline::of_transfer(Transfer::new(&links[0], 1), time));
    }
    let runs = || 1..=options.runs.get();
    if options.shared {
        let crowds = seeds.map(Crowd::generated).filter(|crowd| is_selected(&crowd.link));
        let cases: Vec<_> = crowds.flat_map(|crowd| runs().map(move |seed| (crowd.clone(), seed))).collect();
        let results = run_all(&cases, |(crowd, seed)| {
            let [kcp, bbr] = [Sender::Session, Sender::Bbr].map(|kind| crowd.run(&[kind], *seed, time));
            Comparison { crowd, kcp, bbr }
        });
        return report_shared(results, options.worst);
    }
    let results = run_all(&links, |link| {
        let mut outcomes: Vec<Outcome> = runs().map(|seed| Transfer::new(link, seed).run(time)).collect();
        outcomes.sort_by(|a, b| a.share.total_cmp(&b.share));
        Runs(link, outcomes)
    });
    report(results, options.worst)
}

fn draw(title: impl std::fmt::Display, timeline: &Timeline) -> ExitCode {
    print!("{title}\n\n{timeline}");
    ExitCode::SUCCESS
}

fn run_all<'a, C: Sync, R: Send>(cases: &'a [C], run: impl Fn(&'a C) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let work = || std::iter::from_fn(|| cases.get(next.fetch_add(1, Ordering::Relaxed))).map(&run).collect::<Vec<_>>();
    thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("every transfer is byte-exact")).collect()
    })
}

fn report_sessions(&Options { from, seeds, .. }: &Options) -> ExitCode {
    let results = run_all(&Vec::from_iter((0..seeds).map(|n| from.wrapping_add(n))), |seed| {
        let mesh::Outcome { history, recoveries, violation, .. } = mesh::run(*seed);
        if seeds == 1 {
            println!("{}", history.join("\n"));
        }
        if let Some(violation) = &violation {
            println!("{violation}; replay it with `scripts/sweep --sessions --from {seed} --seeds 1`");
        }
        (u64::from(violation.is_some()), recoveries)
    });
    let failed: u64 = results.iter().map(|(failed, _)| failed).sum();
    let mut recoveries = Vec::from_iter(results.into_iter().flat_map(|(_, recoveries)| recoveries));
    recoveries.sort();
    if let Some(last) = recoveries.len().checked_sub(1) {
        let [median, most, all] = [50, 99, 100].map(|percent| recoveries[last * percent / 100]);
        println!("Traffic flowed again after {median:?} in half of the faults, {most:?} in 99 %, and {all:?} in all.");
    }
    println!("{} passed, {failed} failed", seeds - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn report_moves(&Options { from, seeds, .. }: &Options) -> ExitCode {
    let results = run_all(&Vec::from_iter((0..seeds).map(|n| from.wrapping_add(n))), |seed| {
        let moves::Outcome { history, counts, violation } = moves::run(*seed);
        if seeds == 1 {
            println!("{}", history.join("\n"));
        }
        if let Some(violation) = &violation {
            println!("{violation}; replay it with `scripts/sweep --moves --from {seed} --seeds 1`");
        }
        (u64::from(violation.is_some()), counts)
    });

    let failed: u64 = results.iter().map(|(failed, _)| failed).sum();
    let mut totals = BTreeMap::<_, u64>::new();
    for (event, count) in results.into_iter().flat_map(|(_, counts)| counts) {
        *totals.entry(event).or_default() += count;
    }

    totals.iter().for_each(|(event, count)| println!("{count:8} {event}"));
    println!("{} passed, {failed} failed", seeds - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn report_offices(options: &Options) -> ExitCode {
    let generated = (0..options.generated).map(|n| Office::generated(options.from.wrapping_add(n)));
    let offices = Office::named().into_iter().filter(|_| options.named).chain(generated);
    let is_selected = |office: &Office| office.link.capacity_bytes(Duration::from_secs(80)) <= options.up_to * 1e7;
    let runs = |office: Office| (1..=options.runs.get()).map(move |seed| (office.clone(), seed));
    let cases: Vec<_> = offices.filter(is_selected).flat_map(runs).collect();
    if let Some((office, _)) = cases.first().filter(|_| options.timeline) {
        return draw(office, &Timeline::of_office(office, Duration::from_secs(options.seconds.get())));
    }
    let mut results = run_all(&cases, |(office, seed)| {
        let [loaded, idle] = [office, &office.with_only_the_call()].map(|mix| mix.run(*seed, options.seconds.get()));
        let call = CallQuality::compared(loaded.call, idle.call);
        (CallQuality::compared(idle.call, idle.call).score - call.score, call, loaded.shares, office)
    });
    results.sort_by(|a, b| b.0.total_cmp(&a.0));
    println!(
        "The columns are the call's score, how far that is below the idle link's, its added delay in ms (median and"
    );
    println!("99th percentile), and the transfers' shares of the link (up and down).\n");
    for (fall, CallQuality { score, median_ms, p99_ms, .. }, [up, down], office) in results.iter().take(options.worst) {
        println!("{score:4.2} {fall:5.2} {median_ms:4.0} {p99_ms:4.0} {up:5.2} {down:5.2}  {office}");
    }
    results.retain(|(.., office)| office.is_constant());
    let constant = results.len();
    results.retain(|(_, call, [up, down], _)| call.median_ms <= 15.0 && call.p99_ms <= 50.0 && up.min(*down) >= 0.75);
    println!("\nIn {} of {constant} runs on constant links, the delay and the shares meet their goals.", results.len());
    ExitCode::SUCCESS
}

fn report_neighbours(options: &Options) -> ExitCode {
    let generated = (0..options.generated).map(|n| SharedLine::generated(options.from.wrapping_add(n)));
    let cases: Vec<_> = (SharedLine::named().into_iter().filter(|_| options.named).chain(generated))
        .filter(|office| office.line.capacity_bytes(Duration::from_secs(80)) <= options.up_to * 1e7)
        .flat_map(SharedLine::variants)
        .filter(|office| office.to_string().contains(&options.only))
        .flat_map(|office| (1..=options.runs.get()).map(move |seed| (office.clone(), seed)))
        .collect();
    if cases.is_empty() {
        eprintln!("Error: no line is selected. Raise --generated or --up-to, change --only, or add --named.");
        return ExitCode::from(2);
    }

    let mut results = run_all(&cases, |(office, seed)| (office, office.run(*seed)));
    results.sort_by_cached_key(|(office, outcome)| (office.missed_goals(outcome).is_empty(), office.to_string()));
    println!(
        "The columns are Arctic's share of the line alone and beside pages, a page's time to that on the idle line, the"
    );
    println!(
        "shares of Arctic and of another transfer, the seconds until Arctic has recovered, and the missed goals.\n"
    );
    for (office, outcome) in results.iter().take(options.worst) {
        println!("{outcome}  [{}]  {office}", office.missed_goals(outcome).join(", "));
    }

    let met = results.iter().filter(|(office, outcome)| office.missed_goals(outcome).is_empty()).count();
    println!("\nIn {met} of {} runs, all goals are met.", results.len());
    ExitCode::SUCCESS
}

fn report_divided(options: &Options) -> ExitCode {
    // The rule takes effect at once, or else after about 30 s, so the last third shows whether the session has escaped.
    const SECONDS: u64 = 90;
    const JUDGED_FROM: usize = 60;
    let generated = (0..options.generated).map(|n| Divided::generated(options.from.wrapping_add(n)));
    let is_selected = |case: &Divided| case.link.capacity_bytes(Duration::from_secs(80)) <= options.up_to * 1e7;
    let cases = Vec::from_iter(generated.filter(is_selected));
    if cases.is_empty() {
        eprintln!("Error: no link is selected. Raise --generated or --up-to.");
        return ExitCode::from(2);
    }

    let mut results = run_all(&cases, |case| {
        let (divided, alike) = (case.run(1, SECONDS), case.control().run(1, SECONDS));
        let untried = case.control().run_without_trials(1, SECONDS);
        let escape = divided.mbps_from(JUDGED_FROM) / untried.mbps_from(JUDGED_FROM);
        ([escape, alike.mbps_from(0) / untried.mbps_from(0)], case)
    });
    println!(
        "The columns are the rate in the divided network, and the rate with trials where all flows are alike. Both"
    );
    println!("are shares of the rate without trials where all flows are alike.\n");
    results.sort_by(|a, b| a.0[0].total_cmp(&b.0[0]));
    results.iter().take(options.worst).for_each(|([escape, alike], case)| println!("{escape:5.2} {alike:6.3}  {case}"));

    println!("\nThe 1st, 10th, 50th, 90th and 99th percentiles of {} links:", results.len());
    for (column, name) in ["divided network", "all flows alike"].into_iter().enumerate() {
        let mut shares = Vec::from_iter(results.iter().map(|(shares, _)| shares[column]));
        shares.sort_by(f64::total_cmp);
        println!("{name:<16} {:7.3?}", [1, 10, 50, 90, 99].map(|percentile| shares[shares.len() * percentile / 100]));
    }
    ExitCode::SUCCESS
}

fn report_flows(mut results: Vec<FlowComparison>, worst: usize) -> ExitCode {
    if results.is_empty() {
        eprintln!(
            "Error: no flow is selected. Raise --generated or --up-to, change --only, or add --named or --trace."
        );
        return ExitCode::from(2);
    }
    results.sort_by(|a, b| b.harm().total_cmp(&a.harm()).then_with(|| a.case.name.cmp(&b.case.name)));
    println!(
        "The first column is the harm, which is above 1 if a flow misses a goal. The figures of plain routing are"
    );
    println!("in brackets, and a delay is the 99th percentile in one direction.\n");
    results.iter().take(worst).for_each(|result| println!("{result}"));
    println!(
        "\nFor each kind of flow, the cases that miss a goal, and the median share of the ideal rate on lossy links:"
    );
    let kind = |result: &FlowComparison| result.case.name.split('/').next().map(str::to_owned);
    results.sort_by_key(kind);
    for results in results.chunk_by(|a, b| kind(a) == kind(b)) {
        let lossy = results.iter().filter(|result| result.case.link.down.mean_loss() > 0.0 && result.ideal.mbps > 0.0);
        let mut shares = Vec::from_iter(lossy.map(|result| result.arctic.mbps / result.ideal.mbps));
        shares.sort_by(f64::total_cmp);
        let share = shares.get(shares.len() / 2).map(|share| format!("{share:.2}")).unwrap_or_default();
        let missed = results.iter().filter(|result| result.harm() > 1.0).count();
        println!("{:<20} {missed:4} of {:<4} {share}", kind(&results[0]).unwrap_or_default(), results.len());
    }
    println!("\nTo repeat a flow on the link generated-N, run `scripts/sweep --links --flows --from N --generated 1`.");
    ExitCode::SUCCESS
}

fn report_shared(mut results: Vec<Comparison>, worst: usize) -> ExitCode {
    results.sort_by(|a, b| a.holds().cmp(&b.holds()).then(a.margin().total_cmp(&b.margin())));
    println!("The columns are the loss at the bottleneck, the loss allowed, the share of the link's usable capacity,");
    println!("the slowest sender's part of an equal share, and how often a path MTU fell.\n");
    for Comparison { crowd, kcp, bbr } in results.iter().take(worst) {
        let [loss, allowed, share] = [kcp.loss, bbr.loss_allowed(), kcp.share()].map(|share| share * 100.0);
        println!("{loss:5.1} % {allowed:5.1} % {share:5.1} % {:5.2} {:3}  {crowd}", kcp.fairness(), kcp.mtu_reductions);
    }
    let failed = results.iter().filter(|result| !result.holds()).count();
    println!("\nIn {failed} of {} runs, kcp lost more than allowed or lowered an MTU.", results.len());
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn report(mut results: Vec<Runs>, worst: usize) -> ExitCode {
    results.sort_by(|a, b| a.median().share.total_cmp(&b.median().share).then_with(|| a.0.name.cmp(&b.0.name)));
    println!("The columns are the share of the link's usable capacity, the worst run divided by the median run,");
    println!(
        "the echo's added delay in ms (median and 90th percentile), and the bytes sent for each byte delivered.\n"
    );
    results.iter().take(worst).for_each(Runs::print);
    let percentiles = |name: &str, of: &dyn Fn(&Runs) -> f64| {
        let mut values: Vec<f64> = results.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        let at = [1, 10, 50, 90, 99].map(|percentile| values[values.len() * percentile / 100]);
        println!("{name:<32} {at:7.3?}");
    };
    println!("\nThe 1st, 10th, 50th, 90th and 99th percentiles of {} links:", results.len());
    percentiles("share of capacity", &|runs| runs.median().share);
    percentiles("median added delay in RTTs", &|runs| runs.median().added_delay[0].div_duration_f64(runs.0.rtt()));
    percentiles("bytes sent for each byte", &|runs| runs.median().sent_per_byte);
    results.retain(|runs| runs.steadiness() < COLLAPSE);
    if results.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("\nOn {} links, the worst run reached less than {COLLAPSE} of the median run:", results.len());
    results.iter().for_each(Runs::print);
    ExitCode::FAILURE
}
