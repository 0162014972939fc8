//! Keeps the latest log lines in memory for API clients. A subscriber may request a more verbose level than the agent
//! logs. Those extra lines are generated only while it is subscribed, and are written nowhere else.

use super::log::JsonLines;
use arctic_core::model::{OrderBy, lock};
use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{
        Arc, LazyLock, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::sync::watch;
use tracing::{Level, Metadata, Subscriber, level_filters::LevelFilter, subscriber::Interest};
use tracing_subscriber::{
    Layer, fmt,
    fmt::{MakeWriter, format::JsonFields},
    layer::{Context, Filter},
    registry::LookupSpan,
};

/// The size limit of each of the two in-memory log buffers. One holds the regular log lines, and the other holds the
/// more verbose lines that API clients have requested.
const KEPT_MAX_BYTES: usize = 1 << 20;
/// The log levels from least to most verbose.
pub const LEVELS: [Level; 5] = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE];

/// The recent log lines of this process.
static RECENT: LazyLock<Recent> = LazyLock::new(Recent::default);

#[derive(Debug)]
pub struct Line {
    /// The log line's sequence number, which starts at 1 in each process.
    pub number: u64,
    pub level: Level,
    /// The log line as a JSON object.
    pub text: String,
}

#[derive(Default)]
pub struct Recent {
    kept: Mutex<Kept>,
    newest: watch::Sender<u64>,
    /// The index in [`LEVELS`] of the most verbose log level that is currently kept in memory.
    taken: AtomicUsize,
}

#[derive(Default)]
struct Kept {
    /// The index in [`LEVELS`] of the agent's configured log level.
    own: usize,
    raised: Vec<usize>,
    lines: Ring,
    beyond: Ring,
}

#[derive(Default)]
struct Ring {
    lines: VecDeque<Arc<Line>>,
    bytes: usize,
}

/// A guard that keeps a more verbose log level enabled until it is dropped.
pub struct LevelGuard(&'static Recent, usize);

pub fn recent() -> &'static Recent {
    &RECENT
}

/// Returns a tracing layer that keeps recent lines in memory, for a log with the configured `level`.
pub fn layer<S>(level: Level) -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let recent = recent();
    recent.kept().own = place(level);
    recent.update_recorded_level();
    let layer = fmt::layer().fmt_fields(JsonFields::new()).event_format(JsonLines);
    layer.with_writer(recent).with_filter(RecordedLevel(recent))
}

fn place(level: Level) -> usize {
    LEVELS.iter().position(|known| *known == level).unwrap_or_default()
}

impl Recent {
    /// Returns a watch channel with the sequence number of the latest log line.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Returns the agent's configured log level.
    pub fn level(&self) -> Level {
        LEVELS[self.kept().own]
    }

    /// Returns the log lines in memory that follow line `number` and are no more verbose than `level`.
    pub fn after(&self, number: u64, level: Level) -> Vec<Arc<Line>> {
        let kept = self.kept();
        let rings = [&kept.lines, &kept.beyond].into_iter().flat_map(|ring| {
            let first = ring.lines.partition_point(|line| line.number <= number);
            ring.lines.range(first..)
        });
        let mut lines: Vec<_> = rings.filter(|line| line.level <= level).cloned().collect();
        lines.order_by_key(|line| line.number);
        lines
    }

    pub fn raise_to(&'static self, level: Level) -> LevelGuard {
        let place = place(level);
        self.kept().raised.push(place);
        self.update_recorded_level();
        LevelGuard(self, place)
    }

    fn record(&self, level: Level, text: &[u8]) {
        let mut kept = self.kept();
        let number = *self.newest.borrow() + 1;
        let text = String::from_utf8_lossy(text).trim_end().to_owned();
        let is_own = place(level) <= kept.own;
        let ring = if is_own { &mut kept.lines } else { &mut kept.beyond };
        ring.bytes += text.len();
        ring.lines.push_back(Arc::new(Line { number, level, text }));
        while ring.bytes > KEPT_MAX_BYTES
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.text.len();
        }
        self.newest.send_replace(number);
    }

    /// Recomputes which log level is kept in memory, from the configured level and the levels that subscribers have
    /// requested.
    fn update_recorded_level(&self) {
        let mut kept = self.kept();
        let most = kept.raised.iter().copied().fold(kept.own, usize::max);
        if kept.raised.is_empty() {
            kept.beyond = Ring::default();
        }
        let changed = self.taken.swap(most, Relaxed) != most;
        drop(kept);
        if changed {
            tracing::callsite::rebuild_interest_cache();
        }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        lock(&self.kept)
    }
}

impl Drop for LevelGuard {
    fn drop(&mut self) {
        let Self(recent, place) = self;
        let mut kept = recent.kept();
        if let Some(at) = kept.raised.iter().position(|raised| raised == place) {
            kept.raised.swap_remove(at);
        }
        drop(kept);
        recent.update_recorded_level();
    }
}

struct RecordedLevel(&'static Recent);

impl RecordedLevel {
    /// Returns whether a log event is kept in memory. As in the main log, third-party crates contribute only warnings
    /// and errors.
    fn takes(&self, of: &Metadata<'_>) -> bool {
        let level = LEVELS[self.0.taken.load(Relaxed)];
        *of.level() <= if of.target().starts_with("arctic") { level } else { level.min(Level::WARN) }
    }
}

impl<S> Filter<S> for RecordedLevel {
    fn enabled(&self, of: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        self.takes(of)
    }
    fn callsite_enabled(&self, of: &'static Metadata<'static>) -> Interest {
        if self.takes(of) { Interest::always() } else { Interest::never() }
    }
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LEVELS[self.0.taken.load(Relaxed)].into())
    }
}

/// The writer for the log line of one event.
pub struct OneLine(&'static Recent, Level);

impl Write for OneLine {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.record(self.1, line);
        Ok(line.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for &'static Recent {
    type Writer = OneLine;
    fn make_writer(&'a self) -> OneLine {
        OneLine(self, Level::ERROR)
    }
    fn make_writer_for(&'a self, event: &Metadata<'_>) -> OneLine {
        OneLine(self, *event.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt;

    fn messages(recent: &Recent, level: Level) -> Vec<String> {
        let message =
            |line: &Arc<Line>| serde_json::from_str::<serde_json::Value>(&line.text).unwrap()["msg"].to_string();
        recent.after(0, level).iter().map(message).collect()
    }

    #[test]
    fn verbose_lines_are_kept_only_while_a_subscriber_requests_them() {
        let recent: &'static Recent = Box::leak(Box::default());
        recent.kept().own = place(Level::INFO);
        recent.update_recorded_level();
        let layer = fmt::layer().event_format(JsonLines).with_writer(recent).with_filter(RecordedLevel(recent));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::debug!("early");
            tracing::info!("one");
            let guard = recent.raise_to(Level::DEBUG);
            let other = recent.raise_to(Level::WARN);
            tracing::debug!("two");
            tracing::trace!("never");
            tracing::warn!(target: "other", "three");
            tracing::info!(target: "other", "never");
            drop(other);
            assert_eq!(messages(recent, Level::DEBUG), ["\"one\"", "\"two\"", "\"three\""]);
            assert_eq!(messages(recent, Level::INFO), ["\"one\"", "\"three\""]);
            drop(guard);
            tracing::debug!("late");
        });
        assert_eq!(messages(recent, Level::TRACE), ["\"one\"", "\"three\""]);
    }

    #[test]
    fn old_lines_are_dropped_and_debug_lines_do_not_evict_regular_lines() {
        let recent = Recent::default();
        recent.kept().own = place(Level::INFO);
        recent.record(Level::INFO, b"first\n");
        (0..3000).for_each(|_| recent.record(Level::DEBUG, &[b'x'; 1000]));
        let lines = recent.after(0, Level::TRACE);
        assert_eq!(lines[0].text, "first");
        assert_eq!(lines.len(), 1 + KEPT_MAX_BYTES / 1000);
        assert_eq!((lines[1].number, lines.last().unwrap().number), (3002 - lines.len() as u64 + 1, 3001));
        (0..3000).for_each(|_| recent.record(Level::INFO, &[b'x'; 1000]));
        assert!(recent.after(0, Level::INFO).iter().all(|line| line.text != "first"));
    }
}
