//! `GET /v1/logs` (api.md §8), which streams the agent's log as server-sent events.

use crate::{
    answer::{ApiResult, invalid},
    listener::{self, Feed},
    request::Request,
};
use arctic_api_types::queries;
use arctic_host::recent::{LEVELS, LevelGuard, Recent, recent};
use tokio::sync::watch;
use tracing::Level;

struct Logs {
    recent: &'static Recent,
    level: Level,
    start: String,
    /// A guard that keeps the agent logging at the level that this client requested, until the client's log stream is
    /// closed.
    _raised: LevelGuard,
}

impl Feed for Logs {
    fn newest(&self) -> watch::Receiver<u64> {
        self.recent.newest()
    }
    fn after(&self, number: u64) -> Vec<(u64, Option<String>)> {
        let lines = self.recent.after(number, self.level).into_iter();
        lines
            .map(|line| (line.number, Some(format!("id: {}-{}\ndata: {}\n\n", self.start, line.number, line.text))))
            .collect()
    }
    /// Returns the line number after which a log stream resumes. Log lines do not survive a restart of the agent, so a
    /// client whose position dates from before the restart gets all retained lines.
    fn place_of(&self, start: &str, number: u64) -> Option<u64> {
        Some(if start == self.start { number } else { 0 })
    }
    fn lost(&self) -> &'static str {
        ""
    }
}

pub(crate) async fn listen(r: Request) -> ApiResult {
    let recent = recent();
    let queries::Logs { level, since } = r.query.read()?;
    let level = match level.as_deref() {
        None => recent.level(),
        Some(text) => {
            let known = LEVELS.into_iter().find(|level| level.as_str().eq_ignore_ascii_case(text));
            known.ok_or_else(|| invalid("parameter `level` must be error, warn, info, debug or trace"))?
        }
    };
    let start = r.node().start_id().to_owned();
    listener::listen(&r, since.as_deref(), Logs { recent, level, start, _raised: recent.raise_to(level) })
}
