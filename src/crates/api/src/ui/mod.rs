//! The files of the dashboard, which are embedded in the program and served under `/ui/`. They are plain ES modules, CSS
//! and SVG, and there is no build step.
//!
//! | File | Purpose |
//! |---|---|
//! | `app` | Signs the user in and out, maps the URL to a page, and schedules redraws. |
//! | `session` | Keeps the access token and sends API requests. |
//! | `live`, `cluster` | Follow the agent's events, and keep a snapshot of the cluster. |
//! | `health` | Collects the cluster's issues, and summarizes its health in one sentence. |
//! | `inline` | Reads what an agent says about the traffic between two inline servers. |
//! | `dom`, `format`, `parts`, `chart` | Provide a virtual DOM, formatting, and components that several pages use. |
//! | all other scripts | Each implements one page. |

/// One file of the dashboard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct File {
    pub name: &'static str,
    pub text: &'static str,
}

macro_rules! files {
    ($($name:literal)*) => { &[$(File { name: $name, text: include_str!($name) }),*] };
}

/// The file that is served for `/ui/` itself.
pub(crate) const INDEX: &str = "index.html";

const FILES: &[File] = files! {
    "index.html" "style.css" "icon.svg" "app.js" "audit.js" "chart.js" "cluster.js" "doctor.js" "dom.js" "events.js"
    "explain.js" "flows.js" "format.js" "health.js" "inline.js" "live.js" "login.js" "overview.js" "parts.js"
    "peers.js" "perf.js" "services.js" "session.js" "sites.js" "topology.js" "usage.js"
};

pub(crate) fn file(name: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.name == name)
}

impl File {
    pub(crate) fn media_type(&self) -> &'static str {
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
    fn every_file_is_embedded_and_every_import_resolves() {
        let listed: BTreeSet<String> = FILES.iter().map(|file| file.name.to_owned()).collect();
        let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/ui")).unwrap();
        let mut on_disk: BTreeSet<String> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        assert!(on_disk.remove("mod.rs"));
        assert_eq!(listed, on_disk);
        for File { name, text } in FILES {
            for before in ["from \"./", "href=\"", "src=\"", "src: \""] {
                for after in text.split(before).skip(1) {
                    let wanted = after.split('"').next().unwrap();
                    assert!(listed.contains(wanted), "{name} loads {wanted}");
                }
            }
        }
    }

    // accepts: 128-3
    #[test]
    fn every_type_of_event_has_a_sentence() {
        let script = file("events.js").unwrap().text;
        for kind in arctic_node::EVENT_TYPES {
            assert!(script.contains(&format!("\n    \"{kind}\": (")), "events.js has no sentence for {kind}");
        }
    }

    /// The files are served uncompressed, so their size determines how long the dashboard takes to load on a slow link.
    #[test]
    fn the_files_total_less_than_250_kb() {
        let bytes: usize = FILES.iter().map(|file| file.text.len()).sum();
        assert!(bytes < 250_000, "{bytes} bytes");
    }

    #[test]
    fn no_script_parses_text_as_html_or_code() {
        for File { name, text } in FILES {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "srcdoc"] {
                assert!(!text.contains(sink), "{name} uses {sink}");
            }
        }
    }

    /// The dashboard must work in Firefox 102, a long-term support release that is still in use.
    #[test]
    fn no_script_uses_a_function_that_firefox_102_lacks() {
        for File { name, text } in FILES {
            for recent in ["AbortSignal.any", ".toSorted(", ".toReversed(", ".groupBy(", ".withResolvers("] {
                assert!(!text.contains(recent), "{name} uses {recent}");
            }
        }
    }
}
