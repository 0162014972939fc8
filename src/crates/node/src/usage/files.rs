//! Stores each hour as a file of compressed JSON that fits in one disk block. A draining process adds to the same files.

use super::{KEPT_HOURS, Period};
use arctic_core::model::{OrderBy, Tally};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io::{self, BufReader, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::PathBuf,
};

const FILE_MAX_BYTES: usize = 4096;
/// The first hour of 2020. A clock that shows an earlier one has not been set.
const PLAUSIBLE_FROM: u64 = 438_288;
const ACCOUNTS_MAX: usize = 400;
const SUFFIX: &str = ".json.gz";
const TALLIES: &str = "uplinks.json";

pub(super) struct Files(pub PathBuf);

impl Files {
    pub(crate) fn hours(&self) -> BTreeSet<u64> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.strip_suffix(SUFFIX)?.parse::<u32>().ok())
            .map(u64::from)
            .collect()
    }

    fn path(&self, hour: u64) -> PathBuf {
        self.0.join(format!("{hour}{SUFFIX}"))
    }

    pub(crate) fn read(&self, hour: u64) -> Period {
        let read = File::open(self.path(hour))
            .and_then(|file| Ok(serde_json::from_reader(BufReader::new(GzDecoder::new(file)))?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %self.path(hour).display(), %error, "cannot read one hour of the usage record");
            }
            Period::default()
        })
    }

    pub(crate) fn add(&self, hour: u64, more: &Period) -> io::Result<()> {
        let (_lock, hours) = (self.lock()?, self.hours());
        let hour = if hour < PLAUSIBLE_FROM { hours.last().map_or(hour, |last| hour.max(*last)) } else { hour };
        let (mut period, mut count) = (self.read(hour), ACCOUNTS_MAX);
        period.add(more);
        let bytes = loop {
            period.accounts.shrink(count);
            let mut encoder = GzEncoder::new(vec![], Compression::default());
            encoder.write_all(&serde_json::to_vec(&period)?)?;
            match encoder.finish()? {
                bytes if bytes.len() <= FILE_MAX_BYTES || count == 0 => break bytes,
                _ => count = count * 4 / 5,
            }
        };
        // Two rules keep a wrong clock from deleting the record. Ages count from the 24th newest file at the latest, in case the
        // clock is ahead for less than a day. A file older than twice `KEPT_HOURS` does not expire, in case it is months ahead.
        let latest = hours.iter().rev().take(24).next_back().map_or(hour, |latest| hour.min(*latest));
        let has_expired = |old: u64| (KEPT_HOURS + 1..2 * KEPT_HOURS).contains(&latest.saturating_sub(old));
        let mut hours = Vec::from_iter(hours);
        hours.order_by_key(|other| other.abs_diff(hour));
        // The number of files is limited too, and those farthest from the current hour are deleted first.
        let is_dropped = |(nearer, other): &(usize, u64)| *nearer as u64 > KEPT_HOURS + 24 || has_expired(*other);
        hours.into_iter().enumerate().filter(is_dropped).try_for_each(|(_, old)| fs::remove_file(self.path(old)))?;
        self.replace(self.path(hour), &bytes)
    }

    /// Returns the saved counters of the uplinks. If the file is lost, only the bytes sent while no agent ran go uncounted.
    pub(crate) fn tallies(&self) -> BTreeMap<String, Tally> {
        fs::read(self.0.join(TALLIES)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    pub(crate) fn set_tallies(&self, tallies: &BTreeMap<String, Tally>) -> io::Result<()> {
        let _lock = self.lock()?;
        self.replace(self.0.join(TALLIES), &serde_json::to_vec(tallies)?)
    }

    fn lock(&self) -> io::Result<File> {
        let directory = File::open(&self.0)
            .or_else(|_| DirBuilder::new().mode(0o700).create(&self.0).and_then(|()| File::open(&self.0)))?;
        directory.lock().map(|()| directory)
    }

    fn replace(&self, path: PathBuf, bytes: &[u8]) -> io::Result<()> {
        let partial = self.0.join("new");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
        file.write_all(bytes)?;
        file.sync_data()?;
        fs::rename(partial, path)
    }
}
