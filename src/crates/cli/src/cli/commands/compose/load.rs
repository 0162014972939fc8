//! Loads a compose file: reads its text, substitutes variables, and reports every problem in it.

use crate::cli::{
    args::{EnvArg, Globals},
    commands::bootstrap,
    errors::{CliError, Exit},
    files,
    output::amounts::counted,
    wants_error_object,
};
use arctic_cluster::license::{LicenseDocument, grace_ends_at};
use arctic_compose::{ClusterFile, Diagnostic, Document, Rules, parse, read};
use arctic_host::env::{Clock, SystemClock};
use serde_json::{json, value::RawValue};
use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::{Path, PathBuf},
};

pub(crate) const LICENSE_EXPIRED: &str = "LICENSE_EXPIRED";

pub(crate) struct Loaded {
    /// The compose file's name as error messages show it.
    pub name: String,
    pub text: String,
    pub file: ClusterFile,
    pub warnings: Vec<Diagnostic>,
    /// The directory against which a relative license path in the compose file is resolved.
    pub directory: PathBuf,
}

pub(crate) fn name_of(path: &Path) -> String {
    if path.as_os_str() == "-" { "stdin".to_owned() } else { path.display().to_string() }
}

pub(crate) fn read_text(path: &Path) -> Result<String, CliError> {
    files::read_cluster_file(path).map_err(|e| {
        let error = CliError::new(Exit::General, "INVALID_REQUEST", format!("cannot read {}", name_of(path)));
        let error = error.with_fact("reason", e.to_string());
        if e.kind() == io::ErrorKind::NotFound { error.with_hint("arctic compose init") } else { error }
    })
}

pub(crate) fn document(globals: &Globals, path: &Path, text: &str) -> Result<Document, CliError> {
    parse(text).map_err(|found| invalid(globals, &name_of(path), text, &[found]))
}

/// Reads and validates a compose file and substitutes its variables. If the file is invalid, prints the diagnostics and
/// returns an error that counts them.
pub(crate) fn load(globals: &Globals, path: &Path, env: &EnvArg, rules: Rules) -> Result<Loaded, CliError> {
    load_text(globals, path, read_text(path)?, env, rules)
}

pub(crate) fn load_text(
    globals: &Globals,
    path: &Path,
    text: String,
    env: &EnvArg,
    rules: Rules,
) -> Result<Loaded, CliError> {
    let name = name_of(path);
    let variables = env.env_file.as_deref().map(variables_of).transpose()?.unwrap_or_default();
    let lookup = |name: &str| variables.get(name).cloned().or_else(|| std::env::var(name).ok());
    let document = document(globals, path, &text)?;
    match read(&document, rules, &lookup) {
        Ok((file, warnings)) => {
            let directory = path.parent().unwrap_or(Path::new(".")).to_owned();
            Ok(Loaded { name, text, file, warnings, directory })
        }
        Err(found) => Err(invalid(globals, &name, &text, &found)),
    }
}

/// Prints the errors and warnings about a compose file on stderr, unless JSON output is selected, in which case the
/// error object contains them.
pub(crate) fn show_findings(globals: &Globals, name: &str, text: &str, found: &[Diagnostic]) {
    if !wants_error_object(globals) {
        let shown: String = found.iter().map(|d| d.render(name, text)).collect();
        let _ = write!(io::stderr().lock(), "{shown}");
    }
}

pub(crate) fn invalid(globals: &Globals, name: &str, text: &str, found: &[Diagnostic]) -> CliError {
    show_findings(globals, name, text, found);
    let count = match found.iter().filter(|d| d.is_error()).count() {
        0 => counted(found.len(), "warning"),
        errors => counted(errors, "error"),
    };
    let text = format!("{name} is not valid: {count}");
    let mut error = CliError::invalid_file(text.clone());
    error.response = Some(Box::new(json!({"error": text, "code": "FILE_INVALID", "details": {"findings": found}})));
    error
}

/// Reads the license that a compose file names, without changing its bytes. The signature is not checked, because only
/// an agent can verify it.
pub(crate) fn read_license(file: &Path) -> Result<Box<RawValue>, CliError> {
    let license = bootstrap::read_license(file)?;
    let document = LicenseDocument::parse(license.get().as_bytes());
    let document = document.map_err(|e| bootstrap::unreadable(file, &e.reason()))?;
    let ended = grace_ends_at(document.expires_at());
    if ended <= SystemClock::new().unix() && !document.is_self_made() {
        return Err(CliError::new(Exit::Licensed, LICENSE_EXPIRED, "license has expired")
            .with_fact("file", file.display().to_string())
            .with_fact("grace period ended", ended.to_string()));
    }
    Ok(license)
}

/// Reads the `NAME=VALUE` lines of the file given with `--env-file`, and skips blank lines and comments.
fn variables_of(path: &Path) -> Result<BTreeMap<String, String>, CliError> {
    let text = files::read_input(path).map_err(|e| {
        CliError::new(Exit::General, "INVALID_REQUEST", "cannot read the env file")
            .with_fact(&path.display().to_string(), e.to_string())
    })?;
    let mut variables = BTreeMap::new();
    for (i, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.strip_prefix("export ").unwrap_or(line).split_once('=') else {
            return Err(CliError::usage(format!("line {} of the env file must have the form NAME=VALUE", i + 1)));
        };
        variables.insert(name.trim().to_owned(), value_of(value).to_owned());
    }
    Ok(variables)
}

/// Strips the quotes and the comment from a value in the `--env-file`. As in a shell, a comment starts at a `#` that
/// follows whitespace outside quotes.
fn value_of(text: &str) -> &str {
    let quoted = ['"', '\''].into_iter().find_map(|quote| {
        let inside = text.trim_start().strip_prefix(quote)?;
        let is_end = |rest: &str| rest.trim().is_empty() || rest.trim_start().starts_with('#');
        inside.match_indices(quote).find(|(at, _)| is_end(&inside[at + 1..])).map(|(at, _)| &inside[..at])
    });
    quoted.unwrap_or_else(|| {
        let comment = text.match_indices('#').find(|(at, _)| text[..*at].ends_with(char::is_whitespace));
        comment.map_or(text, |(at, _)| &text[..at]).trim()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_quoted_and_unquoted_values_from_an_env_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        std::fs::write(&path, "# c\n\nA=1\nexport B = \"x y\"\nC='a=b'\n").unwrap();
        let found = variables_of(&path).unwrap();
        let found: Vec<(&str, &str)> = found.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(found, [("A", "1"), ("B", "x y"), ("C", "a=b")]);
        std::fs::write(&path, "oops\n").unwrap();
        assert!(variables_of(&path).unwrap_err().text.contains("line 1"));
    }

    #[test]
    fn strips_a_trailing_comment_from_a_value() {
        for (text, value) in [
            ("Nord  # first floor", "Nord"),
            ("\"Hall #2\" # the \"new\" one", "Hall #2"),
            (" 'a # b'", "a # b"),
            ("'it's'", "it's"),
            ("a#b", "a#b"),
            ("#1", "#1"),
            (" # not set yet", ""),
        ] {
            assert_eq!(value_of(text), value, "{text}");
        }
    }
}
