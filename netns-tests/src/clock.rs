//! Shifts or stops the wall clock for one program, with a library that the program loads through `LD_PRELOAD`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Builds an `LD_PRELOAD` library that adds `seconds` to the wall clock of the program that loads it.
pub fn off_by(directory: &Path, seconds: i64) -> Result<PathBuf> {
    build(directory, &format!("clock{seconds}"), &format!("now->tv_sec += {seconds};"))
}

/// A fake wall clock that a test can stop, so that a date is not reached before the test is ready for it. Peers reject
/// the requests of an agent whose clock has been stopped for more than a minute.
pub struct Stoppable {
    pub library: PathBuf,
    /// The file that stops the fake clock: while it exists, the clock reports the file's modification time.
    marker: PathBuf,
}

impl Stoppable {
    pub fn build(directory: &Path) -> Result<Stoppable> {
        let marker = directory.join("clock-is-stopped");
        let change = format!("struct stat marker; if (stat({marker:?}, &marker) == 0) *now = marker.st_mtim;");
        Ok(Stoppable { library: build(directory, "stoppable-clock", &change)?, marker })
    }

    pub fn stop(&self) -> Result<()> {
        File::create(&self.marker).map(drop).context("stopping the clock")
    }

    /// Makes the stopped fake clock jump to the real time and run normally again.
    pub fn resume(&self) -> Result<()> {
        fs::remove_file(&self.marker).context("resuming the clock")
    }
}

/// Compiles a `clock_gettime` that runs the C statements `change` on each reading of the wall clock.
fn build(directory: &Path, name: &str, change: &str) -> Result<PathBuf> {
    let text = format!(
        r"#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {{
    int failed = syscall(SYS_clock_gettime, clock, now), error = errno;
    if (!failed && clock == CLOCK_REALTIME) {{ {change} }}
    errno = error;
    return failed;
}}
"
    );
    crate::preload::compile(directory, name, &text)
}
