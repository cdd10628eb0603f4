//! Reads request bodies within their size and time limits.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use torc_shell::memory_budget;

use crate::context::{Call, Guard};
use crate::render::problem::{Problem, Refused};

/// Reads a request body of at most `limit` bytes, within `limits.body_timeout` from now.
pub(crate) async fn gather(
    guard: &Guard,
    mut body: Incoming,
    limit: usize,
) -> Result<Bytes, Refused> {
    let hint = body.size_hint();
    if hint.lower() > limit as u64 {
        Box::pin(discard(guard, &mut body)).await;
        return Err(Problem::body_too_large(limit));
    }
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let reading = read_all(guard, &mut body, limit, hint.lower() as usize);
    tokio::pin!(reading);
    // Most bodies arrive together with the headers and need no timer.
    let at_once = std::future::poll_fn(|cx| Poll::Ready(reading.as_mut().poll(cx))).await;
    if let Poll::Ready(result) = at_once {
        return result;
    }
    // The client controls how long the rest takes, so release the request slot meanwhile.
    let was_held = guard.slot.release();
    let timeout = guard.handle.settings().limits.body_timeout;
    let result = tokio::time::timeout(timeout, reading).await;
    let bytes = result.map_err(|_| Box::new(Problem::too_slow("body", timeout)))??;
    guard.reauthenticate()?;
    if was_held {
        guard.slot.acquire()?;
    }
    Ok(bytes)
}

/// Like [`gather`], but refuses a compressed body, which would otherwise fail line by line. `Content-Encoding` alone proves
/// nothing, because a proxy that decompresses requests may leave it.
pub(crate) async fn gather_text(
    call: &Call<'_>,
    body: Incoming,
    limit: usize,
) -> Result<Bytes, Refused> {
    let text = gather(call.guard, body, limit).await?;
    // The first bytes of gzip, zstd and zlib.
    let is_compressed = matches!(
        text[..],
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x78, 0x01 | 0x9c | 0xda, ..]
    );
    if is_compressed && call.heads.content_encoding.is_some() {
        return Err(Problem::content_encoding());
    }
    Ok(text)
}

async fn read_all(
    guard: &Guard,
    body: &mut Incoming,
    limit: usize,
    expected: usize,
) -> Result<Bytes, Refused> {
    let keys = guard.keys();
    let uncounted = if guard.conn.is_http2() {
        0
    } else {
        memory_budget::SMALL
    };
    let (mut share, mut capacity) = (None, 0);
    let (mut first, mut rest) = (Bytes::new(), Vec::new());
    while let Some(frame) = next_frame(body).await {
        let frame = frame.map_err(|_| Problem::truncated_body())?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        let total = first.len() + rest.len() + data.len();
        if total > capacity {
            capacity = capacity_for(total, expected, limit);
        }
        if total > limit || (capacity > uncounted && keys.widen(&mut share, capacity).is_err()) {
            drop((first, rest, share, data));
            Box::pin(discard(guard, body)).await;
            return Err(if total > limit {
                Problem::body_too_large(limit)
            } else {
                Problem::buffers_full()
            });
        }
        if first.is_empty() && rest.is_empty() {
            first = data;
        } else {
            rest.reserve_exact(capacity - rest.len());
            rest.extend_from_slice(&std::mem::take(&mut first));
            rest.extend_from_slice(&data);
        }
        if body.is_end_stream() {
            break;
        }
    }
    // A stream reset with NO_ERROR, which proxies send when their client disconnects, looks like a complete body.
    if guard.conn.is_http2() && !body.is_end_stream() {
        return Err(Problem::truncated_body());
    }
    guard.body_read.store(true, Ordering::Relaxed);
    let bytes = if rest.is_empty() { first } else { rest.into() };
    Ok(match share {
        Some(share) => share.hold(bytes),
        None => bytes,
    })
}

/// Returns the size of the buffer once `received` bytes have arrived. All of it counts against the budget, because the
/// allocator may take it from resident pages.
///
/// It grows early to the `expected` length, so that in a crowd some uploads finish instead of all failing halfway. But
/// announcing a length, or sending a little, reserves nothing.
fn capacity_for(received: usize, expected: usize, limit: usize) -> usize {
    let capacity = if received <= expected {
        expected.min(received.saturating_mul(16))
    } else {
        limit.min(received.saturating_mul(2))
    };
    if received <= memory_budget::SMALL {
        capacity.min(memory_budget::SMALL)
    } else {
        capacity
    }
}

/// Looks for an idempotency key in a batch that is refused before its body is read, for up to a second.
pub(crate) async fn skim_batch(call: &Call<'_>, body: &mut Incoming) {
    const TIMEOUT: Duration = Duration::from_secs(1);
    // Reading would invite the upload.
    if call.heads.expect.is_some() {
        return;
    }
    call.guard.slot.release();
    let skim = async {
        let mut search = KeySearch::default();
        while let Some(Ok(frame)) = next_frame(body).await {
            if frame.data_ref().is_some_and(|data| search.finds_in(data)) {
                return call.guard.has_keyed_line.store(true, Ordering::Relaxed);
            }
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, skim).await;
}

/// Searches consecutive chunks for the field's name.
#[derive(Default)]
struct KeySearch {
    matched: usize,
}

impl KeySearch {
    fn finds_in(&mut self, chunk: &[u8]) -> bool {
        // Its first letter occurs only once, so a mismatch needs no backtracking.
        const NAME: &[u8] = b"idempotency_key";
        chunk.iter().any(|&byte| {
            let continues = NAME.get(self.matched) == Some(&byte);
            self.matched = if continues {
                self.matched + 1
            } else {
                usize::from(byte == NAME[0])
            };
            self.matched == NAME.len()
        })
    }
}

/// Skips the rest of a refused HTTP/2 upload. An early response resets the stream, and curl then shows only the reset.
pub(crate) async fn discard(guard: &Guard, body: &mut Incoming) {
    const TIMEOUT: Duration = Duration::from_secs(3);
    if guard.conn.is_http2() {
        guard.slot.release();
        let skip = async { while let Some(Ok(_)) = next_frame(body).await {} };
        let _ = tokio::time::timeout(TIMEOUT, skip).await;
    }
}

async fn next_frame(body: &mut Incoming) -> Option<Result<Frame<Bytes>, hyper::Error>> {
    std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
}

#[cfg(test)]
mod tests {
    use super::{KeySearch, capacity_for};

    #[test]
    fn buffer_grows_with_the_bytes_received_up_to_the_announced_length() {
        let (kib, mib) = (1 << 10, 1 << 20);
        for (received, expected, capacity) in [
            (10, mib, 160),
            (8 * kib, mib, 16 * kib),
            (64 * kib, mib, mib),
            (64 * kib, 16 * mib, mib),
            (mib, mib, mib),
            (64 * kib, 0, 128 * kib),
            (15 * mib, 0, 16 * mib),
        ] {
            assert_eq!(capacity_for(received, expected, 16 * mib), capacity);
        }
    }

    #[test]
    fn key_search_spans_chunks() {
        let text = br#"{"key":"idem","iidempotency_key":"x"}"#;
        for size in 1..text.len() {
            let mut search = KeySearch::default();
            assert!(text.chunks(size).any(|chunk| search.finds_in(chunk)));
        }
        assert!(!KeySearch::default().finds_in(b"idempotency key"));
    }
}
