//! Records who used the links, hour by hour (operations.md §4).

mod attribution;
mod counted;
mod files;
mod recorder;
mod summary;
#[cfg(test)]
mod tests;

pub(super) use recorder::Recorder;
pub use summary::{Group, UsageAnswer, UsageQuery};

use arctic_api_types::queries::Dimension;
use arctic_core::model::{Account, Accounts, Mono, Tally, UnixTime, lock};
use files::Files;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

const KEPT_HOURS: u64 = 35 * 24;
/// A host counts as busy once this many bytes of its traffic are missing from the saved record.
const SAVE_BYTES: u64 = 10_000_000;
/// The time between two saves of the record while the host is busy.
const SAVE_AFTER: Duration = Duration::from_secs(5 * 60);
/// The time between two saves of the record while the host is not busy.
const IDLE_SAVE_AFTER: Duration = Duration::from_secs(6 * 60 * 60);
/// The most hours that wait in memory while the disk refuses writes.
const UNSAVED_MAX: usize = 48;

/// The bytes of one sample or of one hour.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Period {
    accounts: Accounts,
    /// All that the agent has exchanged with its peers, by uplink. The name is empty for traffic that took no named one.
    wire: BTreeMap<String, u64>,
    /// What each uplink's interface has counted.
    totals: BTreeMap<String, u64>,
}

impl Period {
    fn add(&mut self, other: &Self) {
        other.accounts.iter().for_each(|(account, bytes)| self.accounts.add(account.clone(), bytes));
        for (sums, more) in [(&mut self.wire, &other.wire), (&mut self.totals, &other.totals)] {
            more.iter().for_each(|(uplink, bytes)| *sums.entry(uplink.clone()).or_default() += bytes);
        }
    }

    fn bytes(&self) -> u64 {
        self.wire.values().sum::<u64>().max(self.totals.values().sum())
    }

    fn without_addresses(mut self) -> Self {
        for (account, bytes) in std::mem::take(&mut self.accounts).iter() {
            self.accounts.add(Account { client: None, destination: None, ..account.clone() }, bytes);
        }
        self
    }
}

pub struct UsageRecord {
    files: Files,
    hides_clients: AtomicBool,
    state: Mutex<State>,
    /// What the connections of the control plane have carried since the last sample.
    counted: Mutex<Accounts>,
}

#[derive(Default)]
struct State {
    /// The keys are hours since 1970.
    unsaved: BTreeMap<u64, Period>,
    saved_at: Option<Mono>,
    /// The uplinks' counters at the last sample. The next sample records how much they have grown.
    tallies: BTreeMap<String, Tally>,
    has_new_tallies: bool,
}

fn hour_of(time: UnixTime) -> u64 {
    time.as_secs() / 3600
}

impl UsageRecord {
    pub fn open(data_dir: &Path) -> Self {
        let files = Files(data_dir.join("usage"));
        Self {
            state: Mutex::new(State { tallies: files.tallies(), ..State::default() }),
            files,
            hides_clients: false.into(),
            counted: Mutex::default(),
        }
    }

    pub(crate) fn hide_clients(&self) {
        self.hides_clients.store(true, Relaxed);
    }

    pub fn has_clients(&self) -> bool {
        !self.hides_clients.load(Relaxed)
    }

    fn permitted(&self, period: Period) -> Period {
        if self.has_clients() { period } else { period.without_addresses() }
    }

    pub fn add(&self, now: UnixTime, mut sample: Period, tallies: impl IntoIterator<Item = (String, Tally)>) {
        let mut state = lock(&self.state);
        for (uplink, tally) in tallies {
            let before = state.tallies.insert(uplink.clone(), tally).unwrap_or(tally);
            let is_renewed = tally.renews_at > before.renews_at;
            sample.totals.insert(
                uplink,
                tally.bytes.checked_sub(before.bytes).unwrap_or(if is_renewed { tally.bytes } else { 0 }),
            );
            state.has_new_tallies = true;
        }
        // Move bytes that were counted while the clock was far off, as after a boot without a clock battery, to the current hour.
        state
            .unsaved
            .extract_if(.., |hour, _| hour.abs_diff(hour_of(now)) > KEPT_HOURS)
            .for_each(|(_, misdated)| sample.add(&misdated));
        if sample != Period::default() {
            state.unsaved.entry(hour_of(now)).or_default().add(&self.permitted(sample));
        }
        if state.unsaved.len() > UNSAVED_MAX {
            state.unsaved.pop_first();
        }
    }

    /// Saves the record if a save is due or `must_save` is set. Hours that cannot be written stay in memory for the next save.
    pub fn save(&self, now: Mono, must_save: bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        let is_busy = state.unsaved.values().map(Period::bytes).sum::<u64>() >= SAVE_BYTES;
        if now - *state.saved_at.get_or_insert(now) < if is_busy { SAVE_AFTER } else { IDLE_SAVE_AFTER } && !must_save {
            return Ok(());
        }
        state.saved_at = Some(now);
        while let Some(oldest) = state.unsaved.first_entry() {
            self.files.add(*oldest.key(), oldest.get())?;
            oldest.remove();
        }
        if std::mem::take(&mut state.has_new_tallies) {
            self.files.set_tallies(&state.tallies)?;
        }
        Ok(())
    }

    /// Answers a query. This reads up to a thousand small files.
    pub fn query(&self, query: &UsageQuery) -> UsageAnswer {
        let (state, mut summary) = (lock(&self.state), summary::Summary::new(query));
        let mut hours = self.files.hours();
        hours.extend(state.unsaved.keys());
        for hour in hours
            .into_iter()
            .filter(|hour| *hour >= hour_of(query.since) && UnixTime::from_secs(hour * 3600) < query.until)
        {
            let mut period = self.files.read(hour);
            state.unsaved.get(&hour).into_iter().for_each(|unsaved| period.add(unsaved));
            summary.add(hour, &self.permitted(period));
        }
        summary.finish()
    }

    pub(crate) fn largest_clients(&self, uplink: &str, since: UnixTime) -> Vec<String> {
        let filter = Account { uplink: Some(uplink.to_owned()), ..Account::default() };
        let UsageAnswer { groups, .. } =
            self.query(&UsageQuery { since, until: UnixTime::MAX, by: vec![Dimension::Client], filter, limit: 3 });
        groups.iter().filter_map(|group| Some(group.account.client?.to_string())).collect()
    }
}
