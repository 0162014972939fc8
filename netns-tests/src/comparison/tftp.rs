//! The start of a TFTP transfer, in which the server replies from another port than the one that the client has asked.

use std::net::{SocketAddr, UdpSocket};

use anyhow::{Context, Result};

use super::flow::{Outcome, Probe};
use super::network::Network;
use super::plan::{Address, DualStack, port};
use crate::deadline::{DEADLINE, SHORT, poll};

const READ_REQUEST: &[u8] = b"\0\x01file\0octet\0";
const DATA: &[u8] = b"\0\x03\0\x01content";
const ACKNOWLEDGEMENT: &[u8] = b"\0\x04\0\x01";

pub(crate) fn transfer(network: &Network, probe: Probe) -> Result<Outcome> {
    let bind =
        |address: Address, port| network.host_of(address).run(|| UdpSocket::bind((address.ip(probe.family), port)));
    let client = bind(probe.from, network.unused_port()?)?;
    let (listener, sender) = (bind(probe.to, probe.port)?, bind(probe.to, port::TFTP_DATA)?);
    let exchange = || -> Result<Outcome> {
        let source = deliver(&client, READ_REQUEST, listener.local_addr()?, &listener).context("the request")?;
        // A TFTP server accepts acknowledgements only from the port of the request.
        sender.connect(source)?;
        let server = deliver(&sender, DATA, source, &client).context("the data")?;
        deliver(&client, ACKNOWLEDGEMENT, server, &sender).context("the acknowledgement")?;
        Ok(Outcome::Answered { by: server.to_string(), source: source.ip() })
    };
    exchange().with_context(|| format!("TFTP by {probe}"))
}

/// Repeats a datagram until it arrives, and returns its source as the receiver sees it.
fn deliver(sender: &UdpSocket, datagram: &[u8], to: SocketAddr, receiver: &UdpSocket) -> Result<SocketAddr> {
    receiver.set_read_timeout(Some(SHORT))?;
    poll(DEADLINE, || {
        sender.send_to(datagram, to)?;
        Ok(receiver.recv_from(&mut [0; 64])?.1)
    })
}
