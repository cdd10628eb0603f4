//! See `torc_fuzz::collections::stored`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::collections::stored(data));
