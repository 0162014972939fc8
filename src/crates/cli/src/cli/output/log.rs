//! Writes warnings, hints, progress and traces to stderr.

use crate::cli::{
    args::{ColorWhen, Globals},
    errors::one_line_of,
};
use std::io::{self, IsTerminal, Write};

/// A warning can end with commands for a firewall, which must not be cut.
const WARNING_MAX_CHARS: usize = 8000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Quiet,
    Normal,
    Verbose,
    Debug,
}

#[derive(Clone, Copy)]
pub(crate) struct Log {
    level: Level,
    trace: bool,
    pub color: bool,
}

impl Log {
    pub(crate) fn new(globals: &Globals, color_wanted: Option<bool>) -> Self {
        let level = match globals {
            Globals { debug: true, .. } => Level::Debug,
            Globals { verbose: true, .. } => Level::Verbose,
            Globals { quiet: true, .. } => Level::Quiet,
            _ => Level::Normal,
        };
        Self { level, trace: globals.trace, color: wants_color(globals, color_wanted) }
    }
    /// Prints a warning, even with `-q`.
    pub(crate) fn warn(&self, text: &str) {
        write_line(&fitted(&format!("Warning: {}", one_line_of(text, WARNING_MAX_CHARS))));
    }
    /// Prints each warning from an agent's response.
    pub(crate) fn warn_all<'a>(&self, warnings: impl IntoIterator<Item = &'a String>) {
        warnings.into_iter().for_each(|warning| self.warn(warning));
    }
    /// Prints a hint or a progress message, unless `-q` is given.
    pub(crate) fn hint(&self, text: &str) {
        if self.level > Level::Quiet {
            write_line(&fitted(text));
        }
    }
    pub(crate) fn verbose(&self, text: &str) {
        if self.level >= Level::Verbose {
            write_line(text);
        }
    }
    pub(crate) fn debug(&self, text: &str) {
        if self.level >= Level::Debug {
            write_line(&format!("debug: {text}"));
        }
    }
    /// Prints `--trace` output. `text` is called only if tracing is enabled.
    pub(crate) fn trace(&self, text: impl FnOnce() -> String) {
        if self.trace {
            write_line(text().trim_end());
        }
    }
}

/// Returns whether stderr should be colored. The operator's preference overrides `NO_COLOR`, as <https://no-color.org>
/// specifies.
fn wants_color(globals: &Globals, preferred: Option<bool>) -> bool {
    let variable = |name: &str| std::env::var_os(name).unwrap_or_default();
    match globals.color {
        _ if globals.no_color => false,
        ColorWhen::Never => false,
        ColorWhen::Always => true,
        ColorWhen::Auto => {
            let wanted = preferred.unwrap_or_else(|| variable("NO_COLOR").is_empty());
            wanted && variable("TERM") != "dumb" && io::stderr().is_terminal()
        }
    }
}

fn fitted(text: &str) -> String {
    super::fit::fit(text, terminal_size::terminal_size_of(io::stderr()).map(|(width, _)| usize::from(width.0)))
}

/// Writes a line to stderr and ignores errors, because a closed stderr should not fail the command.
fn write_line(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}
