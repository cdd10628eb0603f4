//! See `torc_fuzz::transaction::body`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::transaction::body(data));
