//! `scripts/demo --simulate` compares Arctic's transport with models of TCP in virtual time, which needs no privileges.

use arctic_links::{Link, Profile, Transfer, plain_tcp};
use clap::Parser;
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(10);

#[derive(Parser)]
#[command(about = "Simulate a download over a long-distance link, with and without Arctic")]
struct Arguments {
    /// WAN profile: continent, ocean, lossy, satellite or bursty
    #[arg(long, default_value = "ocean", value_parser = profile)]
    profile: Profile,
    /// Random seed for the WAN's packet loss
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// In virtual time, a link without a rate would be infinitely fast.
fn profile(name: &str) -> Result<Profile, String> {
    let has_rate = |profile: &Profile| profile.rate_mbps.is_some();
    Profile::named(name).filter(has_rate).ok_or_else(|| {
        let names: Vec<_> = Profile::ALL.into_iter().filter(has_rate).map(|profile| profile.name).collect();
        format!("a simulated profile must be one of {}", names.join(", "))
    })
}

fn main() {
    let Arguments { profile, seed } = Arguments::parse();
    let link =
        Link { name: profile.name.to_owned(), down: profile.conditions(), up: profile.conditions(), trace: None };
    println!("Simulated WAN: {profile}");
    println!("Each row is one download, for {} s of virtual time.\n", WINDOW.as_secs());

    let cubic = plain_tcp::cubic_mbps(&link, WINDOW, seed);
    let print_row = |path, sender, mbps: f64| println!("{path:<16} {sender:<36} {mbps:>8.1} {:>7.1}x", mbps / cubic);
    println!("{:<16} {:<36} {:>8} {:>8}", "Simulated path", "Sender", "Mbit/s", "Speedup");
    print_row("without Arctic", "a model of cubic", cubic);
    print_row("without Arctic", "a model of bbr with large buffers", plain_tcp::bbr_mbps(&link, WINDOW, seed));

    let arctic = Transfer::new(&link, seed).run(WINDOW).mbps;
    print_row("through Arctic", "the real code of kcp", arctic);

    println!("\nIn this simulation, Arctic is {:.1} times as fast as cubic, the Linux default.", arctic / cubic);
    println!("It leaves out the kernel and the processor's limits. docs/benchmarks.md has measurements.");
}
