//! Copies the bytes of a relayed connection, with buffers that grow under load and shrink when it is idle.

use std::{io, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

const BUFFER_MIN_BYTES: usize = 2 << 10;
const BUFFER_MAX_BYTES: usize = 128 << 10;
const SHRINK_AFTER: Duration = Duration::from_secs(1);

/// Copies one direction until it ends. `charge` is [`arctic_host::env::Questions::charge_memory`].
pub(super) async fn copy<T>(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    charge: impl Fn(usize, bool) -> Option<T>,
) -> io::Result<()> {
    let smallest = || (vec![0; BUFFER_MIN_BYTES], charge(BUFFER_MIN_BYTES, false));
    let (mut buffer, mut _charge) = smallest();
    loop {
        let read = if buffer.len() == BUFFER_MIN_BYTES {
            from.read(&mut buffer).await?
        } else if let Ok(read) = timeout(SHRINK_AFTER, from.read(&mut buffer)).await {
            read?
        } else {
            (buffer, _charge) = smallest();
            continue;
        };
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
        to.flush().await?;
        if read == buffer.len()
            && read < BUFFER_MAX_BYTES
            && let charged @ Some(_) = charge(2 * read, true)
        {
            (buffer, _charge) = (vec![0; 2 * read], charged);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn the_buffer_grows_as_far_as_the_budget_allows_and_shrinks_when_idle() {
        for limit in [16 << 10, BUFFER_MAX_BYTES] {
            let ((mut client, relay), size, mut arrived) = (tokio::io::duplex(1 << 20), &Cell::new(0), vec![]);
            let sent = &Vec::from_iter((0..1 << 20).map(|n| (n % 251) as u8));
            let sending = async move {
                client.write_all(sent).await?;
                for expected in [limit, BUFFER_MIN_BYTES] {
                    tokio::time::sleep(SHRINK_AFTER * 2 / 3).await;
                    assert_eq!(size.get(), expected);
                }
                Ok(())
            };
            tokio::try_join!(sending, copy(relay, &mut arrived, |bytes, _| (bytes <= limit).then(|| size.set(bytes))))
                .unwrap();
            assert!(arrived == *sent);
        }
    }
}
