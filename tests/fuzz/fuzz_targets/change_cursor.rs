//! See `torc_fuzz::protocol::change_cursor`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::protocol::change_cursor(data));
