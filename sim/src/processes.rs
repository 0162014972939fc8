//! Runs the same seeds in two processes, to check that per-process values such as hash seeds and memory addresses do
//! not affect a run.

use std::{
    collections::BTreeMap,
    ops::Range,
    process::{Child, Command, Stdio},
};

/// The environment variable that tells a child process to print the digest of each seed's run, so that two processes
/// can be compared.
const CHILD: &str = "SIM_PRINT_DIGESTS";
const LINE: &str = "sim-digest";

/// Runs the calling test in two child processes at once, and panics unless `digest` gives both the same result for
/// every seed. `test` is the test's path within its binary. The digest may cover a trace or any other reproducible
/// output.
pub fn equal_in_two_processes(test: &str, seeds: Range<u64>, digest: impl Fn(u64) -> String) {
    let seeds: Vec<u64> = crate::chosen_seeds(seeds).collect();
    if std::env::var_os(CHILD).is_some() {
        for seed in seeds {
            println!("{LINE} {seed} {}", digest(seed));
        }
        return;
    }
    let [first, second] = [start(test), start(test)].map(digests_of);
    let missing: Vec<&u64> = seeds.iter().filter(|seed| !first.contains_key(*seed)).collect();
    assert!(
        missing.is_empty(),
        "no digest was printed for seeds {missing:?}; check that {test} is the name of this test"
    );
    let differing: Vec<&u64> = seeds.iter().filter(|seed| first[*seed] != second[*seed]).collect();
    assert!(
        differing.is_empty(),
        "SIM NOT DETERMINISTIC  {test}\nseeds       {differing:?} differ between two processes"
    );
}

fn start(test: &str) -> Child {
    let program = std::env::current_exe().expect("the path of the test binary is known");
    let mut command = Command::new(program);
    command.args([test, "--exact", "--nocapture", "--test-threads=1"]).env(CHILD, "1");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("the test binary can be started again")
}

fn digests_of(child: Child) -> BTreeMap<u64, String> {
    let output = child.wait_with_output().expect("the child ends");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "the test failed in the child process:\n{text}");
    // The test harness may already have printed something on the same line.
    let lines = text.lines().filter_map(|line| line.split_once(LINE)?.1.trim().split_once(' '));
    lines.filter_map(|(seed, digest)| Some((seed.parse().ok()?, digest.to_owned()))).collect()
}
