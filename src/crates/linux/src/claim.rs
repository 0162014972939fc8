//! Who owns the agent's state in the kernel of a network namespace.

use super::{capability, sockets};
use arctic_host::system::own_user;
use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
};

const NAME: &[u8] = b"arctic/kernel-state";

/// Says that this process owns the agent's state in the kernel of its network namespace, until it is dropped or the
/// process ends, however it ends.
pub struct HostClaim {
    /// Absent where somebody without our rights holds the name.
    _socket: Option<UnixListener>,
}

impl HostClaim {
    /// Fails with `AddrInUse` while another agent runs in this network namespace.
    pub fn take() -> io::Result<Self> {
        // Abstract names are unique in a network namespace, exactly as far as the state reaches.
        let name = SocketAddr::from_abstract_name(NAME)?;
        match UnixListener::bind_addr(&name) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => match stranger(&name) {
                None => Err(e),
                // Any local user may bind it, and must not keep the agent from its work by that.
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

/// Who holds the name, if it is no agent: one who may not change the network, or does not listen. In the sandbox of the unit
/// only root and our own user can be told from others.
fn stranger(name: &SocketAddr) -> Option<String> {
    let stream = match UnixStream::connect_addr(name) {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => return Some("another program".to_owned()),
        connected => connected.ok()?,
    };
    // A `struct ucred`.
    let ([process, user, _], _) = sockets::read_option(&stream, libc::SOL_SOCKET, libc::SO_PEERCRED).ok()?;
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let is_agent = [0, own_user()].contains(&user) || capability::has(&status, capability::NET_ADMIN);
    (!is_agent).then(|| format!("process {process} of user {user}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_of_our_own_user_is_another_agent() {
        let name = SocketAddr::from_abstract_name(format!("arctic/test/{}", std::process::id())).unwrap();
        let _held = UnixListener::bind_addr(&name).unwrap();
        assert!(stranger(&name).is_none());
    }
}
