//! Confirmation prompts (cli.md §2), which list what will be removed and then ask `[y/N]`. The CLI never prompts
//! without a terminal.

use crate::cli::{
    args::Globals,
    errors::{CliError, Exit},
};
use std::io::{self, BufRead, IsTerminal, Write};

/// Returns whether the operator has to confirm a change, which is not needed with `--yes` or `--dry-run`. If
/// confirmation is needed but the CLI cannot prompt, fails with a usage error that names `--yes`.
pub(crate) fn must_ask(globals: &Globals) -> Result<bool, CliError> {
    if globals.yes || globals.dry_run {
        return Ok(false);
    }
    if globals.no_input || !io::stdin().is_terminal() {
        return Err(CliError::new(
            Exit::Usage,
            "CONFIRMATION_REQUIRED",
            "this command requires confirmation: pass --yes",
        ));
    }
    Ok(true)
}

/// Prompts on stderr, and returns an error unless the operator enters "y" or "yes".
pub(crate) fn confirm(question: &str, removals: &[String]) -> Result<(), CliError> {
    ask(&mut io::stdin().lock(), &mut io::stderr().lock(), question, removals)
}

fn ask(input: &mut impl BufRead, output: &mut impl Write, question: &str, removals: &[String]) -> Result<(), CliError> {
    let failed = |e: io::Error| CliError::internal(format!("cannot ask for confirmation: {e}"));
    let removals =
        if removals.is_empty() { String::new() } else { format!("This removes:\n  {}\n", removals.join("\n  ")) };
    write!(output, "{removals}{question} [y/N] ").and_then(|()| output.flush()).map_err(failed)?;
    let mut answer = String::new();
    input.read_line(&mut answer).map_err(failed)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::new(Exit::General, "ABORTED", "aborted, nothing was changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_what_is_removed_and_accepts_only_yes() {
        let answer = |text: &str| {
            let mut shown = Vec::new();
            let result = ask(&mut text.as_bytes(), &mut shown, "Delete peer tokyo?", &["service a".to_owned()]);
            (result.is_ok(), String::from_utf8(shown).unwrap())
        };
        assert_eq!(answer("y\n"), (true, "This removes:\n  service a\nDelete peer tokyo? [y/N] ".to_owned()));
        assert!(answer("YES\n").0);
        for no in ["", "\n", "n\n", "yess\n", "q"] {
            assert!(!answer(no).0, "{no:?}");
        }
    }

    #[test]
    fn the_yes_flag_skips_the_prompt_and_no_input_makes_it_an_error() {
        let globals = |yes, no_input| Globals { yes, no_input, ..Globals::default() };
        assert_eq!(must_ask(&globals(true, true)), Ok(false));
        let error = must_ask(&globals(false, true)).unwrap_err();
        assert_eq!(error.exit, Exit::Usage);
        assert!(error.text.contains("--yes"));
    }
}
