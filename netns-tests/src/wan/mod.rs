//! Emulates a WAN link between two hosts. It runs in user space between two TUN devices, because build machines lack
//! netem.

mod pump;
pub mod tun;

pub use arctic_links::path;

use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use arctic_links::Link;
use arctic_links::trace::Trace;
use rustix::event::{EventfdFlags, eventfd};

use crate::deadline::DEADLINE;
use crate::lab::Host;
use path::{Conditions, Counters};
use pump::{Pump, Shared};

/// The number of packets that the kernel queues for the WAN emulator to read. A whole congestion window may arrive in
/// one burst.
const DEVICE_QUEUE_PACKETS: u32 = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    AToB,
    BToA,
}

/// An emulated link, which exists until this value is dropped. Its devices are `wan-<b>` in host a and `wan-<a>` in
/// host b, with an MTU of 1500.
pub struct Wan {
    shared: Arc<Mutex<Shared>>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<std::io::Result<()>>>,
    thread_id: i32,
}

impl Wan {
    /// Connects two hosts with an emulated WAN link that has `conditions` in both directions. `seed` determines the
    /// link's random decisions.
    pub fn connect(a: (&Host, &[&str]), b: (&Host, &[&str]), conditions: Conditions, seed: u64) -> Result<Wan> {
        Wan::connect_with(a, b, conditions, seed, false)
    }

    /// Does [`Wan::connect`]. If the link `has_offloads`, a batch of up to 64 KiB crosses it whole and counts as one packet.
    /// That is the best case for every program, and lets the emulator carry several Gbit/s.
    pub fn connect_with(
        a: (&Host, &[&str]),
        b: (&Host, &[&str]),
        conditions: Conditions,
        seed: u64,
        has_offloads: bool,
    ) -> Result<Wan> {
        let devices = [device(a.0, b.0, a.1, has_offloads)?, device(b.0, a.0, b.1, has_offloads)?];
        let shared = Shared { conditions: [conditions; 2], conditions_changed: true, ..Shared::default() };
        let shared = Arc::new(Mutex::new(shared));
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let pump = Pump::new(devices, has_offloads, seed, shared.clone(), wake.clone());
        let name = format!("wan {}-{}", a.0, b.0);
        let (started, thread_id) = mpsc::channel();
        let thread = thread::Builder::new().name(name).spawn(move || {
            started.send(rustix::thread::gettid().as_raw_pid()).expect("the receiver waits for the id");
            pump.run()
        })?;
        Ok(Wan { shared, wake, thread: Some(thread), thread_id: thread_id.recv()? })
    }

    /// Returns the kernel's id of the emulator's thread.
    pub fn thread_id(&self) -> i32 {
        self.thread_id
    }

    /// Sets the conditions, such as delay, loss and rate, of one direction of the emulated link. Packets already in
    /// flight are not affected.
    pub fn set(&self, direction: Direction, conditions: Conditions) {
        self.update(|shared| shared.conditions[direction as usize] = conditions);
    }

    /// Emulates `link`, whose data flows from host b to host a. Its trace starts again at each call.
    pub fn set_link(&self, link: &Link) {
        self.update(|shared| {
            (shared.conditions, shared.new_traces) = ([link.up, link.down], Some([None, link.trace.clone()]))
        });
    }

    /// Starts the traces from host a to host b, and from host b to host a.
    pub fn set_traces(&self, traces: [Option<Arc<Trace>>; 2]) {
        self.update(|shared| shared.new_traces = Some(traces));
    }

    /// Changes the conditions, such as delay, loss and rate, of both directions of the emulated link.
    pub fn change(&self, change: impl Fn(&mut Conditions)) {
        self.update(|shared| shared.conditions.iter_mut().for_each(&change));
    }

    /// Drops all packets in both directions until [`Wan::heal`] is called.
    pub fn cut(&self) {
        self.change(|conditions| conditions.cut = true);
    }

    pub fn heal(&self) {
        self.change(|conditions| conditions.cut = false);
    }

    /// Makes the link buffer all packets instead of delivering them, until [`Wan::release`] is called.
    pub fn hold(&self) {
        self.update(|shared| shared.is_held = true);
    }

    pub fn release(&self) {
        self.update(|shared| shared.is_held = false);
    }

    pub fn conditions(&self, direction: Direction) -> Conditions {
        self.shared.lock().expect("the mutex is not poisoned").conditions[direction as usize]
    }

    /// Returns the packet counters of one direction of the emulated link, as of the emulator thread's last wake-up.
    pub fn counters(&self, direction: Direction) -> Counters {
        self.shared.lock().expect("the mutex is not poisoned").counters[direction as usize]
    }

    /// Returns when the change is in force. Until then, the emulator thread may read new packets under the old conditions.
    fn update(&self, change: impl FnOnce(&mut Shared)) {
        let (waiting, applied) = mpsc::channel();
        let mut shared = self.shared.lock().expect("the mutex is not poisoned");
        change(&mut shared);
        shared.conditions_changed = true;
        shared.waiting.push(waiting);
        drop(shared);
        // The write fails only if a wake-up is already pending.
        let _ = rustix::io::write(&*self.wake, &1u64.to_ne_bytes());
        // This times out only if the thread has failed, which `drop` reports.
        let _ = applied.recv_timeout(DEADLINE);
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        self.update(|shared| shared.stop = true);
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(Ok(()))) | None => {}
            Some(Ok(Err(error))) => eprintln!("{self:?}: stopped early: {error}"),
            Some(Err(_)) => eprintln!("{self:?}: panicked"),
        }
    }
}

impl fmt::Debug for Wan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let thread = self.thread.as_ref().map(|thread| thread.thread().name().unwrap_or_default().to_owned());
        f.debug_tuple("Wan").field(&thread).finish()
    }
}

fn device(host: &Host, peer: &Host, addresses: &[&str], has_offloads: bool) -> Result<std::fs::File> {
    let name = format!("wan-{peer}");
    let open = if has_offloads { tun::open_with_offloads } else { tun::open };
    let file = host.run(|| open(&name)).with_context(|| format!("creating device {name} in {host}"))?;
    // The device gets no link-local address, so that the link carries only the traffic that the hosts send on purpose.
    host.ip(&format!("link set {name} addrgenmode none txqueuelen {DEVICE_QUEUE_PACKETS} mtu 1500"))?;
    host.configure_device(&name, addresses)?;
    Ok(file)
}
