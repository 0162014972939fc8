//! Finds out whether something other than Arctic wants IP forwarding. A program that finds it on leaves no trace in the sysctl.

use super::{V4_LINKS, links_in};
use std::{collections::BTreeSet, fs, path::PathBuf};

const SETTINGS_FILE: &str = "/etc/sysctl.conf";
const SETTINGS_FOLDER: &str = "/etc/sysctl.d";
/// How the names of Arctic's own interfaces begin.
const OWN_LINKS: [&str; 2] = ["arctic-", "svc_"];

/// Returns the names of the interfaces that are not Arctic's.
pub(super) fn links() -> BTreeSet<String> {
    links_in(V4_LINKS).filter(|link| !OWN_LINKS.iter().any(|start| link.starts_with(start))).collect()
}

/// Names what may rely on a forwarding setting. Docker, libvirt and VPNs each add an interface to `earlier_links`.
pub(super) fn other_user(key: &str, earlier_links: &BTreeSet<String>) -> Option<String> {
    let link = links().difference(earlier_links).next().map(|link| format!("the interface {link}"));
    link.or_else(|| is_configured(key).then(|| "the host's own configuration".to_owned()))
}

/// Returns whether the operator has turned the setting on for every boot.
pub(super) fn is_configured(key: &str) -> bool {
    let in_folder = fs::read_dir(SETTINGS_FOLDER).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = in_folder.filter(|path| path.extension().is_some_and(|ending| ending == "conf"));
    let mut texts = files.chain([PathBuf::from(SETTINGS_FILE)]).filter_map(|path| fs::read_to_string(path).ok());
    texts.any(|text| turns_on(&text, key))
}

fn turns_on(settings: &str, key: &str) -> bool {
    let mut assignments = settings.lines().filter_map(|line| line.split_once('='));
    assignments.any(|(name, value)| name.trim().replace('.', "/") == key && value.trim() == "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_assignment_of_one_turns_forwarding_on() {
        let is_on = |settings| turns_on(settings, "net/ipv4/ip_forward");

        assert!(is_on("vm.swappiness=1\r\nnet.ipv4.ip_forward = 1\r\n") && is_on("net/ipv4/ip_forward=1"));
        assert!(!is_on("#net.ipv4.ip_forward=1") && !is_on("net.ipv4.ip_forward=0"));
    }
}
