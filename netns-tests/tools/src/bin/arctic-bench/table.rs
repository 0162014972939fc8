//! Prints the benchmark's results as Markdown tables.

use anyhow::Result;

use crate::figures::{Figure, Figures, Runs};
use crate::methods::Method;

pub(crate) struct Row<'a> {
    pub name: String,
    pub side: Side,
    pub figures: &'a Figures,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Side {
    Arctic,
    Rival,
    /// Marks a row of the benchmark's results as a direct connection over a plain veth pair, which shows the most that
    /// the machine can do. Such a row does not count as a rival of Arctic.
    Ceiling,
}

/// Returns one line that describes the Arctic version, the CPU and the kernel.
pub(crate) fn machine() -> Result<String> {
    let cpus = std::fs::read_to_string("/proc/cpuinfo")?;
    let named =
        |key: &str| cpus.lines().find_map(|l| l.strip_prefix(key)?.split_once(':').map(|(_, name)| name.trim()));
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let cores = std::thread::available_parallelism()?;
    let release = arctic_core::model::VERSION;
    let kernel = kernel.trim().split('-').next().unwrap_or_default().to_owned();
    Ok(format!("arctic {release}; {cores} cores ({}), Linux {kernel}", named("model name").unwrap_or("unknown")))
}

/// Prints the benchmark's results table without its empty columns, followed by Arctic's ratio to the best rival program
/// in each column.
pub(crate) fn print(columns: &[(&str, Figure)], rows: &[Row]) {
    let has = |row: &Row, figure| row.figures.runs(figure).is_some();
    let (titles, columns): (Vec<&str>, Vec<Figure>) =
        columns.iter().copied().filter(|(_, figure)| rows.iter().any(|row| has(row, *figure))).unzip();
    if columns.is_empty() {
        return;
    }
    print_head(&titles);
    let line = |name: &str, cell: &dyn Fn(Figure) -> Option<String>| {
        let cells: Vec<_> = columns.iter().map(|figure| cell(*figure)).collect();
        if cells.iter().any(Option::is_some) {
            print_row(name, cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
        }
    };
    for row in rows {
        line(&row.name, &|figure| cell(row.figures, figure));
    }
    line("*best rival*", &|figure| Some(best_rival(rows, figure)?.0.to_owned()));
    for row in rows.iter().filter(|row| row.side == Side::Arctic) {
        line(&format!("*{} / best rival*", row.name), &|figure| {
            let ratio = row.figures.median(figure)? / best_rival(rows, figure)?.1;
            ratio.is_finite().then(|| format!("{ratio:.2}"))
        });
    }
}

/// Prints a table without its empty columns, in which every cell has the spread of its runs.
pub(crate) fn print_spreads(columns: &[(&str, Figure)], rows: &[(Method, Figures)]) {
    let is_measured = |(_, figure): &(&str, Figure)| rows.iter().any(|(_, figures)| figures.runs(*figure).is_some());
    let (titles, columns): (Vec<&str>, Vec<Figure>) = columns.iter().copied().filter(is_measured).unzip();
    print_head(&titles);
    for (method, figures) in rows {
        print_row(&method.name(), columns.iter().map(|figure| spread_of(figures, *figure)));
    }
}

pub(crate) fn spread_of(figures: &Figures, figure: Figure) -> String {
    figures.runs(figure).map_or("-".to_owned(), with_spread)
}

pub(crate) fn print_head(titles: &[&str]) {
    print_head_of("method", titles);
}

/// Prints the head of a table whose first column has the title `rows`.
pub(crate) fn print_head_of(rows: &str, titles: &[&str]) {
    println!("\n| {rows} | {} |\n|---|{}", titles.join(" | "), "--:|".repeat(titles.len()));
}

pub(crate) fn print_row(name: &str, cells: impl IntoIterator<Item = String>) {
    println!("| {name} | {} |", Vec::from_iter(cells).join(" | "));
}

pub(crate) fn best_rival<'a>(rows: &'a [Row], figure: Figure) -> Option<(&'a str, f64)> {
    let rivals = rows.iter().filter(|row| row.side == Side::Rival);
    let found = rivals.filter_map(|row| Some((row.name.as_str(), row.figures.median(figure)?)));
    if figure.is_throughput() {
        found.max_by(|a, b| a.1.total_cmp(&b.1))
    } else {
        found.min_by(|a, b| a.1.total_cmp(&b.1))
    }
}

fn cell(figures: &Figures, figure: Figure) -> Option<String> {
    let runs = figures.runs(figure)?;
    let shown = if figure.is_throughput() { with_spread(runs) } else { number(runs.median()) };
    let failed = match figure {
        Figure::P99(load) => figures.median(Figure::Unanswered(load))?,
        _ => 0.0,
    };
    Some(if failed > 0.0 { format!("{shown}, {failed} unanswered") } else { shown })
}

pub(crate) fn with_spread(runs: &Runs) -> String {
    let median = number(runs.median());
    match runs.spread() {
        Some((least, most)) if least < most => format!("{median} ({}-{})", number(least), number(most)),
        _ => median,
    }
}

pub(crate) fn number(value: f64) -> String {
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.decimals$}")
}
