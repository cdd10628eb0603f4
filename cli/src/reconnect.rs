//! Keeps `torc watch` running through outages.

use std::io::{self, Write as _};
use std::time::Duration;

use torc_client::Error;

const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Repeats a read, with backoff, for as long as the cluster is unavailable.
pub(crate) async fn reconnecting<T, F>(read: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut pause = PAUSE_FIRST;
    loop {
        match read().await {
            Err(error) if error.is_clusters_fault() => {
                if pause == PAUSE_FIRST {
                    let reason = error.to_string().replace(char::is_control, " ");
                    // A closed standard error is no reason to end the watch.
                    let _ = writeln!(io::stderr(), "torc: reconnecting: {reason}");
                }
            }
            result => return result,
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
