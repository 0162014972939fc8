//! Creates the proxy's socket for a connection whose handshake two other sockets have made (`TCP_REPAIR` in tcp(7)).

use super::{info, read_option, set_option, tcp_socket, tune_edge};
use arctic_core::wire::ip::TcpEnd;
use socket2::{SockRef, Socket};
use std::io::{self, Read};
use tokio::net::TcpStream;

const REPAIR_ON: i32 = 1;
const REPAIR_OFF_WITH_PROBE: i32 = 0;
const REPAIR_OFF: i32 = -1;
const NO_QUEUE: i32 = 0;
const RECEIVE_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
const OPTION_MSS: u32 = 2;
const OPTION_WINDOW_SCALE: u32 = 3;
const OPTION_SACK_PERMITTED: u32 = 4;
const OPTION_TIMESTAMPS: u32 = 8;
const STATE_ESTABLISHED: u8 = 1;
const STATE_CLOSED: u8 = 7;
/// How far [`StandIn::outdate_original`] advances the timestamp clock. It is well below the 2³¹ at which comparisons wrap.
const TIMESTAMP_LEAD: u32 = 1 << 30;

/// A socket that takes the place of the remote end of a local program's connection. Dropping it sends nothing.
pub struct StandIn {
    /// `None` only while this value is consumed.
    stream: Option<TcpStream>,
    remote: TcpEnd,
    local: TcpEnd,
}

/// What a [`StandIn`] has received from the local program's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    pub segments: u32,
    pub segments_without_data: u32,
    pub is_established: bool,
    pub is_reset: bool,
}

fn set_tcp<T>(socket: &Socket, option: i32, value: T) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_TCP, option, value)
}

/// From Linux 6.7 on, the lowest bit would select a clock of microseconds. The value is rounded up, because it must not go back.
fn set_timestamp(socket: &Socket, value: u32) -> io::Result<()> {
    set_tcp(socket, libc::TCP_TIMESTAMP, value.wrapping_add(1) & !1)
}

impl StandIn {
    /// Stands in for the server of a local client, in the state after the server's SYN-ACK.
    pub fn for_server(server: TcpEnd, client: TcpEnd, mark: u32) -> io::Result<Self> {
        let stand_in = Self::connect(server, client, client.initial_sequence.wrapping_add(1), mark)?;
        stand_in.set_windows(server.window)?;
        stand_in.leave_repair(REPAIR_OFF)?;
        Ok(stand_in)
    }

    /// Stands in for the client of a local server, before the last ACK of the handshake.
    pub fn for_client(client: TcpEnd, server: TcpEnd, mark: u32) -> io::Result<Self> {
        // One unread byte takes the sequence number of the SYN-ACK. Reading it later makes the kernel send the ACK.
        let stand_in = Self::connect(client, server, server.initial_sequence, mark)?;
        let socket = stand_in.socket();
        set_tcp(&socket, libc::TCP_REPAIR_QUEUE, RECEIVE_QUEUE)?;
        socket.send(&[0])?;
        set_tcp(&socket, libc::TCP_REPAIR_QUEUE, NO_QUEUE)?;

        stand_in.set_windows(client.window)?;
        stand_in.leave_repair(REPAIR_OFF)?;
        Ok(stand_in)
    }

    fn connect(remote: TcpEnd, local: TcpEnd, next_to_receive: u32, mark: u32) -> io::Result<Self> {
        let socket = tcp_socket(remote.address, mark)?;
        if remote.address.is_ipv4() {
            socket.set_ip_transparent_v4(true)?;
            socket.set_ttl_v4(remote.hop_limit.max(1).into())?;
            socket.set_tos_v4(u32::from(remote.dscp) << 2)?;
        } else {
            socket.set_ip_transparent_v6(true)?;
            socket.set_unicast_hops_v6(remote.hop_limit.max(1).into())?;
            socket.set_tclass_v6(u32::from(remote.dscp) << 2)?;
        }

        // In repair mode, `bind` ignores this host's own listeners on the port, and `connect` sends nothing.
        set_tcp(&socket, libc::TCP_REPAIR, REPAIR_ON)?;
        for (queue, sequence) in
            [(SEND_QUEUE, remote.initial_sequence.wrapping_add(1)), (RECEIVE_QUEUE, next_to_receive)]
        {
            set_tcp(&socket, libc::TCP_REPAIR_QUEUE, queue)?;
            set_tcp(&socket, libc::TCP_QUEUE_SEQ, sequence)?;
        }
        set_tcp(&socket, libc::TCP_REPAIR_QUEUE, NO_QUEUE)?;
        socket.bind(&remote.address.into())?;
        socket.connect(&local.address.into())?;

        let set_agreed = |option: u32, value: u32| set_tcp(&socket, libc::TCP_REPAIR_OPTIONS, [option, value]);
        set_agreed(OPTION_MSS, local.mss.into())?;
        // `connect` has chosen a scale of its own, so the scales are also set if the handshake has agreed on none.
        let (sending, receiving) = local.window_scale.zip(remote.window_scale).unwrap_or_default();
        set_agreed(OPTION_WINDOW_SCALE, u32::from(sending) | u32::from(receiving) << 16)?;
        if local.permits_sack && remote.permits_sack {
            set_agreed(OPTION_SACK_PERMITTED, 0)?;
        }
        if let Some(timestamp) = local.timestamp.and(remote.timestamp) {
            set_agreed(OPTION_TIMESTAMPS, 0)?;
            set_timestamp(&socket, timestamp)?;
        }
        Ok(Self { stream: Some(TcpStream::from_std(socket.into())?), remote, local })
    }

    fn stream(&self) -> &TcpStream {
        self.stream.as_ref().expect("only `into_stream` takes the stream")
    }

    fn socket(&self) -> SockRef<'_> {
        SockRef::from(self.stream())
    }

    /// Sets the window of the local program's socket, and the one that it has been told.
    fn set_windows(&self, announced: u16) -> io::Result<()> {
        let (window, next) = (u32::from(self.local.window), self.local.initial_sequence.wrapping_add(1));
        set_tcp(
            &self.socket(),
            libc::TCP_REPAIR_WINDOW,
            [self.local.initial_sequence, window, window, announced.into(), next],
        )
    }

    fn enter_repair(&self) -> io::Result<()> {
        set_tcp(&self.socket(), libc::TCP_REPAIR, REPAIR_ON)
    }

    fn leave_repair(&self, how: i32) -> io::Result<()> {
        set_tcp(&self.socket(), libc::TCP_REPAIR, how)?;
        // Leaving the mode clears this option, without which no server of this host could bind the same port.
        self.socket().set_reuse_address(true)
    }

    /// Sends a window probe. The local socket acknowledges it, but neither completes a handshake nor tells its program.
    pub fn probe(&self) -> io::Result<()> {
        self.enter_repair()?;
        self.leave_repair(REPAIR_OFF_WITH_PROBE)
    }

    /// Makes the local socket discard the segments of the real remote end as old (RFC 7323 §5), from the next segment on. While
    /// both servers lack their rules, the real ends would otherwise exchange bytes that the proxy never sees.
    pub fn outdate_original(&self) -> io::Result<()> {
        let ([now], _) = read_option::<1>(self.stream(), libc::IPPROTO_TCP, libc::TCP_TIMESTAMP)?;
        self.enter_repair()?;
        set_timestamp(&self.socket(), now.wrapping_add(TIMESTAMP_LEAD))?;
        self.leave_repair(REPAIR_OFF)
    }

    pub fn received(&self) -> io::Result<Received> {
        let info = info(self.stream())?;
        Ok(Received {
            segments: info.tcpi_segs_in,
            segments_without_data: info.tcpi_segs_in.saturating_sub(info.tcpi_data_segs_in),
            is_established: info.tcpi_state == STATE_ESTABLISHED,
            is_reset: info.tcpi_state == STATE_CLOSED,
        })
    }

    /// Sends the last ACK of the handshake for a stand-in of a client, after which the server can accept the connection.
    pub fn complete_handshake(&self) -> io::Result<()> {
        // A read is acknowledged at once if it opens a closed window.
        self.enter_repair()?;
        self.set_windows(0)?;
        self.leave_repair(REPAIR_OFF)?;
        (&*self.socket()).read_exact(&mut [0])
    }

    /// Returns the address of the remote end, and that of the local program's socket.
    pub fn ends(&self) -> crate::conntrack::Tuple {
        crate::conntrack::Tuple { source: self.remote.address, dest: self.local.address }
    }

    /// Commits to the proxy. From now on, dropping the socket resets the local program's connection.
    pub fn into_stream(mut self) -> io::Result<TcpStream> {
        tune_edge(self.stream())?;
        Ok(self.stream.take().expect("the stream has not been taken"))
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        if self.stream.is_some()
            && let Err(e) = self.enter_repair()
        {
            tracing::debug!(
                "the connection of {} is closed, because its stand-in cannot leave: {e}",
                self.local.address
            );
        }
    }
}
