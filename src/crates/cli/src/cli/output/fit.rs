//! Wraps text to the width of a terminal. Output for a pipe keeps one line for each statement, so that it can be searched.

/// The fewest columns that a wrapped cell gets. With less space, its continuation lines begin further left.
const CELL_MIN: usize = 30;
/// The words after which the rest of a line is a command. It is never wrapped, so that it can be copied.
const BEFORE_COMMAND: [&str; 4] = ["Fix: ", "run: ", "with: ", "one: "];

pub(crate) fn fit(text: &str, width: Option<usize>) -> String {
    let Some(width) = width else { return text.to_owned() };
    text.split('\n').map(|line| fit_line(line, width)).collect::<Vec<_>>().join("\n")
}

pub(crate) fn fits(text: &str, width: Option<usize>) -> bool {
    width.is_none_or(|width| text.lines().all(|line| columns(line) <= width))
}

fn columns(text: &str) -> usize {
    text.chars().count()
}

fn fit_line(line: &str, width: usize) -> String {
    let indent = line.len() - line.trim_start_matches(' ').len();
    if columns(line) <= width || line[indent..].starts_with("arctic ") {
        return line.to_owned();
    }
    match BEFORE_COMMAND.iter().filter_map(|words| Some(line.find(words)? + words.len())).min() {
        Some(at) if line[indent..at] == *BEFORE_COMMAND[0] => line.to_owned(),
        Some(at) => format!("{}\n{:indent$}  {}", wrap(line[..at].trim_end(), width), "", &line[at..]),
        None => wrap(line, width),
    }
}

/// Breaks a line between words. In a table, the continuation lines begin below the last cell that leaves enough space.
fn wrap(line: &str, width: usize) -> String {
    let cells = line.match_indices("  ").map(|(at, _)| line.len() - line[at..].trim_start_matches(' ').len());
    let start = cells.take_while(|at| columns(&line[..*at]) + CELL_MIN <= width).last().unwrap_or(0);
    wrap_after(&line[..start], &line[start..], columns(&line[..start]), width)
}

/// Appends `text` to `head`, and breaks it between words. The continuation lines begin after `indent` spaces.
pub(crate) fn wrap_after(head: &str, text: &str, indent: usize, width: usize) -> String {
    let mut out = head.to_owned();
    let mut column = columns(head);
    for word in text.split_inclusive(' ') {
        if column > indent && word != " " && column + columns(word.trim_end()) > width {
            out = format!("{}\n{:indent$}", out.trim_end(), "");
            column = indent;
        }
        out += word;
        column += columns(word);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_cell_continues_below_itself() {
        let line = "WARN  path.api  the peer tokyo has not responded for a minute\n";
        let expected = "WARN  path.api  the peer tokyo has not responded\n                for a minute\n";
        assert_eq!(fit(line, Some(50)), expected);
        assert_eq!(fit(line, None), line);
    }

    #[test]
    fn a_command_stays_whole() {
        let fix = "      Fix: nft add rule inet filter forward accept";
        assert_eq!(fit(fix, Some(20)), fix);
        assert_eq!(fit("  arctic up --join inv_0123456789", Some(20)), "  arctic up --join inv_0123456789");
        assert_eq!(
            fit("To add a route, run: arctic routes add", Some(30)),
            "To add a route, run:\n  arctic routes add"
        );
    }
}
