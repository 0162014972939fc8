//! The trace of a run of harness B: every log event of every crate except `h2`, at every level, in order, as text.

use sha2::{Digest, Sha256};
use std::{
    cell::RefCell,
    fmt::{self, Write as _},
    path::PathBuf,
    sync::Once,
};
use tracing::{Event, Subscriber, field::Visit};
use tracing_subscriber::{Layer, layer::Context, layer::SubscriberExt, registry::LookupSpan};

thread_local! {
    static CURRENT: RefCell<Option<Trace>> = const { RefCell::new(None) };
}

/// The trace lines of one run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trace {
    lines: Vec<String>,
}

impl Trace {
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Returns the SHA-256 hash of the trace's lines, in hexadecimal.
    pub fn digest(&self) -> String {
        let hash = self.lines.iter().fold(Sha256::new(), |hash, line| hash.chain_update(line).chain_update(b"\n"));
        hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Writes the trace to a file under `target/sim`, and returns the file's path.
    pub(crate) fn save(&self, scenario: &str, seed: u64, name: &str) -> PathBuf {
        let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../target/sim/{scenario}.{seed}"));
        let file = dir.join(name);
        if let Err(e) = std::fs::create_dir_all(&dir).and_then(|()| std::fs::write(&file, self.lines.join("\n"))) {
            eprintln!("cannot save the trace: {e}");
        }
        file
    }

    /// Panics if the two traces differ. The message shows the first difference and the command that reproduces it.
    pub fn assert_equal(&self, other: &Trace, scenario: &str, seed: u64) {
        let common = self.lines.iter().zip(&other.lines).take_while(|(a, b)| a == b).count();
        if common == self.lines.len() && common == other.lines.len() {
            return;
        }
        let at = |t: &Trace| t.lines.get(common).cloned().unwrap_or_else(|| "(end)".to_owned());
        panic!(
            "SIM NOT DETERMINISTIC  {scenario}\nseed        {seed}\nline        {common}\nfirst       {}\nsecond      {}\n\
             traces      {} {}\n{}",
            at(self),
            at(other),
            self.save(scenario, seed, "first.log").display(),
            other.save(scenario, seed, "second.log").display(),
            reproduce(scenario, seed)
        );
    }
}

fn reproduce(scenario: &str, seed: u64) -> String {
    format!("reproduce   SIM_SEED={seed} cargo test -p sim {scenario} -- --nocapture")
}

/// Runs `f` and returns its trace. If `f` panics, the trace is saved to a file whose path is printed.
pub(crate) fn recorded(scenario: &str, seed: u64, f: impl FnOnce()) -> Trace {
    install();
    CURRENT.set(Some(Trace::default()));
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(f));
    let trace = CURRENT.take().unwrap_or_default();
    if let Err(panic) = outcome {
        let file = trace.save(scenario, seed, "trace.log");
        eprintln!(
            "SIM FAILED  {scenario}\nseed        {seed}\ntrace       {}\n{}",
            file.display(),
            reproduce(scenario, seed)
        );
        std::panic::resume_unwind(panic);
    }
    trace
}

/// Adds a line to the current run's trace that describes an action of the test itself, such as an injected fault.
pub fn record(line: impl fmt::Display) {
    push(format!("scenario {line}"));
}

/// Runs `f`, sorts the trace lines that it produces, and sets their timestamps to 0, so that the trace stays
/// deterministic. Outside a simulated host, turmoil derives timestamps from the real clock, so they would vary between
/// runs.
pub(crate) fn unordered(f: impl FnOnce()) {
    let lines = || CURRENT.with_borrow(|trace| trace.as_ref().map_or(0, |t| t.lines.len()));
    let before = lines();
    f();
    CURRENT.with_borrow_mut(|trace| {
        if let Some(trace) = trace {
            for line in &mut trace.lines[before..] {
                let text = line.trim_start().split_once(' ').map_or("", |(_, text)| text);
                *line = format!("{:>12} {text}", 0);
            }
            trace.lines[before..].sort();
        }
    });
}

fn is_recording() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

fn push(line: String) {
    let at = turmoil::sim_elapsed().map_or(0, |t| t.as_micros());
    CURRENT.with_borrow_mut(|trace| {
        if let Some(trace) = trace {
            trace.lines.push(format!("{at:>12} {line}"));
        }
    });
}

/// Installs one global `tracing` subscriber for the life of the process. `tracing` caches call sites globally, so a
/// subscriber per test would lose lines.
fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let subscriber = tracing_subscriber::registry().with(Capture);
        tracing::subscriber::set_global_default(subscriber).expect("the simulator owns the global subscriber");
    });
}

struct Capture;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Capture {
    /// Leaves out HTTP/2, which logs many lines for each frame.
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        !metadata.target().starts_with("h2")
    }

    fn on_new_span(&self, attrs: &tracing::span::Attributes<'_>, id: &tracing::Id, ctx: Context<'_, S>) {
        if !is_recording() {
            return;
        }
        let mut text = Text(String::new());
        // A span without a parent hides the span of its host, so it repeats the host's name, which is that span's first field.
        if let Some(host) = ctx.lookup_current().filter(|_| attrs.is_root()).and_then(|span| span.scope().last()) {
            text.0.extend(host.extensions().get::<Text>().and_then(|fields| fields.0.split_inclusive(' ').next()));
        }
        attrs.record(&mut text);
        if let Some(span) = ctx.span(id) {
            span.extensions_mut().insert(text);
        }
    }

    fn on_event(&self, event: &Event<'_>, ctx: Context<'_, S>) {
        if !is_recording() {
            return;
        }
        if event.metadata().target().starts_with("turmoil") && event.metadata().name().contains("step") {
            return;
        }
        let mut text = Text(String::new());
        event.record(&mut text);
        let mut scope = String::new();
        for span in ctx.event_scope(event).into_iter().flatten() {
            let fields = span.extensions().get::<Text>().map(|t| t.0.clone()).unwrap_or_default();
            let _ = write!(scope, "{}{{{fields}}} ", span.name());
        }
        push(format!("{} {} {scope}{}", event.metadata().level(), event.metadata().target(), text.0));
    }
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        // Scratch directories have random names, which must not appear in the trace.
        let value = value.split_once("/.tmp").and_then(|(_, name)| name.get(6..)).unwrap_or(&value);
        let _ = write!(self.0, "{}={value} ", field.name());
    }
}
