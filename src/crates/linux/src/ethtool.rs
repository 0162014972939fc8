//! Reads the offload features of a network interface, as `ethtool -k` does. The constants come from `linux/ethtool.h`.

use super::{failed, link, routing::host_routes, rtnl::Rtnl};
use arctic_host::kernel::KernelError;
use socket2::{Domain, Socket, Type};
use std::{io, net::IpAddr, os::fd::AsRawFd};

const GET_STRINGS: u32 = 0x1b;
const GET_STRING_COUNT: u32 = 0x37;
const GET_FEATURES: u32 = 0x3a;
const SET_OF_FEATURES: u32 = 4;
const NAME_WORDS: usize = 8;
/// Each block of 32 features has four words: those that can be changed, are requested, are active and never change.
const BLOCK_WORDS: usize = 4;

/// The offloads with which an interface joins the UDP datagrams of a flow that the host forwards.
const UDP_FORWARDING: [&str; 2] = ["rx-gro", "rx-udp-gro-forwarding"];

/// Returns the interface by which plain routing, which `mark` selects, leads to `sender`, and the offloads that it must turn on
/// to join that sender's datagrams. The list is empty if the interface does so already, or is unable to.
pub fn missing_udp_offloads(sender: IpAddr, mark: u32) -> Result<Option<(String, Vec<&'static str>)>, KernelError> {
    let attempted = "reading the offloads of an interface";
    let rtnl = Rtnl::open_strict().map_err(|e| failed(attempted, &e))?;
    let Some(hop) = host_routes::next_hop(&rtnl, sender, mark)? else { return Ok(None) };
    let Some(link) = link::read(&rtnl)?.links.remove(&hop.link).filter(|link| link.mac.is_some()) else {
        return Ok(None);
    };
    let features = read_features(&link.name).map_err(|e| failed(attempted, &e))?;
    let find = |name: &str| features.iter().find(|feature| feature.name == name);
    let is_on = |name: &str| find(name).is_some_and(|feature| feature.is_on);
    let mut missing = Vec::from_iter(UDP_FORWARDING.into_iter().filter(|name| !is_on(name)));
    // OpenWrt joins forwarded datagrams with `rx-gro-list` instead.
    missing.retain(|name| *name == "rx-gro" || !is_on("rx-gro-list"));
    if !missing.iter().all(|name| find(name).is_some_and(|feature| feature.can_change)) {
        missing.clear();
    }
    Ok(Some((link.name, missing)))
}

struct Feature {
    name: String,
    can_change: bool,
    is_on: bool,
}

fn read_features(interface: &str) -> io::Result<Vec<Feature>> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    let ask = |header: &[u32], words: usize| {
        let mut data = [header, &vec![0; words]].concat();
        let mut request = super::tun::request_for(interface);
        request.ifr_ifru.ifru_data = data.as_mut_ptr().cast();
        // SAFETY: `request` and `data` outlive the call. Each request below has room for the kernel's whole answer, whose length
        // the first of them returns and which is constant for a kernel.
        let rc = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(data.split_off(header.len())) }
    };
    let sets = (1u64 << SET_OF_FEATURES).to_ne_bytes();
    let [low, high] = [0, 1].map(|half| u32::from_ne_bytes(sets.as_chunks().0[half]));
    let count = ask(&[GET_STRING_COUNT, 0, low, high], 1)?[0];
    let names = ask(&[GET_STRINGS, SET_OF_FEATURES, count], count as usize * NAME_WORDS)?;
    let blocks = ask(&[GET_FEATURES, count.div_ceil(32)], count.div_ceil(32) as usize * BLOCK_WORDS)?;
    let feature = |(number, name): (usize, &[u32])| {
        let has = |word: usize| blocks[number / 32 * BLOCK_WORDS + word] >> (number % 32) & 1 != 0;
        let name = name.iter().flat_map(|word| word.to_ne_bytes()).take_while(|byte| *byte != 0).map(char::from);
        Feature { name: name.collect(), can_change: has(0), is_on: has(2) }
    };
    Ok(names.chunks(NAME_WORDS).enumerate().map(feature).collect())
}
