//! Plain connections from a guarded address. Their replies are excluded from the guard, so that it locks nobody out.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Range;

use anyhow::{Context, Result};
use socket2::{Domain, Socket, Type};

use super::services::Role;
use crate::comparison::network::Network;
use crate::comparison::plan::*;
use crate::deadline::DEADLINE;
use crate::lab::Host;
use crate::service::TcpService;

pub(crate) const ALL_PORTS: &[u16] = &[port::SSH, port::ECHO, port::FORWARDED_TO_ECHO];

pub(crate) struct Inbound<'a> {
    provider: &'a Host,
    source_ports: Range<u16>,
    _servers: [TcpService; 3],
}

impl<'a> Inbound<'a> {
    pub(crate) fn start(network: &'a Network) -> Result<Inbound<'a>> {
        let echo = |host, port| TcpService::echo(host, (Ipv6Addr::UNSPECIFIED, port).into());
        let gateway = &network.gateway;
        Ok(Inbound {
            provider: &network.provider,
            source_ports: port::INBOUND_SOURCES,
            _servers: [echo(gateway, port::SSH)?, echo(gateway, port::ECHO)?, echo(&network.lan, port::ECHO)?],
        })
    }

    /// Returns the commands for `nft` that let these connections through the generated firewall.
    pub(crate) fn firewall_rules() -> String {
        let forward = FAMILIES.map(|family| {
            let (ip, to) = (family.select("ip", "ip6"), SocketAddr::new(LAPTOP.ip(family), port::ECHO));
            format!("destination_nat iifname wan tcp dport {} dnat {ip} to {to}", port::FORWARDED_TO_ECHO)
        });
        let accept =
            ["input", "forward"].map(|chain| format!("{chain} tcp dport {{ {}, {} }} accept", port::SSH, port::ECHO));
        [forward, accept].as_flattened().iter().map(|rule| format!("insert rule inet host {rule}\n")).collect()
    }

    /// Connects to each of these ports of the gateway in both address families, and waits for an echo.
    pub(crate) fn check(&mut self, ports: &[u16]) -> Result<()> {
        for family in FAMILIES {
            for &port in ports {
                let source_port = self.source_ports.next().context("inbound connections have used all their ports")?;
                let from = SocketAddr::new(Role::Guarded.server().ip(family), source_port);
                let to = SocketAddr::new(GATEWAY_WAN.ip(family), port);
                self.echo(from, to).with_context(|| format!("a plain connection from {from} to {to} got no reply"))?;
            }
        }
        Ok(())
    }

    fn echo(&self, from: SocketAddr, to: SocketAddr) -> Result<()> {
        let mut socket = self.provider.run(|| Socket::new(Domain::for_address(to), Type::STREAM, None))?;
        socket.bind(&from.into())?;
        socket.connect_timeout(&to.into(), DEADLINE)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.write_all(b"hello")?;
        Ok(socket.read_exact(&mut [0; 5])?)
    }
}
