//! Long-lived child processes that never outlive their owner.

use std::process::{Child, Command, ExitStatus};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child process in its own process group. Dropping it kills the group and reaps the child.
pub struct Process {
    program: String,
    child: Child,
}

impl Process {
    pub(super) fn spawn(command: Command) -> Result<Process> {
        let program = command.get_program().to_string_lossy().into_owned();
        let child = spawn_on_lasting_thread(command).with_context(|| format!("starting {program}"))?;
        Ok(Process { program, child })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the underlying `Child`, which gives access to the process's stdin, stdout and stderr pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().with_context(|| format!("waiting for {}", self.program))
    }

    /// Waits at most `limit` for the process to exit. Returns `None` if it is still running.
    pub fn wait(&mut self, limit: Duration) -> Result<Option<ExitStatus>> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.ended()? {
                return Ok(Some(status));
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends a signal to the process, but not to its group. Does nothing if the process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if self.ended()?.is_none() {
            kill_process(self.raw_pid(), signal).with_context(|| format!("signalling {}", self.program))?;
        }
        Ok(())
    }

    /// Sends SIGSTOP, and waits until that has stopped every thread.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        crate::deadline::wait("every thread has stopped", crate::deadline::DEADLINE, || {
            for task in std::fs::read_dir(format!("/proc/{}/task", self.pid()))? {
                anyhow::ensure!(std::fs::read_to_string(task?.path().join("status"))?.contains("State:\tT"));
            }
            Ok(())
        });
        Ok(())
    }

    /// Sends SIGTERM to the process, and SIGKILL if it is still running after `grace`.
    pub fn stop(&mut self, grace: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        match self.wait(grace)? {
            Some(status) => Ok(status),
            None => self.kill(),
        }
    }

    /// Sends SIGKILL to the whole process group, and reaps the child.
    pub fn kill(&mut self) -> Result<ExitStatus> {
        if let Some(status) = self.ended()? {
            return Ok(status);
        }
        kill_process_group(self.raw_pid(), Signal::KILL).with_context(|| format!("killing {}", self.program))?;
        self.child.wait().with_context(|| format!("reaping {}", self.program))
    }

    fn raw_pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("{self}: {error:#}");
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {})", self.program, self.pid())
    }
}

type SpawnRequest = (Command, Sender<io::Result<Child>>);

/// Spawns a command from a thread that lives as long as this process. The kernel sends the parent-death signal when the
/// *thread* that forked exits, so a short-lived thread must not fork.
fn spawn_on_lasting_thread(command: Command) -> io::Result<Child> {
    static REQUESTS: OnceLock<Sender<SpawnRequest>> = OnceLock::new();
    let requests = REQUESTS.get_or_init(|| {
        let (requests, inbox) = channel::<SpawnRequest>();
        thread::spawn(move || {
            for (mut command, reply) in inbox {
                // If the caller has stopped waiting, the child's handle is dropped. The parent-death signal still ends
                // the child eventually.
                let _ = reply.send(command.spawn());
            }
        });
        requests
    });
    let (reply, result) = channel();
    requests.send((command, reply)).map_err(|_| io::ErrorKind::BrokenPipe)?;
    result.recv().map_err(|_| io::ErrorKind::BrokenPipe)?
}

/// Returns the total CPU time of these processes, including their threads that have exited.
pub fn processor_time(processes: &[u32]) -> Result<Duration> {
    /// The unit of CPU times in `/proc`, which is the same on every Linux system.
    const TICK: Duration = Duration::from_millis(10);
    /// The indexes of the CPU times `utime` and `stime` among the fields of `/proc/<pid>/stat` that follow the process
    /// name. The name is skipped because it may contain spaces.
    const FIELDS: [usize; 2] = [11, 12];
    let mut spent = Duration::ZERO;
    for process in processes {
        let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        for field in FIELDS {
            spent += TICK * fields.get(field).context("the process's stat file has no CPU time")?.parse::<u32>()?;
        }
    }
    Ok(spent)
}

/// Returns the total resident memory of these processes.
pub fn resident_kib(processes: &[u32]) -> Result<u64> {
    processes.iter().map(|process| status_kib(*process, "VmRSS:")).sum()
}

/// Returns the resident memory of a process without the pages of files, which the kernel can reclaim.
pub fn anonymous_kib(process: u32) -> Result<u64> {
    status_kib(process, "RssAnon:")
}

fn status_kib(process: u32, label: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next());
    Ok(kib.with_context(|| format!("the process's status file has no line {label}"))?.parse()?)
}
