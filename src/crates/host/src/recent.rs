//! The last lines of the log in memory, for who asks the agent for them. A listener may ask for more than the log of the
//! agent holds: such lines are made as long as it listens, and go nowhere else.

use super::log::JsonLines;
use arctic_core::model::lock;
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
    fmt::MakeWriter,
    layer::{Context, Filter},
    registry::LookupSpan,
};

/// Of the lines of the log, and again of those that were only asked for.
const KEPT_MAX_BYTES: usize = 1 << 20;
/// From the least to the most.
pub const LEVELS: [Level; 5] = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE];

/// That of the process.
static RECENT: LazyLock<Recent> = LazyLock::new(Recent::default);

#[derive(Debug)]
pub struct Line {
    /// From 1 at each start of the process.
    pub number: u64,
    pub level: Level,
    /// A JSON object.
    pub text: String,
}

#[derive(Default)]
pub struct Recent {
    kept: Mutex<Kept>,
    newest: watch::Sender<u64>,
    /// Place in [`LEVELS`] of what is taken now.
    taken: AtomicUsize,
}

#[derive(Default)]
struct Kept {
    /// Place in [`LEVELS`] of what the log holds.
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

/// Lines of a level are made as long as it lives.
pub struct LevelGuard(&'static Recent, usize);

pub fn recent() -> &'static Recent {
    &RECENT
}

/// Keeps the lines of a log of this level.
pub fn layer<S>(level: Level) -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let recent = recent();
    recent.kept().own = place(level);
    recent.retake();
    fmt::layer().event_format(JsonLines).with_writer(recent).with_filter(Taken(recent))
}

fn place(level: Level) -> usize {
    LEVELS.iter().position(|known| *known == level).unwrap_or_default()
}

impl Recent {
    /// The number of the last line; changes with each.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// The level of the log.
    pub fn level(&self) -> Level {
        LEVELS[self.kept().own]
    }

    /// Lines up to this level that are kept and came after the one of this number.
    pub fn after(&self, number: u64, level: Level) -> Vec<Arc<Line>> {
        let kept = self.kept();
        let rings = [&kept.lines, &kept.beyond].into_iter().flat_map(|ring| {
            let first = ring.lines.partition_point(|line| line.number <= number);
            ring.lines.range(first..)
        });
        let mut lines: Vec<_> = rings.filter(|line| line.level <= level).cloned().collect();
        lines.sort_by_key(|line| line.number);
        lines
    }

    pub fn raise_to(&'static self, level: Level) -> LevelGuard {
        let place = place(level);
        self.kept().raised.push(place);
        self.retake();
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

    /// What is taken follows from the log and all guards.
    fn retake(&self) {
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
        recent.retake();
    }
}

struct Taken(&'static Recent);

impl Taken {
    /// As the log does: of other crates only what goes wrong.
    fn takes(&self, of: &Metadata<'_>) -> bool {
        let level = LEVELS[self.0.taken.load(Relaxed)];
        *of.level() <= if of.target().starts_with("arctic") { level } else { level.min(Level::WARN) }
    }
}

impl<S> Filter<S> for Taken {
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

/// Takes the line of one event.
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
    fn more_than_the_log_holds_is_there_as_long_as_somebody_asks_for_it() {
        let recent: &'static Recent = Box::leak(Box::default());
        recent.kept().own = place(Level::INFO);
        recent.retake();
        let layer = fmt::layer().event_format(JsonLines).with_writer(recent).with_filter(Taken(recent));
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
    fn old_lines_are_forgotten_and_debugging_pushes_out_none_of_the_log() {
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
