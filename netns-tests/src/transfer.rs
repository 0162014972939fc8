//! Opens test connections through Arctic and returns both the client's and the server's socket. Tests use them to check
//! data delivery, and to measure the gateways' memory when receivers stop reading.

use std::io::Write;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::SockRef;

use crate::lab::{Host, resident_kib};
use crate::topology::at;
use crate::world::{DEADLINE, World, eventually, metric};

/// The sending and the receiving socket of one connection through Arctic.
pub struct Transfer {
    pub name: String,
    pub sender: TcpStream,
    pub reader: TcpStream,
}

/// Connects the client to a new listener at `server`. In a download the server is the sender.
pub fn connect(world: &World, server: IpAddr, is_download: bool) -> Transfer {
    let listener = world.sites.server.run(|| TcpListener::bind(at(server, 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let client = world.sites.client.run(|| TcpStream::connect_timeout(&address, DEADLINE)).unwrap();
    SockRef::from(&listener).set_read_timeout(Some(DEADLINE)).unwrap();
    let (accepted, from) = listener.accept().unwrap();
    assert_ne!(from.ip(), client.local_addr().unwrap().ip(), "the connection is carried");
    let (sender, reader) = if is_download { (accepted, client) } else { (client, accepted) };
    sender.set_write_timeout(Some(DEADLINE)).unwrap();
    reader.set_read_timeout(Some(DEADLINE)).unwrap();
    Transfer { name: format!("{} {server}", if is_download { "download from" } else { "upload to" }), sender, reader }
}

/// Opens 500 TCP connections whose receivers never read, and writes until all buffers are full. Returns each
/// connection's sockets with the number of bytes written to it.
pub fn stall_readers(world: &World, server: IpAddr, is_download: bool) -> Vec<(Transfer, usize)> {
    const READERS: usize = 500;
    // The most bytes to write to each connection: several times one connection's share of the memory limit, but too
    // little to exhaust the machine's memory.
    const OFFERED_BYTES: usize = 2 << 20;
    const QUIET: Duration = Duration::from_secs(2);
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut stalled: Vec<_> = (0..READERS).map(|_| (connect(world, server, is_download), 0)).collect();
    for (transfer, _) in &stalled {
        transfer.sender.set_nonblocking(true).unwrap();
        SockRef::from(&transfer.sender).set_send_buffer_size(64 << 10).unwrap();
    }
    let (mut before, mut last_change) = ([0; 3], Instant::now());
    eventually("all buffers are full", 4 * DEADLINE, || {
        for (transfer, written) in &mut stalled {
            while *written < OFFERED_BYTES
                && let Ok(bytes) = transfer.sender.write(&[7; 64 << 10])
            {
                *written += bytes;
            }
        }
        let carried = |host| metric(host, "arctic_service_bytes_total", &[]);
        let written = stalled.iter().map(|(_, written)| *written as u64).sum();
        let now = [written, carried(&world.sites.london), carried(&world.sites.tokyo)];
        if std::mem::replace(&mut before, now) != now {
            last_change = Instant::now();
        }
        last_change.elapsed() > QUIET && now.iter().all(|bytes| *bytes > READERS as u64 * (64 << 10))
    });
    stalled
}

/// Returns the name and the memory use in MiB of each gateway host. The memory use is the agent's resident memory plus
/// the kernel's TCP socket buffers on that host.
pub fn gateway_memory_mib(world: &mut World) -> [(String, u64); 2] {
    [&mut world.cluster.london, &mut world.cluster.tokyo].map(|agent| {
        let resident = resident_kib(&[agent.process().pid()]).unwrap() >> 10;
        (agent.host().to_string(), resident + (socket_bytes(agent.host()) >> 20))
    })
}

/// Returns the bytes that the kernel has charged to the receive and send queues of all TCP sockets on a host.
fn socket_bytes(host: &Host) -> u64 {
    let listed = host.sh("ss -tmH").unwrap();
    let fields = listed.split("skmem:(").skip(1).flat_map(|memory| memory.split([',', ')']).take(9));
    fields.filter_map(|field| field.strip_prefix(['r', 'w'])?.parse::<u64>().ok()).sum()
}
