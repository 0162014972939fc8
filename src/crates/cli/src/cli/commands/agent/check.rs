//! `arctic agent check` (operations.md §5): checks whether this host can run the agent. It runs the same checks as the
//! agent does at startup, and changes nothing.

use super::install::{Settings, command_to_set, is_supervised};
use crate::{
    cli::{
        args::Globals,
        errors::{CliError, Exit},
        output::{Column, Noun, cell_plain, render_list},
        session::{output_of, print},
    },
    daemon::{
        self,
        ports::{Available, Port},
        preflight::{Obstacle, stored_membership},
        settings_file,
    },
};
use arctic_api::tls::supplied_certificate;
use arctic_cluster::license::TrustRoots;
use arctic_core::model::{Check, Finding, UnixTime, with_causes};
use arctic_dataplane::{examine_answers, examine_buffers};
use arctic_host::{
    env::{Clock, SystemClock},
    kernel::KernelError,
};
use arctic_linux::{LinuxKernel, capability, tun, wire};
use arctic_node::{Config, StartError, check_data_dir};
use arctic_reconcile::{OPTIONAL_FEATURE, examine_kernel};
use serde_json::{Value, json};
use std::{fs, io, net::SocketAddr, time::Duration};

const CAPABILITIES: [(u32, &str); 2] = [(capability::NET_ADMIN, "CAP_NET_ADMIN"), (capability::NET_RAW, "CAP_NET_RAW")];
/// How far the system clock may be behind the binary's modification time before `arctic agent check` reports a wrong
/// clock. The modification time comes from the build machine, whose clock may be slightly ahead.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(24 * 60 * 60);
/// No build is older than the start of 2026. A file can be, if it was copied before the clock was set.
const EARLIEST_BUILD: UnixTime = UnixTime::from_secs(1_767_225_600);

const NOUN: Noun = Noun {
    keys: &["check", "ok", "text", "fix"],
    columns: &[
        Column::new("CHECK", "check", cell_plain),
        Column::new("OK", "ok", cell_plain),
        Column::new("TEXT", "text", cell_plain),
        Column::new("FIX", "fix", cell_plain),
    ],
};

/// The result of one host check of `arctic agent check`.
struct Line {
    check: &'static str,
    text: String,
    /// The command or advice that fixes the problem that a host check found, as in `Finding::fix`. `None` if the check
    /// passed.
    fix: Option<String>,
}

impl Line {
    fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Self { check, text: text.into(), fix: None }
    }

    fn wrong(check: &'static str, text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, text: text.into(), fix: Some(fix.into()) }
    }

    /// Converts a result of `arctic agent check` into the corresponding check of `arctic doctor`, if there is one.
    fn check(&self) -> Option<Check> {
        let id = match self.check {
            "settings" => "config.settings",
            "privileges" => "caps",
            "kernel" => "kernel.expression",
            "answers" => "answers.unheard",
            "tunnel" => "kernel.tun",
            "API_PORT" => "port.api",
            "TPROXY_PORT" => "port.tproxy",
            "IPTUN_PORT" => "port.iptun",
            "DATA_DIR" => "data.writable",
            "clock" => "clock.host",
            // The remaining lines are informational, or concern only an upgrade.
            _ => return None,
        };
        let found = |fix: &String| Finding::new(id, self.text.as_str(), fix.as_str()).into();
        Some(self.fix.as_ref().map_or_else(|| Check::passed(id), found))
    }

    fn for_people(&self) -> String {
        match &self.fix {
            None => format!("ok     {}\n", self.text),
            // Scripts look for this word, so it must not change.
            Some(fix) => format!("WRONG  {}\n       {}\n", self.text, Finding::labelled(fix)),
        }
    }

    fn object(&self) -> Value {
        json!({ "check": self.check, "ok": self.fix.is_none(), "text": self.text, "fix": self.fix })
    }
}

pub(crate) async fn run(globals: &Globals) -> Result<(), CliError> {
    let (view, _) = output_of(globals)?;
    let lines = examine(&globals.trust_roots).await;
    if view.is_structured() {
        print(&render_list(&NOUN, lines.iter().map(Line::object).collect(), &view)?);
    } else {
        print(&lines.iter().map(Line::for_people).collect::<String>());
    }
    match lines.iter().filter(|line| line.fix.is_some()).count() {
        0 => Ok(()),
        wrong => {
            let text = format!("this host cannot run the agent yet: {wrong} of {} checks failed", lines.len());
            Err(CliError::new(Exit::General, "HOST_UNFIT", text))
        }
    }
}

/// Runs the host checks that `arctic doctor` shows when no agent is running.
pub(crate) async fn host_checks(roots: &TrustRoots) -> Vec<Check> {
    let mut checks = Vec::from_iter(examine(roots).await.iter().filter_map(Line::check));
    // The kcp transport shares the IP tunnel's port, whose check reports a failure for both.
    if checks.contains(&Check::passed("port.iptun")) {
        checks.push(Check::passed("port.kcp"));
    }
    checks
}

/// Checks the agent settings on this host for `arctic doctor`. The CLI does this itself, because an agent that has not
/// joined a cluster cannot run its own checks.
pub(crate) fn settings_checks() -> Vec<Check> {
    Settings::in_force().iter().flat_map(settings).filter_map(|line| line.check()).collect()
}

async fn examine(roots: &TrustRoots) -> Vec<Line> {
    let (config, mut lines) = match Settings::in_force() {
        Ok(found) => (found.config.clone(), settings(&found)),
        Err(e) => (
            Config::default(),
            vec![Line::wrong("settings", e.text, "Run the check again as root: `sudo arctic agent check`.")],
        ),
    };
    let runs = matches!(daemon::claim(), Err(daemon::DaemonError::SecondAgent));
    let privileges = privileges(&fs::read_to_string("/proc/self/status").unwrap_or_default());
    let may_ask = privileges.fix.is_none();
    lines.push(privileges);
    if may_ask {
        lines.extend(expressions(lacks().await));
        lines.extend(examine_buffers().map(|limit| Line::ok("buffers", format!("{}. {}", limit.cause, limit.fix))));
        lines.extend(
            wire::check_support()
                .map(|lack| Line::ok("feature", format!("{}. {}", lack.cause, Finding::labelled(&lack.fix)))),
        );
        // Only one process can intercept the SYN-ACKs, so skip this check while an agent is running.
        let finding = if runs { None } else { examine_answers(config.fwmark_mask.own()) };
        lines.push(match finding {
            None => Line::ok("answers", "the kernel lets the agent intercept SYN-ACKs to clients"),
            Some(finding) => Line::wrong("answers", finding.cause, finding.fix),
        });
    }
    lines.push(tunnel(tun::open_clone_device().map(drop)));
    for which in Port::ALL {
        lines.push(port(which, &config, runs).await);
    }
    lines.push(data(&config, roots));
    if let Err(old) = arctic_node::check_upgrade(&config.data_dir) {
        lines.push(Line::wrong("members", old.to_string(), "arctic peers list"));
    }
    if let Err(e) = supplied_certificate(&config) {
        lines.push(Line::wrong("settings", e.to_string(), "Correct the file, or remove API_TLS_CERT and API_TLS_KEY."));
    }
    lines.push(clock(SystemClock::new().unix(), program_made()));
    lines.push(supervisor());
    lines
}

/// Returns one result for each problem in the settings file and for each invalid value in the environment.
fn settings(settings: &Settings) -> Vec<Line> {
    let edit = format!("$EDITOR {}", settings_file::PATH);
    let of_file =
        settings.file.problems().into_iter().map(|problem| Line::wrong("settings", problem.to_string(), &edit));
    let of_environment = settings.invalid.iter().filter(|e| settings.file.get(e.variable) != Some(&e.value));
    let of_environment =
        of_environment.map(|e| Line::wrong("settings", e.to_string(), format!("unset {}", e.variable)));
    of_file.chain(of_environment).collect()
}

/// Checks that this process has the Linux capabilities that the agent needs. `status` is the content of
/// `/proc/self/status`.
fn privileges(status: &str) -> Line {
    let lacking = CAPABILITIES.iter().filter(|(number, _)| !capability::has(status, *number)).map(|(_, name)| *name);
    let lacking = lacking.collect::<Vec<_>>().join(" and ");
    if lacking.is_empty() {
        return Line::ok("privileges", "this user has the privileges to configure the network");
    }
    let is_root = status.lines().any(|line| line.starts_with("Uid:\t0\t"));
    let fix = if is_root {
        "start the container with --cap-add NET_ADMIN --cap-add NET_RAW"
    } else {
        "sudo arctic agent check"
    };
    Line::wrong("privileges", format!("this user lacks {lacking}"), fix)
}

async fn lacks() -> Result<Vec<Finding>, KernelError> {
    examine_kernel(&LinuxKernel::open()?).await
}

fn expressions(lacks: Result<Vec<Finding>, KernelError>) -> Vec<Line> {
    match lacks {
        Err(e) => {
            let fix = "Check that the kernel supports nftables: `modprobe nf_tables` must succeed.";
            vec![Line::wrong("kernel", format!("cannot read the nftables state: {e}"), fix)]
        }
        Ok(lacks) => {
            let can_run = lacks.iter().all(|finding| finding.id == OPTIONAL_FEATURE);
            let summary = Line::ok("kernel", "the kernel supports every nftables expression that the agent needs");
            let line = |Finding { id, cause, fix }| match id {
                OPTIONAL_FEATURE => Line::ok("feature", format!("{cause}. {fix}")),
                _ => Line::wrong("kernel", cause, fix),
            };
            can_run.then_some(summary).into_iter().chain(lacks.into_iter().map(line)).collect()
        }
    }
}

fn tunnel(opened: io::Result<()>) -> Line {
    match opened {
        Ok(()) => Line::ok("tunnel", "/dev/net/tun can be opened"),
        Err(e) => Line::wrong(
            "tunnel",
            format!("cannot open /dev/net/tun, so UDP and ICMP cannot be carried: {e}"),
            "Check that `modprobe tun` succeeds and that this user may open the device. A container needs `--device /dev/net/tun`.",
        ),
    }
}

async fn port(port: Port, config: &Config, agent_runs: bool) -> Line {
    let (setting, address) = (port.setting(), port.address(config));
    let name = format!("port {}/{}", address.port(), port.protocol());
    let error = match port.examine(config, agent_runs).await {
        Ok(Available::Free) => return Line::ok(setting, format!("{name} is free")),
        Ok(Available::HeldByAgent) => return Line::ok(setting, format!("{name} is in use by the running agent")),
        Ok(Available::HolderUnknown) => {
            return Line::ok(
                setting,
                format!("{name} is in use, but this user cannot see whether the agent or another program uses it"),
            );
        }
        Err(e) => e,
    };
    let show_holder = format!("ss -tulnp sport = :{}", address.port());
    let text = format!("cannot bind {name}: {error}; `{show_holder}` shows which program uses it");
    if let obstacle @ Obstacle::ForeignAddress(_) = Obstacle::of_port(port, address, error) {
        return Line::wrong(setting, obstacle.to_string(), "Set API_BIND to an address of this host, or remove it.");
    }
    for number in (address.port()..=u16::MAX).skip(1) {
        if port.try_bind(SocketAddr::new(address.ip(), number)).await.is_ok() {
            return Line::wrong(setting, text, command_to_set(&format!("{setting}={number}")));
        }
    }
    Line::wrong(setting, text, format!("Check which program uses the port: `{show_holder}`."))
}

fn data(config: &Config, roots: &TrustRoots) -> Line {
    let directory = config.data_dir.display();
    if let Err(e) = check_data_dir(&config.data_dir) {
        return Line::wrong(
            "DATA_DIR",
            with_causes(&e),
            "Check that DATA_DIR names the right directory, that the agent's user may write to it, and that its disk is mounted read-write.",
        );
    }
    match stored_membership(&config.data_dir, roots) {
        Ok(_) => Line::ok("DATA_DIR", format!("{directory} is writable")),
        Err(e) => {
            let text =
                format!("this build of the agent cannot start with the data in {directory}: {}", with_causes(&e));
            let fix = match e {
                StartError::License { .. } => "Install a build of arctic that trusts the vendor key of this license.",
                _ => "Follow the advice in the message above.",
            };
            Line::wrong("DATA_DIR", text, fix)
        }
    }
}

/// Returns the modification time of the running binary.
fn program_made() -> UnixTime {
    let modified = std::env::current_exe().and_then(fs::metadata).and_then(|found| found.modified());
    let since_1970 = modified.ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    UnixTime::from_secs(since_1970.as_secs()).max(EARLIEST_BUILD)
}

/// Fails if the clock has evidently not been set, as after the boot of a host that has no battery for it.
pub(crate) fn require_clock() -> Result<(), CliError> {
    let now = SystemClock::new().unix();
    if now >= EARLIEST_BUILD {
        return Ok(());
    }
    let error =
        CliError::new(Exit::General, "HOST_UNFIT", format!("this host's clock has not been set: it shows {now}"));
    Err(error.with_hint("wait for NTP, or set the time with `date -u -s`, and run the command again"))
}

fn clock(now: UnixTime, made: UnixTime) -> Line {
    if now.plus(CLOCK_TOLERANCE) >= made {
        return Line::ok("clock", format!("the system time is {now}"));
    }
    let text = format!(
        "the system time is {now}, but this binary dates from {made}; peers reject requests from a host whose \
         clock is more than 60 s off"
    );
    Line::wrong("clock", text, "Check the system time and its synchronization, for example with `timedatectl`.")
}

fn supervisor() -> Line {
    Line::ok(
        "systemd",
        match sd_notify::booted() {
            Ok(true) => "this host runs systemd, so `arctic agent install` is available",
            _ if is_supervised() => "this host does not run systemd, and uses `arctic agent supervise` instead",
            _ => {
                "this host does not run systemd, so `arctic agent install` is unavailable; have your init system \
                 start `arctic agent supervise`"
            }
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::Expression;
    use arctic_reconcile::lacking;

    #[test]
    fn reports_each_missing_capability_with_its_fix() {
        let line = |uid: u32, held: u64| privileges(&format!("Name:\tarctic\nUid:\t{uid}\t0\nCapEff:\t{held:016x}\n"));
        assert!(line(1000, 1 << 12 | 1 << 13).fix.is_none());
        let lacking = line(0, 1 << 12);
        assert!(lacking.text.starts_with("this user lacks CAP_NET_RAW") && lacking.fix.unwrap().contains("--cap-add"));
        let lacking = line(1000, 0);
        assert!(
            lacking.text.starts_with("this user lacks CAP_NET_ADMIN and CAP_NET_RAW")
                && lacking.fix.unwrap().starts_with("sudo")
        );
    }

    #[test]
    fn fails_if_the_kernel_lacks_an_expression_or_nftables_is_unreadable() {
        let fixes = |lacks| expressions(lacks).into_iter().map(|line| line.fix).collect::<Vec<_>>();
        assert_eq!(fixes(Ok(vec![])), [None]);
        let lacks = [Expression::Socket, Expression::Tproxy].map(lacking).into();
        let commands = |lacks| -> Vec<String> {
            fixes(lacks).iter().flatten().map(|fix| fix.split('`').nth(1).unwrap().to_owned()).collect()
        };
        assert_eq!(commands(Ok(lacks)), ["modprobe nft_socket", "modprobe nft_tproxy"]);
        assert_eq!(commands(Err(KernelError::new("asking", "no"))), ["modprobe nf_tables"]);
    }

    #[test]
    fn fails_if_the_clock_is_earlier_than_the_binary() {
        let made = UnixTime::from_secs(1_800_000_000);
        assert!(clock(made, made).fix.is_none() && clock(made.minus(CLOCK_TOLERANCE), made).fix.is_none());
        assert!(clock(UnixTime::from_secs(0), made).fix.is_some());
    }
}
