//! Creates TUN devices that carry plain IP packets.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

/// Creates the TUN device `name` in the calling thread's namespace. Each read or write transfers one IP packet without
/// a TUN header, and never blocks. Closing the file removes the device.
pub fn open(name: &str) -> io::Result<File> {
    open_with(name, 0)
}

/// Creates a device like [`open`] that has the offloads of a modern network card. Each read or write transfers a
/// `virtio_net_hdr` and a batch of up to 64 KiB.
pub fn open_with_offloads(name: &str) -> io::Result<File> {
    const OFFLOADS: libc::c_uint =
        libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_USO4 | libc::TUN_F_USO6;
    let file = open_with(name, libc::IFF_VNET_HDR)?;
    // SAFETY: TUNSETOFFLOAD takes an integer rather than a pointer, and the descriptor is open.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(OFFLOADS)) };
    if status < 0 {
        let cause = io::Error::last_os_error();
        return Err(io::Error::other(format!("cannot enable offloads, which need Linux 6.2 or later: {cause}")));
    }
    Ok(file)
}

fn open_with(name: &str, flags: libc::c_int) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.len() >= request.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | flags) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which lives on this stack frame; the descriptor is open.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &mut request) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(file) }
}
