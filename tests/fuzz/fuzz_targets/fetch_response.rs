//! See `torc_fuzz::fetch::response`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::fetch::response(data));
