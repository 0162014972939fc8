//! Finds out what the kernel lacks, and says what follows from that. `agent check`, `doctor` and `routes add` all show this list.

use arctic_core::model::{Finding, Ports, Rng, ServiceId, UnixTime};
use arctic_host::kernel::{
    Capture, DeliverySupport, Expression, Intercept, Kernel, KernelError, RefusedRules, Ruleset, TcpEntry, Tunnel,
};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
};

/// The finding for a missing feature without which some traffic is not carried.
pub const ESSENTIAL_FEATURE: &str = "kernel.expression";
/// The finding for a missing feature that Arctic can do without.
pub const OPTIONAL_FEATURE: &str = "kernel.feature";

/// What the kernel has accepted. Trying a feature may load a module, so some are `None` until a service needs them.
#[derive(Default)]
pub(super) struct KernelFeatures {
    pub has_labels: bool,
    pub can_count: Option<bool>,
    pub can_forward_tcp: bool,
    pub has_tftp_helper: Option<bool>,
    pub delivery: Option<DeliverySupport>,
    pub can_replay: bool,
    pub has_conntrack_netlink: Option<bool>,
    /// The result of trying the rules that remain without the missing features.
    pub trial: Option<Result<(), RefusedRules>>,
}

/// Which features a host's services need.
pub(super) struct Needs {
    pub tunnel: bool,
    pub delivery: bool,
    pub replay: bool,
}

impl KernelFeatures {
    pub(crate) async fn update(
        &mut self,
        kernel: &dyn Kernel,
        lacks: &BTreeSet<Expression>,
        needs: Needs,
    ) -> Result<(), KernelError> {
        self.can_forward_tcp = kernel.can_forward_tcp().await;
        self.has_labels = kernel.has_connection_labels().await?;
        if let Some(observer) = kernel.observer() {
            self.can_count = Some(observer.can_count().await?);
        }
        if needs.tunnel {
            self.has_tftp_helper = Some(kernel.has_tftp_helper().await);
            self.has_conntrack_netlink = Some(kernel.has_conntrack_netlink().await);
        }
        self.delivery = if needs.delivery { Some(kernel.delivery_support().await?) } else { None };
        self.can_replay =
            needs.replay && kernel.delivery_support().await? == DeliverySupport { can_log: true, can_rewrite: true };

        if self.trial != Some(Ok(())) {
            self.trial = Some(kernel.try_rules(&self.typical_rules(lacks)).await?);
        }
        Ok(())
    }

    /// Returns the rules of a host that is both a source and a target.
    fn typical_rules(&self, lacks: &BTreeSet<Expression>) -> Ruleset {
        let route = Capture {
            service: ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([0; 32])),
            route: Some(1),
            source: None,
            dest: "192.0.2.0/24".parse().ok(),
            ports: Ports::ANY,
            interface: None,
            mark: 1,
        };

        Ruleset {
            intercept: Intercept { v4: Some(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1)), v6: None },
            captures: vec![route],
            tunnel: Some(Tunnel { device: "arctic-tun0".to_owned(), index: 0 }),
            entry: TcpEntry::Forward,
            is_target: true,
            // This leaves out the rules that count a connection's packets. Even their trial would turn on conntrack's accounting.
            has_flowtable: true,
            lacks: lacks.clone(),
            has_labels: self.has_labels,
            can_count: self.can_count == Some(true),
            delivery: self.delivery,
            ..Ruleset::default()
        }
    }

    pub(crate) fn refuses_rules(&self) -> bool {
        matches!(self.trial, Some(Err(_)))
    }

    /// Returns a finding for each missing feature, except for the expressions that [`lacking`] describes.
    pub(crate) fn findings(&self, is_target: bool) -> Vec<Finding> {
        let Some(trial) = &self.trial else { return vec![] };
        let mut found = Vec::from_iter(trial.as_ref().err().map(refused));
        let mut without_module = |module: &str, effect: &str| {
            let cause = format!("the kernel lacks the module {module}, so {effect}");
            found.push(Finding::new(OPTIONAL_FEATURE, cause, install(module)));
        };

        if self.has_conntrack_netlink == Some(false) {
            let effect = "flows that are already open can stay unencrypted, and the firewall counts a connection as new each second";
            without_module("nf_conntrack_netlink", effect);
        }
        if self.delivery.is_some_and(|support| !support.can_log) {
            without_module("nft_log", "this host delivers TCP only in the delivery mode output");
        }
        if self.can_count == Some(false) {
            without_module("nft_objref", "`arctic doctor` and `arctic test` cannot see where a firewall drops packets");
        }
        if is_target && self.has_tftp_helper == Some(false) {
            without_module("nf_conntrack_tftp", "peers cannot reach the TFTP servers of this site");
        }

        if !self.has_labels {
            let cause = "the kernel lacks CONFIG_NF_CONNTRACK_LABELS, so this host cannot carry TCP as packets, \
                         or give its own address to what it forwards to another server";
            found.push(Finding::new(OPTIONAL_FEATURE, cause, "If you need that, install a kernel with this option."));
        }
        if self.delivery.is_some_and(|support| !support.can_rewrite) {
            let cause = "the kernel lets no rule change addresses in this container, so the firewall sees aliases instead \
                         of remote clients, and a rule that names such a client has no effect";
            let fix = "Block remote clients with `arctic policy`, or in the firewall of their own gateway.";
            found.push(Finding::new(OPTIONAL_FEATURE, cause, fix));
        }
        found
    }
}

/// Returns all that this kernel lacks, whatever role the host will have.
pub async fn examine_kernel(kernel: &dyn Kernel) -> Result<Vec<Finding>, KernelError> {
    let lacks = kernel.read_neighbours().await?.lacks;
    let mut features = KernelFeatures::default();
    features.update(kernel, &lacks, Needs { tunnel: true, delivery: true, replay: false }).await?;

    Ok(lacks.into_iter().map(lacking).chain(features.findings(true)).collect())
}

/// Returns the finding that describes what does not work on a kernel that lacks the nftables expression `expression`.
pub fn lacking(expression: Expression) -> Finding {
    let effect = match expression {
        Expression::Socket | Expression::Tproxy => {
            "this host's routes carry TCP as packets, without the proxy's speed-up, or drop it where that is not possible"
        }
        Expression::Masquerade => "non-TCP traffic cannot be delivered from this host",
        Expression::SourceNat => "traffic that other software masquerades may not match routes for its original source",
    };
    let missing = without_expression(expression.text());

    if expression == Expression::Socket {
        let cause = format!("{missing}, or only a version from before May 2022 that can crash the host, so {effect}");
        let fix = "Check whether `modprobe nft_socket` succeeds. If not, install the module. If it does, install your \
                   distribution's kernel updates, or Linux 5.18 or later.";
        return Finding::new(ESSENTIAL_FEATURE, cause, fix);
    }
    Finding::new(ESSENTIAL_FEATURE, format!("{missing}, so {effect}"), install(&module_of(expression.text())))
}

fn refused(RefusedRules { expression, error }: &RefusedRules) -> Finding {
    let effect = "this host carries nothing: its routes drop their traffic, except that a route for everything leaves it \
                  unencrypted unless it fails closed";
    let (missing, fix) = match expression {
        Some(name) => (without_expression(name), install(&module_of(name))),
        None => (
            format!("the kernel refuses Arctic's nftables rules ({error})"),
            "Install a kernel that has all of nftables, with connection tracking and NAT.".to_owned(),
        ),
    };
    Finding::new(ESSENTIAL_FEATURE, format!("{missing}, so {effect}"), fix)
}

fn without_expression(name: &str) -> String {
    format!("the kernel has no nftables expression `{name}` (module {})", module_of(name))
}

fn module_of(expression: &str) -> String {
    match expression {
        "fib" => "nft_fib_inet".to_owned(),
        "notrack" => "nft_ct".to_owned(),
        name => format!("nft_{name}"),
    }
}

/// The kernel loads modules on demand, so a module is more likely missing than not loaded.
fn install(module: &str) -> String {
    format!("Check whether `modprobe {module}` succeeds. If not, install the module or a kernel that has it.")
}
