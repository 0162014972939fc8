//! A TCP connection whose client and server are the same thread, so that the ends add little to what is measured.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::lab::Host;
use socket2::SockRef;

const MESSAGE: [u8; 100] = [0; 100];
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn listen(host: &Host, ip: IpAddr) -> Result<TcpListener> {
    let listener = host.run(|| TcpListener::bind((ip, 0)))?;
    // The timeout applies to `accept`, and accepted sockets inherit it.
    SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;
    Ok(listener)
}

pub(crate) struct BothEnds {
    client: TcpStream,
    server: TcpStream,
}

impl BothEnds {
    /// Connects from the network namespace of the calling thread, and exchanges one request and response.
    pub(crate) fn open(listener: &TcpListener) -> Result<BothEnds> {
        let mut client = TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT).context("cannot connect")?;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.write_all(&MESSAGE)?;

        let (server, _) = listener.accept().context("the connection did not reach the server")?;
        let mut ends = BothEnds { client, server };
        ends.respond()?;
        Ok(ends)
    }

    pub(crate) fn exchange(&mut self) -> Result<()> {
        self.client.write_all(&MESSAGE)?;
        self.respond()
    }

    fn respond(&mut self) -> Result<()> {
        let mut message = MESSAGE;
        self.server.read_exact(&mut message).context("the request did not arrive")?;
        self.server.write_all(&message)?;
        self.client.read_exact(&mut message).context("the response did not arrive")
    }

    /// The server closes first, so that TIME-WAIT does not use up the ports of the client or of a proxy.
    pub(crate) fn close(mut self) -> Result<()> {
        drop(self.server);
        ensure!(self.client.read(&mut [0])? == 0, "the client received more than the server sent");
        Ok(())
    }
}
