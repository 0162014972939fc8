//! Helpers that run closures and shell commands in network namespaces, each of which has its own thread.

use arctic_core::model::{PeerId, SigningKey};
use arctic_host::env::EngineSetup;
use rustix::thread::{UnshareFlags, gettid, unshare_unsafe};
use std::sync::Arc;
use std::{future::Future, process::Command, sync::mpsc, thread::JoinHandle};

type Job = Box<dyn FnOnce() + Send>;

/// A thread in a new network namespace with loopback up. Dropping it ends the thread and the namespace. Requires root.
pub(crate) struct Namespace {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    /// The thread id. `ip link set … netns <id>` moves a link into this namespace.
    pub id: i32,
}

impl Namespace {
    pub(crate) fn new() -> Self {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (ready, id) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            enter_new_namespace();
            ready.send(gettid().as_raw_nonzero().get()).expect("the creator waits");
            queue.iter().for_each(|job| job());
        });
        let id = id.recv().expect("a network namespace can be created (needs root)");
        Self { jobs: Some(jobs), thread: Some(thread), id }
    }

    /// Runs `job` in the namespace, and panics if `job` panics.
    pub(crate) fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (send, result) = mpsc::channel();
        let job = Box::new(move || {
            let _ = send.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)));
        });
        self.jobs.as_ref().expect("set until drop").send(job).expect("the thread runs until drop");
        result.recv().expect("the job returns a result").unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Starts a thread in the namespace.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.run(move || drop(std::thread::spawn(job)));
    }

    pub(crate) fn sh(&self, command: &str) -> String {
        let command = command.to_owned();
        self.run(move || sh(&command))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        drop(self.jobs.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Runs `test` on a new thread in a new network namespace with loopback up. Needs root.
pub(crate) fn in_namespace<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send + 'static) {
    let thread = std::thread::spawn(move || {
        enter_new_namespace();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(test());
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn enter_new_namespace() {
    // SAFETY: only the network namespace is unshared, which no memory or descriptor of other threads depends on.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace can be created (needs root)");
    // Without duplicate address detection a new link-local address can be used at once.
    sh("sysctl -qw net.ipv6.conf.default.accept_dad=0 && ip link set lo up");
}

/// Runs a shell command in this thread's namespace, and returns its output.
pub(crate) fn sh(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().expect("sh runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Returns the settings that an agent gives its data plane by default.
pub(crate) fn engine_setup(local: PeerId, key: SigningKey) -> EngineSetup {
    EngineSetup {
        local,
        key,
        ports: Default::default(),
        own_mark: 0xfff0_0000,
        forbidden_ports: vec![8080],
        findings: Default::default(),
        detours: Arc::new(()),
        known_paths: None,
        parity: true,
        shows_dscp: true,
        usage: Arc::default(),
        inline_status: Default::default(),
        retired: Arc::new(Vec::new),
    }
}
