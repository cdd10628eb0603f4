//! See `torc_fuzz::scripts::run`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::scripts::run(data));
