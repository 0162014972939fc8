//! Formats log lines and writes them to standard output without blocking on the reader (operations.md §3). Each line is
//! a JSON object with `ts`, `level`, `msg`, and the fields of the event and of its spans.

use crate::env::{Clock, SystemClock};
use arctic_core::model::{PeerId, lock};
use serde_json::{Map, Value};
use std::{
    fmt, fs,
    io::{self, Write},
    mem,
    os::unix::fs::MetadataExt,
    sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};
use tracing::{
    Event, Level, Metadata, Span, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields, MakeWriter,
        format::{JsonFields, Writer},
    },
    registry::LookupSpan,
};

/// The maximum size of the buffered log lines. Further lines are dropped and counted.
const WAITING_MAX_BYTES: usize = 1 << 20;
/// The longest time that the process waits at exit for its buffered log lines to be read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A log writer that buffers lines and writes them from its own thread.
#[derive(Clone, Default)]
pub struct Output {
    shared: Arc<Shared>,
    /// Whether the log goes to the systemd journal, which takes each line's priority from a prefix (sd-daemon(3)).
    is_journal: bool,
}

/// The writer for the log lines of one event.
pub struct Lines {
    output: Output,
    priority: &'static [u8],
}

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    text: Vec<u8>,
    dropped: u64,
    /// Whether the writer thread is currently writing lines that it has taken from the buffer.
    is_writing: bool,
}

/// The log output of this process.
static OUTPUT: OnceLock<Output> = OnceLock::new();

/// Returns the span of a task that deals with one peer. It has the level `error`, so that it
/// exists whatever the log's level is. It has no parent, because the task may outlive the request that started it.
pub fn peer_span(peer: PeerId) -> Span {
    tracing::error_span!(parent: None, "peer", %peer)
}

/// Waits until the buffered log lines are written, or until the flush times out.
pub fn flush() {
    if let Some(output) = OUTPUT.get() {
        output.flush(FLUSH_TIMEOUT);
    }
}

impl Output {
    /// Starts logging to standard output. A panic hook flushes the lines that were logged before a panic.
    pub fn start() -> Self {
        let output = Self { is_journal: is_journal(), ..OUTPUT.get_or_init(|| Self::to(io::stdout())).clone() };
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            flush();
            previous_hook(panic);
        }));
        output
    }

    fn to(mut out: impl Write + Send + 'static) -> Self {
        let output = Self::default();
        let taken = output.clone();
        std::thread::spawn(move || {
            loop {
                taken.pass_on(&mut out);
            }
        });
        output
    }

    fn pass_on(&self, out: &mut impl Write) {
        let idle = |waiting: &mut Waiting| waiting.text.is_empty();
        let mut waiting = self.shared.changed.wait_while(self.waiting(), idle).unwrap_or_else(PoisonError::into_inner);
        let (text, dropped) = (mem::take(&mut waiting.text), mem::take(&mut waiting.dropped));
        waiting.is_writing = true;
        drop(waiting);
        // If writing the log fails, there is nowhere to report the error.
        drop(out.write_all(&text).and_then(|()| out.flush()));
        if dropped > 0 {
            tracing::warn!(dropped, "some log lines were dropped because the log was not being read");
        }
        self.waiting().is_writing = false;
        self.shared.changed.notify_all();
    }

    fn flush(&self, timeout: Duration) {
        let busy = |waiting: &mut Waiting| waiting.is_writing || !waiting.text.is_empty();
        drop(self.shared.changed.wait_timeout_while(self.waiting(), timeout, busy));
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        lock(&self.shared.waiting)
    }
}

/// Returns whether systemd has connected standard output to the journal (systemd.exec(5)).
fn is_journal() -> bool {
    let Some(stream) = std::env::var_os("JOURNAL_STREAM") else { return false };
    fs::metadata("/proc/self/fd/1").is_ok_and(|out| stream == *format!("{}:{}", out.dev(), out.ino()))
}

/// Each call to `write` must pass one complete log line.
impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut waiting = self.output.waiting();
        if waiting.text.len() + self.priority.len() + line.len() > WAITING_MAX_BYTES {
            waiting.dropped += 1;
        } else {
            waiting.text.extend_from_slice(self.priority);
            waiting.text.extend_from_slice(line);
        }
        drop(waiting);
        self.output.shared.changed.notify_all();
        Ok(line.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Output {
    type Writer = Lines;
    fn make_writer(&'a self) -> Lines {
        Lines { output: self.clone(), priority: b"" }
    }
    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Lines {
        let priority: &[u8] = match *event.level() {
            _ if !self.is_journal => b"",
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        Lines { priority, ..self.make_writer() }
    }
}

/// The format of the JSON log. It includes the fields of spans if the layer stores them as [`JsonFields`].
pub struct JsonLines;

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut fields = Fields(Map::new());
        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            let stored = extensions.get::<FormattedFields<JsonFields>>();
            fields.0.extend(stored.and_then(|text| serde_json::from_str::<Map<_, _>>(text).ok()).unwrap_or_default());
        }
        event.record(&mut fields);
        let message = fields.0.remove("message").unwrap_or_default();
        let mut line = Map::new();
        line.insert("ts".into(), SystemClock::new().unix().to_string().into());
        line.insert("level".into(), event.metadata().level().as_str().to_ascii_lowercase().into());
        line.insert("msg".into(), message);
        line.extend(fields.0);
        writeln!(writer, "{}", Value::Object(line))
    }
}

struct Fields(Map<String, Value>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name().into(), format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().into(), value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().into(), value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().into(), value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().into(), value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use tracing_subscriber::layer::SubscriberExt;

    #[derive(Clone, Default)]
    struct Kept(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Kept {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl<'a> MakeWriter<'a> for Kept {
        type Writer = Kept;
        fn make_writer(&'a self) -> Kept {
            self.clone()
        }
    }

    #[test]
    fn a_line_is_one_json_object_whatever_the_message_contains() {
        let kept = Kept::default();
        let layer = tracing_subscriber::fmt::layer().event_format(JsonLines).with_writer(kept.clone());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::info!(component = "fwmgr", rules = 3u64, "say \"hi\"\nthere");
        });
        let text = String::from_utf8(kept.0.lock().unwrap().clone()).unwrap();
        let line: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(text.lines().count(), 1);
        assert_eq!((&line["level"], &line["msg"]), (&"info".into(), &"say \"hi\"\nthere".into()));
        assert_eq!((&line["component"], &line["rules"]), (&"fwmgr".into(), &3.into()));
    }

    #[test]
    fn a_line_has_the_fields_of_its_spans_unless_it_sets_them_itself() {
        let kept = Kept::default();
        let layer = tracing_subscriber::fmt::layer().fmt_fields(JsonFields::new()).event_format(JsonLines);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer.with_writer(kept.clone())), || {
            let _request = tracing::error_span!("request", request_id = %"req_1", source = "outer").entered();
            let _peer = tracing::error_span!("peer", peer = %"peer_2").entered();
            tracing::info!(source = "inner", "done");
        });
        let line: Value = serde_json::from_slice(&kept.0.lock().unwrap()).unwrap();
        assert_eq!(["msg", "request_id", "peer", "source"].map(|key| &line[key]), ["done", "req_1", "peer_2", "inner"]);
    }

    #[test]
    fn lines_for_the_journal_start_with_their_priority() {
        let kept = Kept::default();
        let output = Output { is_journal: true, ..Output::to(kept.clone()) };
        let layer = tracing_subscriber::fmt::layer().event_format(JsonLines).with_writer(output.clone());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::error!("bad");
            tracing::info!("good");
        });
        output.flush(Duration::from_secs(60));
        let text = String::from_utf8(kept.0.lock().unwrap().clone()).unwrap();
        let priorities: Vec<&str> = text.lines().map(|line| line.split('{').next().unwrap()).collect();
        assert_eq!(priorities, ["<3>", "<6>"], "{text}");
    }

    /// A writer that blocks until the test lets it proceed, like a pipe that nobody reads.
    struct Pipe(mpsc::Receiver<()>, Kept);

    impl io::Write for Pipe {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _hung_up = self.0.recv();
            self.1.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn logging_never_blocks_on_the_reader_and_dropped_lines_are_counted() {
        let (read, pipe) = mpsc::channel();
        let kept = Kept::default();
        let output = Output::to(Pipe(pipe, kept.clone()));
        let mut log = output.make_writer();
        let line = [b'x'; 1024];
        let (mut lines, fit) = (0, WAITING_MAX_BYTES / line.len());
        while output.waiting().dropped < 5 {
            log.write_all(&line).unwrap();
            lines += 1;
        }
        assert!(lines <= 2 * fit + 5, "{lines}");
        output.flush(Duration::from_millis(1));
        drop(read);
        output.flush(Duration::from_secs(60));
        assert_eq!(kept.0.lock().unwrap().len(), (lines - 5) * line.len());
    }
}
