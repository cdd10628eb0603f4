//! See `torc_fuzz::resp::request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::resp::request(data));
