//! Checks rules of the project that neither the compiler nor Clippy can check.

use arctic_core::model::{OF_AGENT, OF_HOST};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// The path prefixes of the sans-I/O code, which must do no I/O and receives time and randomness as arguments.
const SANS_IO: &[&str] = &["core/", "cluster/", "transport/", "waits/", "api-types/", "compose/"];
/// Modules whose children must not import each other in a cycle, each with the path prefix that its children use for
/// their siblings.
const ACYCLIC: &[(&str, &str)] =
    &[("api/src", "crate::"), ("api/src/handlers", "handlers::"), ("dataplane/src", "crate::")];
const SECRET_WORDS: &[&str] = &["secret", "recovery_token", "sha256"];
/// The most lines that a Rust file may have. A longer file is too much for one reader to keep in mind.
const FILE_MAX_LINES: usize = 700;

struct Source {
    /// The path of a source file that the project's rules are checked on, relative to the directory that was searched.
    name: String,
    text: String,
}

impl Source {
    /// Returns the text of the file without its test module.
    fn product(&self) -> &str {
        self.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
    }
    fn is_test(&self) -> bool {
        self.name.contains("/test") || self.name.starts_with("fuzz/")
    }
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn files(dir: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            files(&path, extension, found);
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
}

fn sources(dir: &str) -> Vec<Source> {
    let base = root().join(dir);
    let mut found = Vec::new();
    files(&base, "rs", &mut found);
    found
        .into_iter()
        .map(|path| Source {
            name: path.strip_prefix(&base).unwrap().to_string_lossy().into_owned(),
            text: fs::read_to_string(path).unwrap(),
        })
        .collect()
}

/// Returns the product's Rust files whose paths start with `prefix`, except test files.
fn product(prefix: &str) -> Vec<Source> {
    let found: Vec<_> =
        sources("src/crates").into_iter().filter(|s| s.name.starts_with(prefix) && !s.is_test()).collect();
    assert!(!found.is_empty(), "src/crates/{prefix} has no sources");
    found
}

/// Returns the names that directly follow a `prefix` such as `crate::` in `text`, including those in `use crate::{…}`.
fn imported(text: &str, prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    for after in text.split(prefix).skip(1) {
        let Some(block) = after.strip_prefix('{') else {
            names.extend(after.split(|c: char| !c.is_alphanumeric() && c != '_').next().map(str::to_owned));
            continue;
        };
        let (mut depth, mut word) = (0, String::new());
        for c in block.chars() {
            match c {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => names.push(std::mem::take(&mut word)),
                c if depth == 0 => word.push(c),
                _ => {}
            }
        }
        names.push(word);
    }
    names.iter().map(|n| n.trim().split("::").next().unwrap_or_default().to_owned()).collect()
}

#[test]
fn sibling_modules_do_not_import_each_other_in_a_cycle() {
    for (parent, by_name) in ACYCLIC {
        let mut imports: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for source in product(parent) {
            let name = source.name[parent.len()..].trim_end_matches(".rs").trim_end_matches("/mod");
            let path: Vec<&str> = name.split('/').skip(1).collect();
            let Some(&module) = path.first() else { continue };
            let code: String = source.product().lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            let names = [by_name, &*"super::".repeat(path.len())].map(|prefix| imported(&code, prefix)).concat();
            imports.entry(module.to_owned()).or_default().extend(names.into_iter().filter(|name| name != module));
        }
        while let Some((leaf, _)) = imports.iter().find(|(_, names)| !names.iter().any(|n| imports.contains_key(n))) {
            imports.remove(&leaf.clone());
        }
        assert!(imports.is_empty(), "these modules of {parent} are in a cycle, or import one: {:?}", imports.keys());
    }
}

/// Checks that sans-I/O code uses no async runtime, clock, file or socket. Crate boundaries cannot enforce that,
/// because the standard library is always available and a dependency is easy to add.
#[test]
fn sans_io_code_uses_no_runtime_clock_file_or_socket() {
    let banned = ["tokio", "rusqlite", "getrandom", "Instant", "SystemTime", "std::net::Tcp", "UdpSocket", "fs::"];
    let mut wrong = Vec::new();
    for source in SANS_IO.iter().flat_map(|prefix| product(prefix)) {
        for word in banned.iter().filter(|word| source.product().contains(*word)) {
            wrong.push(format!("{} names {word}, but time, randomness and I/O are arguments there", source.name));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_finding_is_a_check_and_every_check_is_documented() {
    let checks: Vec<&str> = OF_AGENT.iter().chain(OF_HOST).map(|(id, ..)| *id).collect();
    let page_text = fs::read_to_string(root().join("docs/spec/operations.md")).unwrap();
    let missing: Vec<_> = checks.iter().filter(|id| !page_text.contains(&format!("`{id}`"))).collect();
    assert!(missing.is_empty(), "operations.md §4 does not have {missing:?}");
    for source in product("") {
        for after in source.product().split("Finding::new(").skip(1) {
            let id = after.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next());
            assert!(id.is_none_or(|id| checks.contains(&id)), "{}: {id:?} is not a known check", source.name);
        }
    }
}

#[test]
fn reconcilers_log_under_their_names_only() {
    for source in product("reconcile/src/") {
        let logs = ["trace!(", "debug!(", "info!(", "warn!(", "error!("].iter().any(|m| source.product().contains(m));
        assert!(!logs, "{} logs without `reconciler`: use `Report` or `report::log!`", source.name);
    }
}

#[test]
fn every_select_is_biased() {
    let mut wrong = Vec::new();
    for dir in ["src", "sim", "netns-tests/src"] {
        for source in sources(dir) {
            for (i, after) in source.text.split("select! {").skip(1).enumerate() {
                if !after.trim_start().starts_with("biased;") {
                    wrong.push(format!("{dir}/{}: select! number {} is not biased", source.name, i + 1));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_source_file_is_too_long() {
    let long: Vec<String> = ["src", "sim", "netns-tests"]
        .iter()
        .flat_map(|dir| sources(dir).into_iter().map(move |s| (format!("{dir}/{}", s.name), s.text.lines().count())))
        .filter(|(_, lines)| *lines > FILE_MAX_LINES)
        .map(|(name, lines)| format!("{name} has {lines} lines; split it"))
        .collect();
    assert!(long.is_empty(), "{}", long.join("\n"));
}

#[test]
fn every_migration_is_listed_once_and_reads_no_clock() {
    let listed = product("store/src/migrate.rs").remove(0).text;
    let mut found = Vec::new();
    files(&root().join("migrations"), "sql", &mut found);
    for path in found {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        assert_eq!(listed.matches(&format!("migrations/{name}\"")).count(), 1, "{name} is not listed once");
        let sql = fs::read_to_string(&path).unwrap().to_lowercase();
        for word in ["current_timestamp", "'now'", "random("] {
            assert!(!sql.contains(word), "{name} uses {word}: times and ids are parameters");
        }
    }
}

#[test]
fn every_test_file_is_listed_in_its_main_file() {
    for dir in ["sim/tests", "netns-tests/tests"] {
        let files = sources(dir);
        let main = &files.iter().find(|file| file.name == "main.rs").unwrap().text;
        for file in files.iter().filter(|file| file.name != "main.rs") {
            let module = format!("mod {};\n", Path::new(&file.name).file_stem().unwrap().to_string_lossy());
            assert!(main.contains(&module), "{dir}/{} is not in {dir}/main.rs, so its tests never run", file.name);
        }
    }
}

#[test]
fn every_scenario_has_a_twin_run() {
    for source in sources("sim/tests") {
        if source.text.contains("macro_rules! scenarios") {
            let compares = source.text.contains("assert_eq!(traces[0], traces[1]");
            assert!(compares, "sim/tests/{}: the macro runs each scenario twice", source.name);
            continue;
        }
        let tests = source.text.matches("#[test]").count();
        let in_one = source.text.matches("twin_run(").count();
        let in_two = source.text.matches(" equal_in_two_processes(").count();
        let text = "each scenario runs twice, by sim::twin_run or sim::equal_in_two_processes";
        assert_eq!(tests, in_one + in_two, "sim/tests/{}: {text}", source.name);
    }
}

/// Returns the word before and the word after each `==` and `!=` in a line, in lower case.
fn compared_words(line: &str) -> impl Iterator<Item = String> {
    let sides: Vec<String> = line.replace("!=", "==").split("==").map(|s| s.trim().to_lowercase()).collect();
    let inner = sides.len().saturating_sub(1);
    let before = sides.clone().into_iter().take(inner).filter_map(|s| s.split_whitespace().last().map(str::to_owned));
    let after = sides.into_iter().skip(1).filter_map(|s| s.split_whitespace().next().map(str::to_owned));
    before.chain(after)
}

#[test]
fn secrets_are_compared_in_constant_time() {
    let mut wrong = Vec::new();
    for source in product("") {
        for (i, line) in source.product().lines().enumerate() {
            if compared_words(line).any(|word| SECRET_WORDS.iter().any(|s| word.contains(s))) {
                wrong.push(format!("{}:{} compares a secret with ==", source.name, i + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the numbers of the sections and table rows of CONTRIBUTING.md and of each page under `docs`, by file name.
fn pages() -> BTreeMap<String, (Vec<String>, Vec<String>)> {
    let mut found = vec![root().join("CONTRIBUTING.md")];
    files(&root().join("docs"), "md", &mut found);
    let number = |line: &str, before: &str, after: char| {
        let (number, _) = line.strip_prefix(before)?.split_once(after)?;
        number.chars().all(|c| c.is_ascii_digit()).then(|| number.to_owned())
    };
    let page = |path: PathBuf| {
        let text = fs::read_to_string(&path).unwrap();
        let numbers = |before: &str, after| text.lines().filter_map(|line| number(line, before, after)).collect();
        (path.file_name().unwrap().to_string_lossy().into_owned(), (numbers("## ", '.'), numbers("| ", ' ')))
    };
    found.into_iter().map(page).collect()
}

#[test]
fn every_page_section_and_row_that_a_comment_cites_exists() {
    let pages = pages();
    let mut wrong = Vec::new();
    for dir in ["src", "sim", "netns-tests"] {
        for source in sources(dir) {
            for (i, line) in source.text.lines().enumerate().filter(|(_, line)| line.contains("//")) {
                for (before, after) in line.match_indices(".md").map(|(at, _)| line.split_at(at)) {
                    let start =
                        before.rfind(|c: char| !c.is_alphanumeric() && !"_-".contains(c)).map_or(0, |at| at + 1);
                    let name = format!("{}.md", &before[start..]);
                    let place = |word| {
                        after[3..]
                            .strip_prefix(word)
                            .map(|rest: &str| rest.chars().take_while(char::is_ascii_digit).collect::<String>())
                    };
                    let exists = pages.get(&name).is_some_and(|(sections, rows)| {
                        place(" §").is_none_or(|n| sections.contains(&n))
                            && place(" row ").is_none_or(|n| rows.contains(&n))
                    });
                    if !exists && name != "README.md" {
                        wrong.push(format!("{dir}/{}:{} cites {name}{}", source.name, i + 1, &after[3..]));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn every_listed_namespace_test_exists() {
    let list = "netns-tests/quick.txt";
    for entry in read(list).lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (file, name) = entry.split_once("::").unwrap_or_else(|| panic!("{list}: {entry} has no `::`"));
        let test = if name.is_empty() { "\n#[test]\n".to_owned() } else { format!("\n#[test]\nfn {name}()") };
        assert!(read(&format!("netns-tests/tests/{file}.rs")).contains(&test), "{list}: {entry} is not a test");
    }
}

/// A document may leave out the beginning of a path, and the `.rs` of a module. `a/{b,c}.rs` names two files.
#[test]
fn every_source_path_that_a_document_cites_exists() {
    let mut pages = ["README.md", "CONTRIBUTING.md"].map(|name| root().join(name)).to_vec();
    let mut code = vec![root().join("build.rs")];
    for dir in ["docs", "src", "sim", "netns-tests", "tests"] {
        files(&root().join(dir), "md", &mut pages);
        files(&root().join(dir), "rs", &mut code);
    }
    let exists = |cited: &str| {
        let is_in =
            |file: &PathBuf| file.with_extension("").ends_with(cited) || file.ancestors().any(|p| p.ends_with(cited));
        ["", "src/crates"].iter().any(|base| root().join(base).join(cited).exists()) || code.iter().any(is_in)
    };
    let is_path = |word: &&str| {
        let is_source = ["src/", "sim/", "tests/", "scripts/"].iter().any(|dir| word.contains(dir));
        (is_source || word.ends_with(".rs")) && !word.starts_with("target/") && !word.contains(['*', '…', ':', '='])
    };
    let mut wrong = Vec::new();
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        for word in text.split('`').skip(1).step_by(2).filter_map(|span| span.split([' ', '\n']).next()).filter(is_path)
        {
            let paths = match word.split(['{', '}']).collect::<Vec<_>>()[..] {
                [before, names, after] => names.split(',').map(|name| format!("{before}{name}{after}")).collect(),
                _ => vec![word.to_owned()],
            };
            wrong.extend(
                paths.iter().filter(|path| !exists(path)).map(|path| format!("{} cites {path}", page.display())),
            );
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_figures_of_the_readme_are_those_of_the_benchmarks() {
    let (readme, benchmarks) = (read("README.md").replace('\n', " "), read("docs/benchmarks.md"));
    // Returns the n-th number of a cell, rounded, from the first table that has a row for the link.
    let figure = |link: &str, column: &str, n: usize| {
        let start = if link.starts_with("HTTP") { format!("| {link} |") } else { format!("| `{link}` |") };
        let table = benchmarks.split("\n\n").find(|table| table.contains(&start)).unwrap();
        let row = table.lines().find(|row| row.starts_with(&start)).unwrap();
        let (_, cell) = table.split('|').zip(row.split('|')).find(|(title, _)| title.trim() == column).unwrap();
        cell.split(['·', '/']).nth(n).unwrap().trim_matches([' ', 's', '\\', '*']).parse::<f64>().unwrap().round()
    };
    let download = |link| ["direct cubic", "direct bbr", "arctic auto"].map(|column| figure(link, column, 0));
    let [cubic, bbr, arctic] = download("ocean");
    let mut claims = vec![
        format!("**{} ms to a call through Arctic**", figure("dsl", "arctic auto", 1)),
        format!(" {} ms without it", figure("dsl", "direct cubic", 1)),
        format!("**{arctic} Mbit/s through Arctic**"),
        format!(" {cubic} Mbit/s with CUBIC"),
        format!(" {bbr} Mbit/s with BBR"),
    ];
    for (name, link) in [
        ("Starlink", "starlink-fixed"),
        ("Starlink over laser links", "starlink-lagos-calm"),
        ("LTE", "lte-verizon"),
        ("LTE in a moving car", "lte-att-driving"),
    ] {
        let [cubic, bbr, arctic] = download(link);
        claims.push(format!("| {name} | {cubic} % | {bbr} % | {arctic} % |"));
    }
    for name in ["HTTPS", "HTTP/3 from Caddy", "HTTPS inside WireGuard"] {
        let [plain, arctic, ideal] =
            ["Plain routing", "Arctic", "Plain routing without loss"].map(|column| figure(name, column, 0));
        claims.push(format!("| {name} | {plain} s | {arctic} s | {ideal} s |"));
    }
    let inline = benchmarks.lines().find_map(|row| row.strip_prefix("| 10 MB | ")?.strip_suffix(" |")).unwrap();
    claims.push(format!("| 10 MB | {}** |", inline.replace("| ", "| **")));
    claims.retain(|claim| !readme.contains(claim));
    assert!(claims.is_empty(), "README.md does not say {claims:#?}");
}
