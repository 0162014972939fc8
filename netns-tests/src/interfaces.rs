//! A fixture for testing services that have their own network interface on london.

use anyhow::Result;
use serde_json::Value;

use crate::agent::http_get;
use crate::cluster::Cluster;
use crate::deadline::{DEADLINE, eventually};
use crate::lab::{Host, Lab};
use crate::probe::Feature;
use crate::topology::{API_PORT, LONDON_WAN, Profile, TwoSites, at};
use crate::vendor::Grant;

pub const PRODUCT: [Feature; 5] =
    [Feature::Root, Feature::Veth, Feature::Macvlan, Feature::NftTproxy, Feature::NftSocket];

/// A test cluster of the hosts london and tokyo, connected by a link without delay or loss.
pub struct World {
    pub cluster: Cluster,
    pub sites: TwoSites,
}

impl World {
    pub fn new(name: &str) -> World {
        World::prepared(name, |_| ())
    }

    /// Builds the two test sites, lets `prepare` configure their hosts, and then starts the agents.
    pub fn prepared(name: &str, prepare: impl FnOnce(&TwoSites)) -> World {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        prepare(&sites);
        World { cluster: Cluster::form(&sites, &Grant::default()).unwrap(), sites }
    }

    /// Creates a service from london to tokyo that has an interface. Returns the service's id and the interface's name.
    pub fn serve(&self, more: &[&str]) -> (String, String) {
        let base = ["services", "create", "--target-peer", "tokyo", "--requires-interface"];
        let made: Value = self.cluster.operator.json(&[&base[..], more].concat()).unwrap();
        let id = made["id"].as_str().unwrap().to_owned();
        let name = id[..15].to_owned();
        assert_eq!(made["interface_name"], name);
        (id, name)
    }

    pub fn service(&self, id: &str) -> Value {
        self.cluster.operator.json(&["services", "get", id]).unwrap()
    }

    /// Returns the condition that the network reconciler reports for a service, or null if there is none.
    pub fn condition(&self, id: &str) -> Value {
        let service = self.service(id);
        let conditions = service["conditions"].as_array().unwrap().clone();
        conditions.into_iter().find(|c| c["reconciler"] == "network").unwrap_or(Value::Null)
    }

    /// Returns the log lines of london's agent that contain `word`, like `journalctl -u arctic | grep <word>`.
    pub fn journal(&self, word: &str) -> Vec<String> {
        self.cluster.london.log().unwrap().lines().filter(|l| l.contains(word)).map(str::to_owned).collect()
    }

    /// Returns the number of flows that london has opened for a service.
    pub fn opened(&self, service: &str) -> u64 {
        let (_, metrics) = http_get(&self.sites.london, at(LONDON_WAN, API_PORT), "/metrics").unwrap();
        let of_it = |line: &&str| {
            line.starts_with("arctic_service_connections_total")
                && line.contains(service)
                && line.contains("\"opened\"")
        };
        let line = metrics.lines().find(of_it).unwrap_or("0");
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64
    }
}

/// Calls `seen` repeatedly until it returns `Some`, and returns the value inside.
#[track_caller]
pub fn wait<T>(what: &str, seen: impl Fn() -> Option<T>) -> T {
    let mut found = None;
    eventually(what, DEADLINE, || {
        found = seen();
        found.is_some()
    });
    found.expect("the wait ends only with a value")
}

/// Returns the output of `ip -d address show` for a link, or `None` if the link does not exist.
pub fn link(host: &Host, name: &str) -> Option<String> {
    host.ip(&format!("-d address show dev {name}")).ok()
}

/// Reads a sysctl on a host. `key` is its path below `/proc/sys`.
pub fn sysctl(host: &Host, key: &str) -> Result<String> {
    Ok(host.run(|| std::fs::read_to_string(format!("/proc/sys/{key}")))?.trim().to_owned())
}
