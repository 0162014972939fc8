//! The dashboard: what a browser loads from `/ui/`, as it is served. Plain ES modules, CSS and SVG; nothing is built.
//!
//! | file | holds |
//! |---|---|
//! | `app` | the frame, the way from an address to its page, when it is drawn |
//! | `session`, `live`, `cluster` | calls with a token, the stream of events, what the page knows |
//! | `health` | what is wrong, and the one sentence that says it |
//! | `dom`, `format`, `parts`, `chart` | elements from data, figures as text, what several pages show |
//! | the others | one page each |

/// One file of the dashboard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct File {
    pub name: &'static str,
    pub text: &'static str,
}

macro_rules! files {
    ($($name:literal)*) => { &[$(File { name: $name, text: include_str!($name) }),*] };
}

/// What answers without a name.
pub const INDEX: &str = "index.html";

const FILES: &[File] = files! {
    "index.html" "style.css" "icon.svg" "app.js" "audit.js" "chart.js" "cluster.js" "doctor.js" "dom.js" "events.js"
    "explain.js" "flows.js" "format.js" "health.js" "live.js" "login.js" "overview.js" "parts.js" "peers.js"
    "perf.js"     "services.js" "session.js" "topology.js"
};

pub fn file(name: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.name == name)
}

impl File {
    pub fn media_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/html; charset=utf-8",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeSet, fs, path::Path};

    #[test]
    fn every_file_is_listed_and_the_browser_finds_what_it_is_told_to_load() {
        let listed: BTreeSet<String> = FILES.iter().map(|file| file.name.to_owned()).collect();
        let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/ui")).unwrap();
        let mut there: BTreeSet<String> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        assert!(there.remove("mod.rs"));
        assert_eq!(listed, there);
        for File { name, text } in FILES {
            for before in ["from \"./", "href=\"", "src=\"", "src: \""] {
                for after in text.split(before).skip(1) {
                    let wanted = after.split('"').next().unwrap();
                    assert!(listed.contains(wanted), "{name} loads {wanted}");
                }
            }
        }
    }

    /// They are sent as they are, so this is what a slow line carries.
    #[test]
    fn all_of_it_is_below_250_kb() {
        let bytes: usize = FILES.iter().map(|file| file.text.len()).sum();
        assert!(bytes < 250_000, "{bytes} bytes");
    }

    #[test]
    fn text_never_becomes_markup() {
        for File { name, text } in FILES {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "srcdoc"] {
                assert!(!text.contains(sink), "{name} has {sink}");
            }
        }
    }

    /// Firefox 102, a long-term release that is still in use, has none of these.
    #[test]
    fn nothing_needs_a_function_that_only_recent_browsers_have() {
        for File { name, text } in FILES {
            for recent in ["AbortSignal.any", ".toSorted(", ".toReversed(", ".groupBy(", ".withResolvers("] {
                assert!(!text.contains(recent), "{name} uses {recent}");
            }
        }
    }
}
