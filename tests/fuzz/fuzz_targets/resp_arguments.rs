//! See `torc_fuzz::resp::arguments`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::resp::arguments(data));
