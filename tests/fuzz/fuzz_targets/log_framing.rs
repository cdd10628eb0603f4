//! See `torc_fuzz::storage::log_framing`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::storage::log_framing(data));
