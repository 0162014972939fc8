//! Regression seeds, which are seeds that once failed. The files in `sim/seeds` only grow, and a sweep runs them first.

use std::path::PathBuf;

/// One line of a seed file: the name of a scenario, or `chaos`, and a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownSeed {
    pub run_kind: String,
    pub seed: u64,
}

/// Reads the seeds in `sim/seeds/<name>.txt`, oldest first. An error names the file and any line that does not have the
/// form `SCENARIO SEED # reason`.
pub fn known_seeds(name: &str) -> Result<Vec<KnownSeed>, String> {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("seeds/{name}.txt"));
    let text = std::fs::read_to_string(&file).map_err(|e| format!("cannot read {}: {e}", file.display()))?;
    read(&text).map_err(|line| format!("{}: expected a scenario and a seed in the line {line:?}", file.display()))
}

fn read(text: &str) -> Result<Vec<KnownSeed>, String> {
    let mut known = Vec::new();
    for line in text.lines() {
        let entry = line.split('#').next().unwrap_or_default().trim();
        if entry.is_empty() {
            continue;
        }
        let parts: Vec<&str> = entry.split_whitespace().collect();
        let &[run_kind, seed] = parts.as_slice() else { return Err(line.to_owned()) };
        let seed = seed.parse().map_err(|_| line.to_owned())?;
        known.push(KnownSeed { run_kind: run_kind.to_owned(), seed });
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_comments_and_rejects_malformed_lines() {
        let known = |run_kind: &str, seed| KnownSeed { run_kind: run_kind.to_owned(), seed };
        assert_eq!(read("# remark\n\nchaos 7 # why\nsplit 9\n"), Ok(vec![known("chaos", 7), known("split", 9)]));
        for line in ["chaos", "7", "chaos x", "chaos 7 8"] {
            assert_eq!(read(&format!("chaos 1\n{line}")), Err(line.to_owned()));
        }
        assert!(known_seeds("no-such-file").is_err());
    }

    #[test]
    fn both_harnesses_have_regression_seeds() {
        for name in ["tickless", "turmoil"] {
            assert!(!known_seeds(name).expect("a valid seed file").is_empty());
        }
    }
}
