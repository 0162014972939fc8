//! The list that the benchmark prints below a WAN profile's tables. It shows the performance goals that were met or
//! missed and the measurements that failed.

use std::fmt::Display;

use anyhow::Result;
use serde_json::Value;

const DECIMALS_MAX: usize = 6;

#[derive(Default)]
pub(crate) struct Verdicts {
    lines: Vec<String>,
    pub failures: usize,
}

impl Verdicts {
    /// Records a performance goal as met if the measured value `found` is at least `bound`, and as missed otherwise.
    /// Records nothing if `found` is `None`, which means that the value was not measured.
    pub(crate) fn at_least(&mut self, goal: impl Display, found: Option<f64>, bound: f64) {
        self.lines.extend(found.map(|found| compared(found >= bound, goal, found, ">=", bound)));
    }

    pub(crate) fn at_most(&mut self, goal: impl Display, found: Option<f64>, bound: f64) {
        self.lines.extend(found.map(|found| compared(found <= bound, goal, found, "<=", bound)));
    }

    pub(crate) fn none(&mut self, goal: impl Display, count: Option<f64>) {
        self.lines.extend(count.map(|count| format!("{}: {goal}: {count} (= 0)", label(count == 0.0))));
    }

    pub(crate) fn equal(&mut self, goal: impl Display, found: &Value, expected: &str) {
        self.lines.push(format!("{}: {goal}: {found} (= {expected})", label(found == expected)));
    }

    /// Records a circumstance that makes a result less reliable.
    pub(crate) fn warn(&mut self, text: impl Display) {
        self.lines.push(format!("warning: {text}"));
    }

    /// Returns the lines of the benchmark's report that list missed performance goals and failed measurements.
    pub(crate) fn unmet(&self) -> impl Iterator<Item = &str> {
        self.lines.iter().map(String::as_str).filter(|line| !line.starts_with(label(true)))
    }

    /// Appends a remark to the latest line of the benchmark's report, which describes a performance goal or a failed
    /// measurement.
    pub(crate) fn remark(&mut self, text: impl Display) {
        if let Some(line) = self.lines.last_mut() {
            *line = format!("{line}; {text}");
        }
    }

    /// Runs a measurement. If it fails, the failure is listed and the benchmark continues, because it may already have
    /// run for an hour.
    pub(crate) fn attempt(&mut self, what: impl Display, measure: impl FnOnce(&mut Verdicts) -> Result<()>) {
        if let Err(error) = measure(self) {
            self.lines.push(format!("failed: {what}: {error:#}"));
            self.failures += 1;
        }
    }

    pub(crate) fn print(&self) {
        if !self.lines.is_empty() {
            println!("\n- {}", self.lines.join("\n- "));
        }
    }
}

fn compared(is_met: bool, goal: impl Display, found: f64, sign: &str, bound: f64) -> String {
    let is_precise_enough =
        |&decimals: &usize| is_met || format!("{found:.decimals$}") != format!("{bound:.decimals$}");
    let decimals = (2..DECIMALS_MAX).find(is_precise_enough).unwrap_or(DECIMALS_MAX);
    format!("{}: {goal}: {found:.decimals$} ({sign} {bound:.decimals$})", label(is_met))
}

fn label(is_met: bool) -> &'static str {
    if is_met { "met" } else { "missed" }
}
