//! A frame in which some values are compressed.
//!
//! Layout (integers little endian): the byte [`MARK`], the length of the expanded frame `u32`, and segments. A segment
//! starts with a `u32`: twice its length, plus one if it is a zstd frame. Any other segment is copied.
//!
//! Invariant: expanding allocates the announced length and no more, whatever the segments say.

use std::cell::RefCell;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zstd::zstd_safe::{DCtx, MAGICNUMBER};

/// Differs from the first byte of any message.
const MARK: u8 = 0xc3;
/// Bytes of the mark and the expanded length.
pub(super) const HEAD_LEN: usize = 5;

/// Returns the length to which the frame that starts with `head` expands; `None` if it has no segments.
pub(super) fn expanded_len(head: &[u8]) -> Option<usize> {
    let len = head.strip_prefix(&[MARK])?.first_chunk()?;
    Some(u32::from_le_bytes(*len) as usize)
}

/// Returns the expanded frame; `None` if it is malformed or longer than `limit`.
pub(super) fn expand(frame: &[u8], limit: usize) -> Option<Bytes> {
    thread_local! {
        static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    }
    let mut out = vec![0; expanded_len(frame).filter(|&len| len <= limit)?];
    let (mut rest, mut len) = (&frame[HEAD_LEN..], 0);
    while !rest.is_empty() {
        let header = rest.try_get_u32_le().ok()? as usize;
        let (segment, free) = (rest.split_off(..header / 2)?, &mut out[len..]);
        len += if header.is_multiple_of(2) {
            free.get_mut(..segment.len())?.copy_from_slice(segment);
            segment.len()
        } else if segment.starts_with(&MAGICNUMBER.to_le_bytes()) {
            CONTEXT.with_borrow_mut(|it| it.decompress(free, segment).ok())?
        } else {
            return None;
        };
    }
    (len == out.len()).then(|| out.into())
}

/// Appends a frame of segments to a buffer.
pub(super) struct Writer<'a> {
    out: &'a mut BytesMut,
    start: usize,
    /// The offset of the last segment, if further bytes can be copied into it.
    open: Option<usize>,
    expanded_len: usize,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut BytesMut) -> Self {
        let start = out.len();
        out.put_u8(MARK);
        out.put_u32_le(0);
        Self {
            out,
            start,
            open: None,
            expanded_len: 0,
        }
    }

    pub(super) fn copy(&mut self, bytes: &[u8]) {
        if self.open.is_none() && !bytes.is_empty() {
            self.open = Some(self.out.len());
            self.out.put_u32_le(0);
        }
        self.out.put_slice(bytes);
        self.expanded_len += bytes.len();
    }

    /// Adds a zstd frame that expands to `len` bytes.
    pub(super) fn compressed(&mut self, bytes: &[u8], len: usize) {
        self.close();
        self.out.put_u32_le(2 * bytes.len() as u32 + 1);
        self.out.put_slice(bytes);
        self.expanded_len += len;
    }

    /// Returns the length of the expanded frame.
    pub(super) fn finish(mut self) -> usize {
        self.close();
        self.set(self.start + 1, self.expanded_len);
        self.expanded_len
    }

    fn close(&mut self) {
        if let Some(at) = self.open.take() {
            self.set(at, 2 * (self.out.len() - at - size_of::<u32>()));
        }
    }

    fn set(&mut self, at: usize, number: usize) {
        (&mut self.out[at..]).put_u32_le(number as u32);
    }
}
