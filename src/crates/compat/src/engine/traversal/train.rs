//! Collects consecutive datagrams with the same size and destination, so that one system call sends them (GSO).

use arctic_linux::datagram::{Datagrams, Way};
use std::net::SocketAddr;

const TRAIN_MAX_BYTES: usize = 60_000;

#[derive(Default)]
pub(super) struct Trains {
    bytes: Vec<u8>,
    trains: Vec<Train>,
}

struct Train {
    to: SocketAddr,
    size: usize,
    count: usize,
}

impl Trains {
    /// Queues the datagram that consists of `header` and `payload`.
    pub fn push(&mut self, to: SocketAddr, header: &[u8], payload: &[u8]) {
        let size = header.len() + payload.len();
        self.bytes.extend_from_slice(header);
        self.bytes.extend_from_slice(payload);
        match self.trains.last_mut() {
            _ if size == 0 => {}
            Some(last) if (last.to, last.size) == (to, size) && (last.count + 1) * size <= TRAIN_MAX_BYTES => {
                last.count += 1;
            }
            _ => self.trains.push(Train { to, size, count: 1 }),
        }
    }

    /// Sends all queued datagrams. One that cannot be sent is lost like any other.
    pub async fn send(&mut self, socket: &Datagrams) {
        let mut rest = self.bytes.as_slice();
        for Train { to, size, count } in self.trains.drain(..) {
            let (train, later) = rest.split_at(size * count);
            rest = later;
            for batch in train.chunks(size * socket.train_max().max(1)) {
                let _ = socket.send(Way::to(to), batch, size).await;
            }
        }
        self.bytes.clear();
    }
}
