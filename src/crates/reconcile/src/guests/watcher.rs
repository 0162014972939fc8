//! Probes the clients' networks after the firewall has changed. It reports those that are blocked, and the guests that may join.
//!
//! A probe commits nftables transactions, so none is sent while the firewall and the networks stay the same.

use super::{
    ClientNetwork, Question, predict,
    probe::{Access, Subject},
};
use crate::{Reconciler, report::log, source::change_of};
use arctic_core::model::{Findings, TcpCapture};
use arctic_host::kernel::{FirewallObserver, Hook, Kernel, KernelError};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

const FINDINGS: &str = "blocked networks";
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Some programs change a set all the time, so such a change causes a probe only this long after the last.
const SETS_INTERVAL: Duration = Duration::from_secs(60);
/// How long a firewall may be absent during its restart or a boot.
const RESTART_WITHIN: Duration = Duration::from_secs(60);

/// The results of probing all networks.
struct Survey {
    at: Instant,
    /// The count of changes to other programs' rules, and the version that also covers their sets, before the first probe.
    rule_changes: u64,
    version: u64,
    /// Whether any network is kept out of the tunnel.
    has_closed: bool,
    admitted: Vec<ClientNetwork>,
    /// How long the rules must stay the same before those guests join. Joining is final, and a firewall admits everybody while it
    /// restarts.
    confirmed_after: Duration,
}

struct Watcher<'a> {
    kernel: &'a dyn Kernel,
    observer: &'a dyn FirewallObserver,
    findings: Findings,
    last: Option<Survey>,
    has_warned: bool,
}

pub(super) async fn run(
    kernel: Arc<dyn Kernel>,
    mut subjects: watch::Receiver<Vec<Subject>>,
    admitted: watch::Sender<Vec<ClientNetwork>>,
    findings: Findings,
) {
    let Some(observer) = kernel.observer() else { return };
    let mut watcher = Watcher { kernel: &*kernel, observer, findings, last: None, has_warned: false };
    loop {
        let current = subjects.borrow_and_update().clone();
        if current.is_empty() {
            watcher.findings.set(FINDINGS, vec![]);
            change_of(&mut subjects).await;
            continue;
        }

        watcher.last = None;
        while timeout(CHECK_INTERVAL, change_of(&mut subjects)).await.is_err() {
            match watcher.check(&current).await {
                Ok(joined) if joined.is_empty() => {}
                Ok(joined) => admitted.send_modify(|admitted| admitted.extend(joined)),
                Err(e) => {
                    log!(warn, Reconciler::Firewall, "cannot tell which networks the firewall lets into the tunnel", error = %e)
                }
            }
        }
    }
}

impl Watcher<'_> {
    /// Probes the networks if the last results are outdated. Otherwise returns the guests whose admission is now confirmed.
    async fn check(&mut self, subjects: &[Subject]) -> Result<Vec<ClientNetwork>, KernelError> {
        let rule_changes = *self.observer.firewall_changes().borrow();
        let version = self.kernel.read_firewall_version().await?;
        if let Some(last) = self.last.as_mut().filter(|last| last.rule_changes == rule_changes) {
            if !last.admitted.is_empty() && last.at.elapsed() >= last.confirmed_after {
                return Ok(std::mem::take(&mut last.admitted));
            }
            if last.version == version || !last.has_closed || last.at.elapsed() < SETS_INTERVAL {
                return Ok(vec![]);
            }
        }

        let chains = self.observer.read_chains().await?;
        let has_firewall = chains.iter().any(|chain| [subjects[0].hook(), Hook::Input].contains(&chain.hook));
        let access =
            if has_firewall { self.ask_firewall(subjects).await } else { Ok(vec![Access::Tunnel; subjects.len()]) };

        // The survey is recorded after an error too, so that only another change repeats it.
        let is_loaded = chains.iter().any(|chain| chain.hook == subjects[0].hook() && !chain.is_presumed);
        let confirmed_after = if is_loaded { CHECK_INTERVAL } else { RESTART_WITHIN };
        let survey = self.last.insert(Survey {
            at: Instant::now(),
            rule_changes,
            version,
            has_closed: false,
            admitted: vec![],
            confirmed_after,
        });
        let mut blocked = vec![];
        for (subject, access) in subjects.iter().zip(access?) {
            survey.has_closed |= access != Access::Tunnel;
            match access {
                Access::Tunnel if subject.is_guest => survey.admitted.push(subject.client.clone()),
                Access::OnlyUplink if !subject.is_guest => blocked.push(subject.client.blocked_finding()),
                _ => {}
            }
        }
        self.findings.set(FINDINGS, blocked);
        Ok(vec![])
    }

    async fn ask_firewall(&mut self, subjects: &[Subject]) -> Result<Vec<Access>, KernelError> {
        let mut found = vec![];
        for subject in subjects {
            match subject.probe(self.observer).await {
                Ok(access) => found.push(access),
                // Small routers often lack the modules that make a probe arrive on an interface.
                Err(e) => {
                    if !std::mem::replace(&mut self.has_warned, true) {
                        let text = "cannot probe the firewall, so its rules are read after each change instead";
                        log!(warn, Reconciler::Firewall, text, error = %e);
                    }
                    return self.read_firewall(subjects).await;
                }
            }
        }
        Ok(found)
    }

    /// Evaluates the rules without the sets, which may be huge. Those are read only to confirm that a guest may join.
    async fn read_firewall(&self, subjects: &[Subject]) -> Result<Vec<Access>, KernelError> {
        let question = |subject: &Subject| {
            let mode = if subject.device.is_some() { TcpCapture::Forward } else { TcpCapture::Input };
            Question { client: subject.client.clone(), proxy: (!subject.is_as_packets).then_some(mode) }
        };
        let (mask, questions) = (subjects[0].mask, Vec::from_iter(subjects.iter().map(question)));

        let found = predict(self.kernel, mask, &questions, false).await?;
        let may_join =
            subjects.iter().zip(&found).any(|(subject, access)| subject.is_guest && *access == Access::Tunnel);
        if may_join { predict(self.kernel, mask, &questions, true).await } else { Ok(found) }
    }
}
