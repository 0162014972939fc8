//! Warns where Arctic lets traffic pass that the host's firewall is probably meant to stop.

use super::Doctor;
use arctic_core::model::{Check, DeliveryMode, Finding, Refused, TcpCapture, Verdict};
use arctic_host::kernel::Hook;
use arctic_reconcile::{ESSENTIAL_FEATURE, samples::Traffic};

impl Doctor {
    pub(super) async fn capture_check(&self, outgoing: &[Traffic], capture: TcpCapture) -> Option<Check> {
        match capture == TcpCapture::Input && !outgoing.is_empty() {
            true => Some(self.bypassed_forward_rules().await.into()),
            false => None,
        }
    }

    async fn bypassed_forward_rules(&self) -> Finding {
        let cause = "the capture mode is input, so the host's forward rules do not apply to captured TCP, and a client \
                     that they block can still connect through Arctic";
        let steps = "`arctic capture set forward --dry-run`, add the firewall rules that it names, and run it again \
                     without --dry-run.";
        let fix = match self.capture.why_not_forward(&*self.kernel).await {
            Some(reason) => format!("This host cannot forward TCP, because {reason}. Fix that, then run {steps}"),
            None => format!("Run {steps}"),
        };
        Finding::new("fw.capture", cause, fix)
    }

    /// Reports a target peer whose firewall's forward and input rules do not or cannot apply to the TCP that it delivers.
    pub(super) async fn delivery_check(&self, mode: DeliveryMode) -> Option<Check> {
        let obstacle = self.capture.why_not_judged(&*self.kernel).await;
        if mode == DeliveryMode::Forward {
            let cause = format!("this host delivers no TCP, because it cannot ask its firewall: {}", obstacle?);
            let fix = "Fix that, or run `arctic capture set --delivery output`.";
            return Some(Finding::new("fw.forward_drop", cause, fix).into());
        }
        let cause = "the delivery mode is output, so the host's forward and input rules do not apply to TCP from other sites, \
                     which can also reach the closed ports of this host unless a policy refuses that";
        let steps = "`arctic capture set --delivery forward --dry-run`, add the firewall rules that it names, and run it \
                     again without --dry-run.";
        let fix = match obstacle {
            Some(reason) => format!("This host cannot ask its firewall, because {reason}. Fix that, then run {steps}"),
            None => format!("Run {steps}"),
        };
        Some(Finding::new("fw.delivery_open", cause, fix).into())
    }

    /// Reports a target peer that has only its firewall to block remote clients, although that cannot see their addresses.
    pub(super) async fn hidden_clients_check(&self) -> Result<Option<Check>, Refused> {
        let (Some(own), Some(observer)) = (self.local.identity(), self.kernel.observer()) else { return Ok(None) };
        let sees_aliases = self.kernel.delivery_support().await.is_ok_and(|support| !support.can_rewrite);
        if !sees_aliases
            || self.store.read(|v| v.policy(own.peer_id))?.or(self.store.read(|v| v.cluster_policy())?).is_some()
        {
            return Ok(None);
        }

        let chains = match observer.read_chains().await {
            Ok(chains) => chains,
            Err(e) => return Ok(Some(Check::skipped(ESSENTIAL_FEATURE, e.to_string()))),
        };
        let filter =
            chains.iter().find(|chain| matches!(chain.hook, Hook::Forward | Hook::Input) && !chain.is_presumed);
        Ok(filter.map(|chain| {
            let cause = format!(
                "{chain} cannot block a remote client by its address in this container, and this host has no policy"
            );
            let fix = "Decide with `arctic policy` which remote clients may reach this site.";
            Check::from(Finding::new(ESSENTIAL_FEATURE, cause, fix)).as_bad_as(Verdict::Warn)
        }))
    }
}
