//! Passes the output of the agents on to syslog or to standard output.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixDatagram,
    time::Duration,
};

const SYSLOG_SOCKET: &str = "/dev/log";
const SYSLOG_TIMEOUT: Duration = Duration::from_secs(1);
/// These numbers come from RFC 3164 §4.1.1.
const FACILITY_DAEMON: u8 = 3 << 3;
const SEVERITY_ERROR: u8 = 3;

#[derive(Clone, Copy)]
pub(crate) struct Log {
    pub to_syslog: bool,
}

impl Log {
    /// Forwards lines until `output` ends. `on_error` gets the message with which the agent gives up.
    pub(crate) fn forward(self, pid: u32, output: impl Read, on_error: impl Fn(&str)) {
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            line.strip_prefix("Error: ").inspect(|error| on_error(error));
            let (severity, text) = match line.as_bytes() {
                [b'<', digit @ b'0'..=b'7', b'>', ..] => (digit - b'0', &line[3..]),
                _ => (SEVERITY_ERROR, &line[..]),
            };
            // If that fails too, there is nowhere to report it.
            if !self.to_syslog {
                drop(writeln!(io::stdout(), "{text}"));
            } else if let Err(e) = send(severity, pid, text) {
                drop(writeln!(io::stdout(), "cannot write to {SYSLOG_SOCKET} ({e}): {text}"));
            }
        }
    }

    /// Sends syslog a copy of an error that a command prints, because an init system may discard what is printed.
    pub(crate) fn copy_error(self, error: &io::Error) {
        if self.to_syslog {
            drop(send(SEVERITY_ERROR, std::process::id(), &error.to_string()));
        }
    }
}

/// Each line gets a new socket, so that the daemon can start later or restart. The daemon adds the time.
fn send(severity: u8, pid: u32, text: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SYSLOG_TIMEOUT))?;
    socket.send_to(format!("<{}>arctic[{pid}]: {text}", FACILITY_DAEMON | severity).as_bytes(), SYSLOG_SOCKET).map(drop)
}
