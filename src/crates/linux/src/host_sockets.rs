//! Reads the TCP sockets of other programs. The constants come from `linux/inet_diag.h`.

use super::{
    failed,
    netlink::{NLM_F_DUMP, Netlink, attribute},
};
use arctic_core::wire::ip;
use arctic_host::kernel::{KernelError, MarkMask};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_MARK: u16 = 15;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The column of `/proc/net/tcp` that holds the user id.
const OWNER_COLUMN: usize = 7;
/// The sizes of `inet_diag_sockid` and `inet_diag_msg`.
const SOCKET_ID_BYTES: usize = 48;
const MESSAGE_BYTES: usize = 72;

/// Returns the ports of the listeners that other hosts can reach, except the ephemeral ones of ordinary users. It reads `/proc`, because
/// routers often lack `inet_diag`.
pub(crate) fn server_ports() -> io::Result<BTreeSet<u16>> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let range: Vec<u16> = range.split_whitespace().filter_map(|port| port.parse().ok()).collect();
    let is_ephemeral = |port: u16| matches!(range[..], [first, last] if (first..=last).contains(&port));
    let mut ports = BTreeSet::new();
    for path in SOCKET_TABLES {
        let file = match File::open(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        // The kernel lists the listeners first, so the connections, which may be many, are not read.
        for line in BufReader::new(file).lines().skip(1) {
            let line = line?;
            let Some(listener) = parse_listener(&line) else { break };
            let is_of_root = line.split_whitespace().nth(OWNER_COLUMN) == Some("0");
            let is_reachable = !listener.ip().to_canonical().is_loopback();
            ports.extend(Some(listener.port()).filter(|port| is_reachable && (is_of_root || !is_ephemeral(*port))));
        }
    }
    Ok(ports)
}

/// Returns the user whose socket is connected from `client` to `server_port`, unless several users have such a socket.
pub(crate) fn user_of(client: SocketAddr, server_port: u16) -> io::Result<Option<u32>> {
    let is_client =
        |end: SocketAddr| end.ip().to_canonical() == client.ip().to_canonical() && end.port() == client.port();
    let mut users = BTreeSet::new();

    for path in SOCKET_TABLES {
        let table = match fs::read_to_string(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            table => table?,
        };
        for columns in table.lines().map(|line| Vec::from_iter(line.split_whitespace())) {
            let [_, local, remote, state, ..] = columns[..] else { continue };
            if parse_end(local).is_some_and(is_client) && parse_end(remote).is_some_and(|end| end.port() == server_port)
            {
                // The kernel shows a socket that its program has closed as root's.
                let is_open = u8::from_str_radix(state, 16) == Ok(TCP_ESTABLISHED);
                users.insert(columns.get(OWNER_COLUMN).and_then(|user| user.parse().ok()).filter(|_| is_open));
            }
        }
    }

    Ok(users.pop_first().flatten().filter(|_| users.is_empty()))
}

/// Returns the local address in a line of `/proc/net/tcp`, if the line describes a listener.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    parse_end(local).filter(|_| u8::from_str_radix(state, 16) == Ok(TCP_LISTEN))
}

/// Parses one end of a socket in a table of `/proc/net`. The address is printed as words of 32 bits in the host's byte order.
pub fn parse_end(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let words = (0..address.len()).step_by(8).map(|at| u32::from_str_radix(address.get(at..at + 8)?, 16).ok());
    let octets: Vec<u8> = words.collect::<Option<Vec<u32>>>()?.into_iter().flat_map(u32::to_ne_bytes).collect();
    Some(SocketAddr::new(ip::address(&octets)?, u16::from_str_radix(port, 16).ok()?))
}

/// Opens the socket for [`routed`]. A kernel without `sock_diag` has none.
pub fn open() -> Option<Netlink> {
    let opened = Netlink::open(libc::NETLINK_SOCK_DIAG);
    opened.inspect_err(|e| tracing::debug!("{}", failed("opening a socket for socket diagnostics", e))).ok()
}

/// Returns the local ends of the TCP connections whose sockets have neither the agent's mark nor an interface.
pub fn routed(netlink: Option<&Netlink>, mask: MarkMask) -> Result<BTreeSet<SocketAddr>, KernelError> {
    let attempted = "listing the host's TCP sockets";
    let unsupported = || KernelError::new(attempted, "the kernel lacks the module inet_diag or tcp_diag");
    let netlink = netlink.ok_or_else(unsupported)?;

    let mut found = BTreeSet::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let listed = netlink.list_if_supported(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, attempted, |w| {
            w.raw(&[family as u8, ip::TCP, 0, 0]);
            w.raw(&(!(1u32 << TCP_LISTEN)).to_ne_bytes());
            w.raw(&[0; SOCKET_ID_BYTES]);
        })?;
        let listed = listed.ok_or_else(unsupported)?;
        found.extend(listed.iter().filter_map(|message| routed_end(&message.payload, mask)));
    }
    Ok(found)
}

fn routed_end(message: &[u8], mask: MarkMask) -> Option<SocketAddr> {
    let (socket, attributes) = message.split_at_checked(MESSAGE_BYTES)?;
    let address_bytes = if i32::from(socket[0]) == libc::AF_INET { 4 } else { 16 };
    let (port, address, interface) = (&socket[4..6], &socket[8..8 + address_bytes], &socket[40..44]);
    let mark = u32::from_ne_bytes(attribute(attributes, INET_DIAG_MARK)?.try_into().ok()?);
    let address: IpAddr = ip::address(address)?.to_canonical();
    let is_routed = interface == [0; 4] && mark & mask.bits() != mask.own();
    is_routed.then_some(SocketAddr::new(address, u16::from_be_bytes(port.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn only_the_lines_of_listeners_are_parsed() {
        let line = |state| {
            format!("   0: {:08X}:0016 00000000:0000 {state} 00000000:00000000", u32::from_ne_bytes([10, 0, 0, 1]))
        };
        assert_eq!(parse_listener(&line("0A")), "10.0.0.1:22".parse().ok());
        assert_eq!(parse_listener(&line("01")), None);
    }

    #[test]
    fn a_kernel_that_cannot_list_sockets_is_not_taken_to_have_none() {
        assert!(routed(None, MarkMask::default()).is_err());

        // The kernel refuses a protocol without diagnostics just as it refuses TCP without `tcp_diag`.
        let listed = open().unwrap().list_if_supported(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, "listing", |w| {
            w.raw(&[libc::AF_INET as u8, libc::IPPROTO_EGP as u8, 0, 0]);
            w.raw(&[0; 4 + SOCKET_ID_BYTES]);
        });
        assert!(listed.unwrap().is_none());
    }

    #[test]
    fn a_listener_on_loopback_is_no_server() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _connection = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(!server_ports().unwrap().contains(&listener.local_addr().unwrap().port()));
    }

    #[test]
    fn the_user_of_a_connection_is_known_only_while_its_socket_is_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(user_of(client, server.port()).unwrap(), Some(arctic_host::system::own_user()));
        assert_eq!(user_of(client, server.port() ^ 1).unwrap(), None);

        drop(stream);
        assert_eq!(user_of(client, server.port()).unwrap(), None);
    }
}
