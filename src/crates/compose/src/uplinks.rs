//! Reads the uplinks of a peer from a compose file (compose.md §1).

use super::{fields::Table, model::Uplink, read::Reader, types::Row, yaml::Node};
use arctic_core::model::{UPLINKS_MAX, UplinkRole, parse_allowance};

impl Reader<'_> {
    /// Reads a peer's uplinks. Returns `None` if the file says nothing about them.
    pub(super) fn uplinks(&mut self, peer: &Row<'_>) -> Option<Vec<Uplink>> {
        peer.fields.get("uplinks")?;
        let mut uplinks: Vec<Uplink> = Vec::new();
        for node in self.items(peer, "uplinks") {
            let Some(uplink) = self.uplink(node) else { continue };
            if uplinks.iter().any(|other| other.name == uplink.name) {
                self.error(node.place, format!("uplink {} is listed twice", uplink.name));
            }
            uplinks.push(uplink);
        }
        if uplinks.len() > UPLINKS_MAX {
            self.error(peer.key_place("uplinks"), format!("a peer can have at most {UPLINKS_MAX} uplinks"));
        }
        Some(uplinks)
    }

    fn uplink(&mut self, node: &Node) -> Option<Uplink> {
        let row = self.row(node, Table::Uplink)?;
        let role = self.word(&row, "role", &UplinkRole::ALL.map(UplinkRole::text), UplinkRole::from_text);
        let allowance = self.text(&row, "allowance");
        let allowance =
            allowance.and_then(|text| parse_allowance(&text.value).map_err(|e| self.error(text.place, e)).ok());
        let allowance_bytes = allowance.filter(|bytes| *bytes > 0);
        let metered = self.flag(&row, "metered").unwrap_or(false) || allowance_bytes.is_some();
        let renewal_day = self.integer(&row, "renewal_day", 31).unwrap_or(1) as u8;
        if renewal_day == 0 {
            self.error(row.key_place("renewal_day"), "renewal_day must be a day of the month from 1 to 31");
        }
        let name = self.text(&row, "name")?.value;
        Some(Uplink { name, role: role.unwrap_or_default(), metered, allowance_bytes, renewal_day })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Live, Rules, parse, plan, read, tests::world};
    use serde_json::Value;

    fn read_uplinks(list: &str) -> Option<Vec<Uplink>> {
        let text = format!("version: v1\npeers:\n  - {{ name: ship, address: \"192.0.2.1:8080\", uplinks: {list} }}\n");
        read(&parse(&text).unwrap(), Rules::Full, &|_| None).ok()?.0.peers.remove(0).uplinks
    }

    #[test]
    fn exported_uplinks_read_back_and_invalid_ones_are_refused() {
        let uplinks =
            read_uplinks("[{name: a, metered: true}, {name: b, role: backup, allowance: 1.5GB, renewal_day: 9}]")
                .unwrap();
        assert_eq!(
            uplinks.iter().map(Uplink::words).collect::<Vec<_>>(),
            ["primary, metered", "backup, 1500MB from day 9"]
        );
        assert_eq!(read_uplinks(&Value::from_iter(uplinks.iter().map(Uplink::exported)).to_string()), Some(uplinks));
        for wrong in [
            "{name: a}, {name: a}",
            "{name: a, role: spare}",
            "{name: a, allowance: 2 litres}",
            "{name: a, renewal_day: 0}",
        ] {
            assert_eq!(read_uplinks(&format!("[{wrong}]")), None, "{wrong}");
        }
    }

    #[test]
    fn an_unlisted_uplink_is_deleted_only_by_pruning_a_peer_that_lists_uplinks() {
        let mut live = Live { peers: vec![world::live_peer(0, "ship", 1, true)], ..Live::default() };
        live.peers[0].uplinks = read_uplinks("[{name: a}, {name: b}, {name: c}]").unwrap();
        let titles = |list, prune| {
            let mut file = world::file_of(&crate::export(&live, &[], false).text);
            file.peers[0].uplinks = read_uplinks(list);
            let changes = plan(&file, &live, &world::contacts(&file, &live), prune).changes;
            Vec::from_iter(changes.into_iter().flat_map(|change| change.steps).map(|step| step.title))
        };
        let all = ["set uplink d of ship", "set uplink b of ship", "delete uplink a of ship"];
        let wanted = "[{name: d}, {name: b, role: backup}, {name: c}]";
        assert_eq!(titles(wanted, true), all);
        assert_eq!(titles(wanted, false), all[..2]);
        assert!(titles("none", true).is_empty());
    }
}
