//! Lets a fast connection wake its reader only for a batch of data, as a network card coalesces its interrupts.
//!
//! A wakeup costs about as much as handling 64 KiB. The last bytes before a pause wait for a timeout, which ends the batching
//! until the rate is measured again. A connection with pauses is thus delayed at most once in each interval.

use arctic_linux::sockets;
use std::{pin::Pin, task::Context, time::Duration};
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

/// A batch is what arrives in this time, within these bounds. A slower connection is not batched.
const BATCH_TIME: Duration = Duration::from_millis(2);
const BATCH_MIN_BYTES: u64 = 128 << 10;
const BATCH_MAX_BYTES: u64 = 256 << 10;
const WAIT_MAX: Duration = Duration::from_millis(6);

/// It has a timer while the connection is batched.
#[derive(Default)]
pub(super) struct ReadBatching(Option<Pin<Box<Sleep>>>);

impl ReadBatching {
    /// Sizes the batches by the bytes that have arrived in the last interval.
    pub(super) fn follow_rate(&mut self, tcp: &TcpStream, bytes: u64, interval: Duration) {
        let batch = (bytes as f64 * BATCH_TIME.div_duration_f64(interval)) as u64;
        if batch < BATCH_MIN_BYTES {
            self.end(tcp);
        } else if sockets::set_readable_from(tcp, batch.min(BATCH_MAX_BYTES) as usize).is_ok() {
            self.0.get_or_insert_with(|| Box::pin(sleep(WAIT_MAX)));
        }
    }

    pub(super) fn note_read(&mut self) {
        self.0.iter_mut().for_each(|timer| timer.as_mut().reset(Instant::now() + WAIT_MAX));
    }

    /// Ends the batching if a batch is overdue. The kernel then reports the bytes that are waiting.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, tcp: &TcpStream) {
        if self.0.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            self.end(tcp);
        }
    }

    fn end(&mut self, tcp: &TcpStream) {
        if self.0.take().is_some() {
            // This fails only if the connection has failed, which the next read reports.
            let _ = sockets::set_readable_from(tcp, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, task::Poll};
    use tokio::{io::AsyncWriteExt, net::TcpListener, time::timeout};

    #[tokio::test]
    async fn the_last_bytes_of_a_fast_connection_wake_its_reader_after_the_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut sender, _) = listener.accept().await.unwrap();
        let (mut batching, began) = (ReadBatching::default(), Instant::now());
        batching.follow_rate(&receiver, 1 << 30, Duration::from_secs(1));
        sender.write_all(b"end").await.unwrap();

        let readable = poll_fn(|cx| -> Poll<_> {
            batching.poll(cx, &receiver);
            receiver.poll_read_ready(cx)
        });
        timeout(Duration::from_secs(60), readable).await.unwrap().unwrap();
        assert!(began.elapsed() >= WAIT_MAX && batching.0.is_none());
    }
}
