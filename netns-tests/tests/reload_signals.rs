//! Tests signals that reach the new process of a reload before it serves (operations.md §6).

use std::io::{BufRead, BufReader, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::topology::Profile;
use netns_tests::world::{DEADLINE, PRODUCT, World, assert_carried};
use rustix::process::Signal;

fn control_socket(pid: u32) -> SocketAddr {
    SocketAddr::from_abstract_name(format!("arctic/agent/{pid}")).unwrap()
}

/// A reload whose messages pass through the test, so that the test can pause it at an exact step.
struct Reload {
    new: Agent,
    to_new: BufReader<UnixStream>,
    to_old: BufReader<UnixStream>,
}

impl Reload {
    fn start(old: &mut Agent) -> Self {
        let (host, own_pid, old_pid) = (old.host().clone(), std::process::id(), old.process().pid());
        let listener = host.run(|| UnixListener::bind_addr(&control_socket(own_pid))).unwrap();
        let to_old = host.run(|| UnixStream::connect_addr(&control_socket(old_pid))).unwrap();
        let new = Agent::start(&host, AgentSettings { replaces: Some(own_pid), ..old.settings().clone() }).unwrap();
        Self { new, to_new: BufReader::new(listener.accept().unwrap().0), to_old: BufReader::new(to_old) }
    }

    /// Relays messages until the old process has responded to `last`, and returns that response without relaying it.
    fn pause_after(&mut self, last: &str) -> String {
        loop {
            let (mut request, mut response) = (String::new(), String::new());
            assert!(self.to_new.read_line(&mut request).unwrap() > 0, "the new process did not send {last}");
            self.to_old.get_mut().write_all(request.as_bytes()).unwrap();
            self.to_old.read_line(&mut response).unwrap();
            if request.contains(last) {
                return response;
            }
            self.respond(&response);
        }
    }

    fn respond(&mut self, response: &str) {
        self.to_new.get_mut().write_all(response.as_bytes()).unwrap();
    }
}

#[test]
fn a_new_process_that_is_stopped_during_its_checks_leaves_the_old_one_serving() {
    require!(PRODUCT);
    let mut world = World::new("stop-checks", Profile::CLEAN);
    let mut reload = Reload::start(&mut world.cluster.london);
    reload.pause_after("state");
    reload.new.process().signal(Signal::HUP).unwrap();
    assert!(reload.new.stop().unwrap().success());
    assert_carried(&world.sites.client);
}

#[test]
fn a_new_process_that_is_stopped_while_it_takes_over_removes_the_kernel_state() {
    require!(PRODUCT);
    let mut world = World::new("stop-takeover", Profile::CLEAN);
    let mut reload = Reload::start(&mut world.cluster.london);
    let released = reload.pause_after("retire");
    reload.new.process().signal(Signal::TERM).unwrap();
    assert!(world.cluster.london.stop().unwrap().success());
    reload.respond(&released);
    let status = reload.new.process().wait(DEADLINE).unwrap().expect("the new process exits");
    assert!(status.success(), "{status}");
    assert!(!world.sites.london.kernel_state().unwrap().contains("arctic"));
}
