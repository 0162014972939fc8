//! `arctic agent install|upgrade|uninstall` (operations.md §5): manages the agent as a systemd service on this host.

use super::{
    running::{Running, reloadable_agent},
    saved_data::SavedData,
    service_user,
    systemd::{SERVICE, failed, started, systemctl},
};
use crate::{
    cli::{
        args::Globals,
        errors::{CliError, Exit},
        files,
        output::{
            log::Log,
            prompt::{confirm, must_ask},
        },
        session::{output_of, print, print_result},
    },
    daemon::{
        self, boot_service,
        settings_file::{PATH as SETTINGS, PATH_SETTINGS, SettingsFile, all_settings, is_setting},
    },
};
use arctic_core::model::{OLDEST_SUPPORTED, VERSION, is_older, is_too_old};
use arctic_node::{Config, ConfigError, made_in};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
};

const UNIT: &str = include_str!("arctic.service");
const UNIT_FILE: &str = "/etc/systemd/system/arctic.service";
const GUARD_SERVICE: &str = "arctic-guard";
const PROGRAM: &str = "/usr/local/bin/arctic";
const SETTINGS_DIR: &str = "/etc/arctic";
/// The initial content of the settings file, which the packages install too.
const FIRST_SETTINGS: &str = include_str!("agent.env");
const SERVICE_SCRIPT: &str = "/etc/init.d/arctic";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/arctic.service";

/// The agent's settings: the settings file and the configuration parsed from it.
pub(crate) struct Settings {
    pub file: SettingsFile,
    /// The agent's configuration as parsed from its settings file, in which each invalid setting has its default value.
    pub config: Config,
    /// One error for each agent setting that has an invalid value. The agent refuses to start while there are any.
    pub invalid: Vec<ConfigError>,
}

pub(crate) fn install(globals: &Globals, env: &[String]) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    needs_systemd_and_root()?;
    not_packaged(NEW_PACKAGE)?;
    let settings = Settings::of_file()?.changed(env)?;
    settings.warn(log);
    let own = std::env::current_exe().map_err(|e| failed("the arctic binary", &e))?;
    let unit = settings.unit();
    let holds = |file: &str, wanted: &[u8]| fs::read(file).is_ok_and(|found| found == wanted);
    let program = fs::read(&own).map_err(|e| failed(&own, &e))?;
    let same = holds(PROGRAM, &program) && holds(UNIT_FILE, unit.as_bytes()) && holds(SETTINGS, settings.file.bytes());
    if !globals.dry_run {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(SETTINGS_DIR).map_err(|e| failed(SETTINGS_DIR, &e))?;
        service_user::prepare(&settings.config)?;
        let before =
            [(PROGRAM, 0o755), (UNIT_FILE, 0o644), (SETTINGS, 0o600)].map(|(file, mode)| (file, fs::read(file), mode));
        replace(PROGRAM, &program, 0o755)?;
        replace(UNIT_FILE, unit.as_bytes(), 0o644)?;
        // Only root may read the settings, because they may contain private addresses and names.
        replace(SETTINGS, settings.file.bytes(), 0o600)?;
        update_boot_unit()?;
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", SERVICE])?;
        if same {
            started(systemctl(&["start", SERVICE]))?;
        } else if reloadable_agent().is_none() {
            started(systemctl(&["restart", SERVICE]))?;
        } else if let Err(e) = started(systemctl(&["reload", SERVICE])) {
            // Restore the old files: the old agent is still running, and the next boot needs files that work.
            for (file, content, mode) in before {
                match content {
                    Ok(content) => replace(file, &content, mode)?,
                    Err(_) => gone(Path::new(file), fs::remove_file(file))?,
                }
            }
            update_boot_unit()?;
            systemctl(&["daemon-reload"])?;
            return Err(e.with_text("the new agent cannot start, so the running agent continues with the old settings"));
        }
    }
    let port = settings.config.api_bind.port();
    let text = match globals.dry_run {
        true => format!("{PROGRAM}, {UNIT_FILE} and {SETTINGS} would be written, and the agent started"),
        false => format!("The agent is running and will start at boot. Its API listens on port {port}"),
    };
    print_result(
        &view,
        &text,
        json!({ "program": PROGRAM, "unit": UNIT_FILE, "settings": SETTINGS, "api_port": port }),
    )?;
    log.hint("Check it with `arctic status`, and read its log with `journalctl -u arctic`");
    Ok(())
}

pub(crate) async fn upgrade(globals: &Globals, from: Option<&Path>) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    needs_systemd_and_root()?;
    not_packaged(NEW_PACKAGE)?;
    // Put the temporary file next to the installed binary, because the temporary directory may be mounted `noexec`.
    let directory = Path::new(PROGRAM).parent().unwrap_or(Path::new("/"));
    let piped = from.is_some_and(files::is_stdio).then(|| files::ScratchFile::from_stdin(directory, b"\x7fELF", 0o700));
    let piped = piped.transpose().map_err(|e| failed("stdin", &e))?;
    let from = match from {
        Some(file) => piped.as_ref().map_or_else(|| file.to_owned(), files::ScratchFile::path),
        None => std::env::current_exe().map_err(|e| failed("the arctic binary", &e))?,
    };
    let [old, new] = [Path::new(PROGRAM), &from].map(version_of);
    let (old, new) = (old?, new?);
    let program = fs::read(&from).map_err(|e| failed(&from, &e))?;
    let before = fs::read(PROGRAM).map_err(|e| failed(PROGRAM, &e))?;
    let text = format!("{old} -> {new}");
    if program == before {
        return print_result(
            &view,
            &format!("This binary is already installed: {new}"),
            json!({ "from": old, "to": new }),
        );
    }
    let settings = Settings::of_file()?.valid()?;
    settings.warn(log);
    check_releases(new.trim_start_matches("arctic "), &settings.config)?;
    let mut running = Running::find(globals, &settings.config).await?;
    let cut = running.ending;
    let object = json!({ "from": old, "to": new, "connections_cut": cut });
    if globals.dry_run {
        return print_result(
            &view,
            &format!("The agent would be upgraded: {text}; {} connections would be closed", shown(cut)),
            object,
        );
    }
    if cut != Some(0) {
        log.warn(&format!("the upgrade closes {} connections that run through this host", shown(cut)));
    }
    running.halt().await?;
    let copy = match SavedData::of(&settings.config.data_dir) {
        Ok(copy) => copy,
        // The copy can fail, for example on a full disk. Nothing has changed yet, so start the old agent again.
        Err(e) => {
            running.begin()?;
            return Err(e);
        }
    };
    if let Err(e) = replace(PROGRAM, &program, 0o755).and_then(|()| running.begin()) {
        running.give_up();
        replace(PROGRAM, &before, 0o755)?;
        copy.restore()?;
        running.begin()?;
        return Err(
            e.with_text(&format!("{new} could not start, so {old} was restored with its data and is running again"))
        );
    }
    copy.remove();
    update_boot_unit()?;
    systemctl(&["daemon-reload"])?;
    print_result(&view, &format!("The agent was upgraded: {text}"), object)
}

/// Checks that the version `new` can take this host over, and would refuse none of the members.
fn check_releases(new: &str, config: &Config) -> Result<(), CliError> {
    if is_too_old(new) {
        let error =
            CliError::conflict(format!("cannot go back to {new}, which does not know this host's kernel state"));
        return Err(error.with_hint(format!("install {OLDEST_SUPPORTED} first, and follow its guide from there")));
    }
    if is_older(new, VERSION) {
        return Ok(());
    }
    arctic_node::check_upgrade(&config.data_dir).map_err(|old| CliError::conflict(old.to_string()))
}

/// Makes the boot unit in `/etc` exist exactly while the program in `/usr/local/bin` is the installed one.
/// Beside a package, the unit would hide the packaged one.
fn update_boot_unit() -> Result<(), CliError> {
    let is_standalone =
        [UNIT_FILE, PROGRAM].iter().all(|file| Path::new(file).exists()) && !Path::new(PACKAGED_UNIT).exists();
    let updated = if is_standalone { boot_service::add_unit() } else { boot_service::remove_unit() };
    updated.map_err(|e| failed(format!("the unit {GUARD_SERVICE}"), &e))
}

fn shown(connections: Option<u64>) -> String {
    connections.map_or_else(|| "an unknown number of".to_owned(), |n| n.to_string())
}

pub(crate) async fn uninstall(globals: &Globals, purge: bool) -> Result<(), CliError> {
    let (view, log) = output_of(globals)?;
    needs_systemd_and_root()?;
    not_packaged(if purge {
        ["apt purge arctic", "rpm -e arctic && rm -r /opt/tillered /etc/arctic && userdel arctic"]
    } else {
        ["apt remove arctic", "rpm -e arctic"]
    })?;
    let settings = Settings::of_file()?;
    settings.warn(log);
    let mut removals = vec![format!("the systemd service {SERVICE} ({UNIT_FILE})"), PROGRAM.to_owned()];
    if purge {
        removals.push(format!("{SETTINGS_DIR} with all settings"));
        removals.push(format!(
            "the agent's files in the data directory {}, including this host's identity and database",
            settings.config.data_dir.display()
        ));
    }
    if must_ask(globals)? {
        confirm("Uninstall the agent from this host?", &removals)?;
    }
    if !globals.dry_run {
        if Path::new(UNIT_FILE).exists() {
            systemctl(&["disable", "--now", SERVICE])?;
        }
        if systemctl(&["is-active", GUARD_SERVICE]).is_ok() {
            systemctl(&["stop", GUARD_SERVICE])?;
        }
        settings.clear_kernel().await?;
        for file in [UNIT_FILE, PROGRAM] {
            gone(Path::new(file), fs::remove_file(file))?;
        }
        update_boot_unit()?;
        systemctl(&["daemon-reload"])?;
        if purge {
            for path in settings.made() {
                let removed = fs::remove_file(&path).or_else(|e| match e.kind() {
                    io::ErrorKind::IsADirectory => fs::remove_dir(&path),
                    _ => Err(e),
                });
                let is_used = removed.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::DirectoryNotEmpty);
                if !is_used {
                    gone(&path, removed)?;
                }
            }
            gone(Path::new(SETTINGS_DIR), fs::remove_dir_all(SETTINGS_DIR))?;
            service_user::remove()?;
        }
    }
    let verb = if globals.dry_run { "would be removed" } else { "were removed" };
    let kept = if purge { "" } else { "; its data and settings are kept (--purge removes them)" };
    print_result(&view, &format!("The agent and its kernel state {verb}{kept}"), json!({ "purged": purge }))
}

/// Runs `work` while the systemd service is stopped. If the service was running, starts it again afterwards.
pub(crate) fn while_stopped<T>(work: impl FnOnce() -> Result<T, CliError>) -> Result<T, CliError> {
    let runs = sd_notify::booted().unwrap_or(false) && systemctl(&["is-active", SERVICE]).is_ok();
    if runs {
        systemctl(&["stop", SERVICE])?;
    }
    let done = work();
    if runs {
        started(systemctl(&["start", SERVICE]))?;
    }
    done
}

/// Runs `arctic agent clear` for the package removal scripts: clears the agent's kernel state and prints the paths that
/// a purge must delete.
pub(crate) async fn clear(globals: &Globals) -> Result<(), CliError> {
    let settings = Settings::of_file()?;
    settings.warn(Log::new(globals, None));
    let made = settings.made().into_iter().map(|path| path.display().to_string());
    // Skip paths that contain a newline, because the script would read them as two paths and delete the wrong file.
    print(&made.filter(|path| !path.contains('\n')).map(|path| path + "\n").collect::<String>());
    settings.clear_kernel().await
}

/// Runs `arctic agent prepare` for the systemd unit and the packages. An invalid setting causes a warning, not a
/// failure.
pub(crate) fn prepare(globals: &Globals) -> Result<(), CliError> {
    let settings = Settings::in_force()?;
    settings.warn(Log::new(globals, None));
    service_user::prepare(&settings.config)?;
    // A package may have replaced the program in `/usr/local/bin`.
    update_boot_unit()
}

/// Returns the configuration that an agent would use if it started now, with defaults in place of invalid settings.
pub(crate) fn settings_in_force() -> Result<Config, CliError> {
    Ok(Settings::in_force()?.config)
}

/// Returns a shell command that applies `setting`, given as `NAME=VALUE`, to the local agent.
pub(crate) fn command_to_set(setting: &str) -> String {
    let name = setting.split('=').next().unwrap_or_default();
    let edit = format!("sed -i '/^{name}=/d' {SETTINGS} && echo {setting} >>{SETTINGS}");
    if is_supervised() {
        format!("{edit} && arctic agent reload")
    } else if !sd_notify::booted().unwrap_or(false) {
        format!("{setting} arctic agent run")
    } else if Path::new(PACKAGED_UNIT).exists() {
        format!("{edit} && systemctl reload-or-restart {SERVICE}")
    } else {
        format!("arctic agent install --env {setting}")
    }
}

/// Returns the shell command that starts an agent on this host.
pub(crate) fn command_to_start() -> &'static str {
    if is_supervised() {
        if Path::new(SERVICE_SCRIPT).exists() { "/etc/init.d/arctic start" } else { "arctic agent supervise" }
    } else if is_installed() {
        "systemctl start arctic"
    } else if sd_notify::booted().unwrap_or(false) {
        "arctic agent install"
    } else {
        "arctic agent run"
    }
}

/// Returns whether this host runs the agent with `arctic agent supervise`.
pub(crate) fn is_supervised() -> bool {
    let has_script = || fs::read_to_string(SERVICE_SCRIPT).is_ok_and(|script| script.contains("agent supervise"));
    !sd_notify::booted().unwrap_or(false) && (daemon::supervisor::is_in_use() || has_script())
}

fn is_installed() -> bool {
    is_supervised() || [PACKAGED_UNIT, UNIT_FILE].iter().any(|unit| Path::new(unit).exists())
}

/// Returns whether systemd started this process as part of one of Arctic's units, and therefore with the agent's
/// environment.
fn is_run_by_unit() -> bool {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    groups.split(['/', '\n']).any(|group| matches!(group.strip_suffix(".service"), Some(SERVICE | GUARD_SERVICE)))
}

fn settings_file() -> Result<SettingsFile, CliError> {
    let file = SettingsFile::read().map_err(|e| failed(SETTINGS, &e))?;
    Ok(file.unwrap_or_else(|| SettingsFile::parse(FIRST_SETTINGS.into())))
}

/// Returns the settings file in a form that is safe to share, with only the lines that set known agent settings.
pub(crate) fn settings_shown() -> Result<String, CliError> {
    let file = settings_file()?;
    // Show only the first line of a value, because an unclosed quote makes the following lines part of it.
    let line = |name| Some(format!("{name}={}\n", file.get(name)?.lines().next().unwrap_or_default()));
    Ok(arctic_node::SETTINGS.iter().filter_map(|(name, ..)| line(*name)).collect())
}

impl Settings {
    /// Returns the settings that an agent would use if it started now. For an installed service, the variables of the
    /// operator's shell are ignored: the service never sees them, and `DATA_DIR` or `LOG_LEVEL` may be meant for
    /// another program.
    pub(crate) fn in_force() -> Result<Self, CliError> {
        let environment_counts = !is_installed() || is_run_by_unit();
        Ok(Self::new(settings_file()?, |name| std::env::var(name).ok().filter(|_| environment_counts)))
    }

    /// Like [`Self::in_force`], but does not need the file in the boot unit. That unit's user may be unable to read it,
    /// and gets its content from systemd.
    pub(crate) fn for_guard() -> Result<Self, CliError> {
        if is_run_by_unit() {
            return Ok(Self::new(SettingsFile::parse(vec![]), |name| std::env::var(name).ok()));
        }
        Self::in_force()
    }

    fn of_file() -> Result<Self, CliError> {
        Ok(Self::new(settings_file()?, |_| None))
    }

    fn new(file: SettingsFile, environment: impl Fn(&str) -> Option<String>) -> Self {
        let of_file = |name: &str| {
            let value = file.get(name).filter(|value| !value.is_empty())?;
            // Relative paths are resolved against the root directory, which is the service's working directory.
            let is_relative = PATH_SETTINGS.contains(&name) && !value.starts_with('/');
            Some(if is_relative { format!("/{value}") } else { value.to_owned() })
        };
        let (config, invalid) =
            Config::read_valid(|name| environment(name).filter(|value| !value.is_empty()).or_else(|| of_file(name)));
        Self { file, config, invalid }
    }

    fn valid(self) -> Result<Self, CliError> {
        match self.invalid.first() {
            Some(e) => Err(CliError::usage(e.to_string())),
            None => Ok(self),
        }
    }

    pub(crate) fn warn(&self, log: Log) {
        self.file.problems().iter().for_each(|problem| log.warn(&problem.to_string()));
    }

    /// Applies `changes`, each of the form `NAME=VALUE`, to the content of the agent's settings file. Comments and the
    /// order of lines are preserved.
    fn changed(&self, changes: &[String]) -> Result<Self, CliError> {
        let mut file = SettingsFile::parse(self.file.bytes().to_vec());
        for change in changes {
            let assignment = change.split_once('=').filter(|(name, _)| !name.is_empty());
            let Some((name, value)) = assignment.filter(|_| !change.contains(['\n', '\r']) && !change.ends_with('\\'))
            else {
                return Err(CliError::usage(format!(
                    "--env {change}: expected NAME=VALUE, on one line and without a trailing backslash"
                )));
            };
            if !is_setting(name) {
                let names = BTreeSet::from_iter(all_settings().map(|(known, ..)| known));
                let names = names.into_iter().collect::<Vec<_>>().join(", ");
                return Err(CliError::usage(format!("the agent has no setting {name}")).with_fact("settings", names));
            }
            file = file.with(name, value);
            if let Some(problem) = file.problems().into_iter().find(|p| Some(p.line) == file.line_of(name)) {
                return Err(CliError::usage(problem.reason));
            }
        }
        Self::new(file, |_| None).valid()
    }

    /// Returns the directories outside `/etc/arctic` to which the agent writes.
    fn directories(&self) -> BTreeSet<PathBuf> {
        let token = self.config.recovery_token_path.parent().map(Path::to_path_buf);
        let all = [Some(self.config.data_dir.clone()), token];
        all.into_iter().flatten().filter(|directory| !directory.starts_with(SETTINGS_DIR)).collect()
    }

    fn unit(&self) -> String {
        let usual = Config::default().data_dir;
        let others = self.directories().into_iter().filter(|directory| *directory != usual);
        let paths: String = others.map(|path| format!(" \"{}\"", path.display())).collect();
        UNIT.replace("ReadWritePaths=/etc/arctic", &format!("ReadWritePaths=/etc/arctic{paths}"))
    }

    /// Returns the paths that the agent has created outside `/etc/arctic`, in an order in which they can be removed.
    fn made(&self) -> Vec<PathBuf> {
        let mut made = made_in(&self.config.data_dir);
        made.push(self.config.recovery_token_path.clone());
        made.retain(|path| !path.starts_with(SETTINGS_DIR));
        made
    }

    async fn clear_kernel(&self) -> Result<(), CliError> {
        let cleared = daemon::clear_kernel_of(&self.config).await;
        cleared.map_err(|e| CliError::internal(format!("cannot remove the agent's rules from the kernel: {e}")))
    }
}

/// Returns the output of `program --version`. An upgrade uses this to detect a broken or wrong binary before it stops
/// the old agent.
fn version_of(program: &Path) -> Result<String, CliError> {
    let ran = Command::new(program).arg("--version").output();
    let said = ran.map(|out| (out.status.success(), String::from_utf8_lossy(&out.stdout).trim().to_owned()));
    match said {
        Ok((true, version)) if version.starts_with("arctic ") => Ok(version),
        Ok((_, other)) => {
            let error = CliError::invalid_file(format!("{} is not an arctic binary", program.display()));
            Err(error.with_fact("said", other))
        }
        Err(e) => Err(failed(program, &e)),
    }
}

fn needs_systemd_and_root() -> Result<(), CliError> {
    if !sd_notify::booted().unwrap_or(false) {
        let error = CliError::conflict("this command requires systemd, which is not running on this host");
        return Err(error.with_hint(
            "run `./install` of the archive for routers, or have your init system start `arctic agent supervise`",
        ));
    }
    if !fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0) {
        return Err(CliError::new(Exit::Denied, "FORBIDDEN", "this command must be run as root")
            .with_hint("run it again with sudo"));
    }
    Ok(())
}

const NEW_PACKAGE: [&str; 2] = ["apt install ./arctic_VERSION.deb", "rpm -U arctic-VERSION.rpm"];

/// Fails if the agent was installed from a package, and suggests the package manager's command instead: `debian` if
/// dpkg installed it, and otherwise `other`.
fn not_packaged([debian, other]: [&str; 2]) -> Result<(), CliError> {
    if !Path::new(PACKAGED_UNIT).exists() {
        return Ok(());
    }
    let command = if Path::new("/var/lib/dpkg/info/arctic.list").exists() { debian } else { other };
    let error =
        CliError::conflict("the agent on this host was installed from a package, so use the package manager instead");
    Err(error
        .with_fact("settings", format!("edit {SETTINGS}, then run: systemctl reload {SERVICE}"))
        .with_hint(command))
}

/// Replaces an installed file, such as the binary, by renaming a new one over it, so running processes keep the old
/// version.
fn replace(file: &str, content: &[u8], mode: u32) -> Result<(), CliError> {
    let new = format!("{file}.new");
    files::write_new(Path::new(&new), content, mode)
        // Set the mode explicitly, because the umask may have cleared some of its bits.
        .and_then(|()| fs::set_permissions(&new, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&new, file))
        .map_err(|e| failed(file, &e))
}

fn gone(file: &Path, removed: io::Result<()>) -> Result<(), CliError> {
    files::gone(removed).map_err(|e| failed(file, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_settings_keeps_other_lines_and_rejects_unknown_names() {
        let old = "# our port\nAPI_PORT=8080\nOTHER=1\n";
        let of = |text: &str| Settings::new(SettingsFile::parse(text.into()), |_| None);
        let changed = |changes: &[&str]| {
            of(old).changed(&changes.iter().map(|&c| c.to_owned()).collect::<Vec<_>>()).map_err(|e| e.text)
        };
        let new = changed(&["API_PORT=9090", "DATA_DIR=/srv/a b"]).unwrap();
        assert_eq!(new.file.bytes(), b"# our port\nAPI_PORT=9090\nOTHER=1\nDATA_DIR=/srv/a b\n");
        assert_eq!(new.config.api_bind.port(), 9090);
        assert!(new.unit().contains("\nReadWritePaths=/etc/arctic \"/srv/a b\" "), "{}", new.unit());
        assert_eq!(of(FIRST_SETTINGS).unit(), UNIT, "the default unit equals the packaged unit");
        for (bad, why) in [("DATADIR=/x", "no setting DATADIR"), ("API_PORT=0", "API_PORT=0"), ("x", "NAME=VALUE")] {
            let refused = changed(&[bad]).err().unwrap();
            assert!(refused.contains(why), "{refused}");
        }
        assert!(changed(&["DATA_DIR=~/arctic"]).err().unwrap().contains("absolute path"));
    }
}
