//! Compresses a response body as its client's `Accept-Encoding` asks (RFC 9110, section 12.5.3).

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http::header::ACCEPT_ENCODING;
use torc_shell::memory_budget::Share;

/// An upper bound on the memory of an encoder, in bytes.
pub(crate) const ENCODER_BYTES: usize = 1 << 20;
/// The bytes that are compressed at a time, which takes under a millisecond.
const STEP_BYTES: usize = 64 << 10;
/// The binary logarithm of zstd's window, which determines its memory.
const WINDOW_LOG: u32 = 17;
const INFALLIBLE: &str = "an encoder that writes to memory does not fail";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Gzip,
    Zstd,
}

impl Encoding {
    /// Returns the one that a request prefers; `None` if it wants the body as it is.
    pub(crate) fn negotiate(headers: &HeaderMap) -> Option<Self> {
        let weight = |name: &str| {
            let lines = headers.get_all(ACCEPT_ENCODING).iter();
            let mut items = lines.flat_map(|it| it.to_str().unwrap_or_default().split(','));
            items.find_map(|item| {
                let (coding, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
                let q = parameter
                    .split_once('=')
                    .and_then(|(_, q)| q.trim().parse().ok());
                let is_named = coding.trim().eq_ignore_ascii_case(name);
                is_named.then_some(q.unwrap_or(0.0_f32))
            })
        };
        // A client that accepts anything is still more likely to know gzip.
        let gzip = weight("gzip").or_else(|| weight("*")).unwrap_or(0.0);
        let (best, weight_of_best) = match weight("zstd") {
            Some(zstd) if zstd >= gzip => (Self::Zstd, zstd),
            _ => (Self::Gzip, gzip),
        };
        let is_wanted = weight_of_best > 0.0 && weight_of_best >= weight("identity").unwrap_or(0.0);
        is_wanted.then_some(best)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

enum Codec {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

/// Compresses a body chunk by chunk. The client can decode each chunk before the next one exists.
pub(crate) struct Encoder {
    codec: Codec,
    /// The rest of the current chunk.
    pub(super) input: Bytes,
    _memory: Share,
}

impl Encoder {
    /// Uses the fastest level. `memory` covers [`ENCODER_BYTES`].
    pub(crate) fn new(encoding: Encoding, memory: Share) -> Self {
        let codec = match encoding {
            Encoding::Gzip => Codec::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::fast())),
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), 1).expect(INFALLIBLE);
                encoder.window_log(WINDOW_LOG).expect(INFALLIBLE);
                Codec::Zstd(encoder)
            }
        };
        Self {
            codec,
            input: Bytes::new(),
            _memory: memory,
        }
    }

    /// Compresses the next part of the input.
    pub(super) fn step(&mut self) -> Bytes {
        let part = self.input.split_to(self.input.len().min(STEP_BYTES));
        let write = |to: &mut dyn Write| to.write_all(&part).and_then(|()| to.flush());
        let output = match &mut self.codec {
            Codec::Gzip(encoder) => write(encoder).map(|()| encoder.get_mut()),
            Codec::Zstd(encoder) => write(encoder).map(|()| encoder.get_mut()),
        };
        std::mem::take(output.expect(INFALLIBLE)).into()
    }

    /// Returns the end of the body.
    pub(super) fn finish(self) -> Bytes {
        let output = match self.codec {
            Codec::Gzip(encoder) => encoder.finish(),
            Codec::Zstd(encoder) => encoder.finish(),
        };
        output.expect(INFALLIBLE).into()
    }
}

#[cfg(test)]
mod tests {
    use super::Encoding::{Gzip, Zstd};
    use super::*;

    #[test]
    fn the_encoding_with_the_highest_weight_is_chosen() {
        for (lines, expected) in [
            ("", None),
            ("identity", None),
            ("br, deflate", None),
            ("GZip", Some(Gzip)),
            ("*", Some(Gzip)),
            ("*, gzip;q=0", None),
            ("gzip, deflate, br, zstd", Some(Zstd)),
            ("br\nzstd", Some(Zstd)),
            ("zstd ; q=0.5, gzip", Some(Gzip)),
            ("zstd;q=0", None),
            ("gzip;q=0.5, identity", None),
            ("gzip;q=x, zstd;q=NaN", None),
        ] {
            let header = |line: &str| (ACCEPT_ENCODING, line.parse().unwrap());
            let headers = lines.lines().map(header).collect();
            assert_eq!(Encoding::negotiate(&headers), expected, "{lines}");
        }
    }
}
