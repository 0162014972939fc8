//! Ensures that only one agent manages Arctic's kernel state in a network namespace.

use super::{capability, sockets};
use arctic_host::system::is_root_or_own_user;
use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
};

const NAME: &[u8] = b"arctic/kernel-state";

/// This process's exclusive claim to Arctic's kernel state in its network namespace. The claim lasts until it is
/// dropped or the process exits for any reason.
pub struct HostClaim {
    /// The abstract Unix socket that acts as the lock on Arctic's kernel state, or `None` if a process that is not an
    /// agent has bound its name.
    _socket: Option<UnixListener>,
}

impl HostClaim {
    /// Takes the exclusive lock on Arctic's kernel state. Fails with `AddrInUse` while another agent runs in this
    /// network namespace.
    pub fn take() -> io::Result<Self> {
        // Abstract socket names are scoped to a network namespace, just like the kernel state.
        let name = SocketAddr::from_abstract_name(NAME)?;
        match UnixListener::bind_addr(&name) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => match foreign_holder(&name) {
                None => Err(e),
                // Any local user can bind the name, and must not be able to block the agent by doing so.
                Some(holder) => {
                    tracing::warn!(
                        "{holder} has bound the socket @arctic/kernel-state, which agents use to detect each \
                         other on a host; stop that process"
                    );
                    Ok(Self { _socket: None })
                }
            },
            bound => Ok(Self { _socket: Some(bound?) }),
        }
    }
}

/// Describes the process that holds the lock on Arctic's kernel state, which is an abstract Unix socket. Returns `None`
/// if the holder could be another agent.
///
/// The holder counts as an agent if it listens on the socket and runs as root, as this agent's user or with
/// CAP_NET_ADMIN. The systemd unit's sandbox hides other processes' capabilities, so inside the sandbox only the
/// holder's user ID decides.
fn foreign_holder(name: &SocketAddr) -> Option<String> {
    let stream = match UnixStream::connect_addr(name) {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => return Some("another program".to_owned()),
        connected => connected.ok()?,
    };
    // SO_PEERCRED returns a `struct ucred`: process id, user id and group id.
    let ([process, user, _], _) = sockets::read_option(&stream, libc::SOL_SOCKET, libc::SO_PEERCRED).ok()?;
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let is_agent = is_root_or_own_user(user) || capability::has(&status, capability::NET_ADMIN);
    (!is_agent).then(|| format!("process {process} of user {user}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_with_the_same_user_counts_as_another_agent() {
        let name = SocketAddr::from_abstract_name(format!("arctic/test/{}", std::process::id())).unwrap();
        let _held = UnixListener::bind_addr(&name).unwrap();
        assert!(foreign_holder(&name).is_none());
    }
}
