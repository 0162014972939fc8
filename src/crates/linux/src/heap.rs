//! Gives the memory that a burst has left free back to the system.

use std::time::Duration;

const TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// Periodically returns free heap pages to the system, until it is dropped. By itself, glibc returns only the end of each heap.
pub async fn keep_trimmed() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        // SAFETY: the function takes no pointers, and locks each arena that it works on.
        #[cfg(target_env = "gnu")]
        let _ = tokio::task::spawn_blocking(|| unsafe { libc::malloc_trim(0) }).await;
    }
}
