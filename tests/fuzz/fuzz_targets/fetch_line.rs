//! See `torc_fuzz::fetch::line`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::fetch::line(data));
