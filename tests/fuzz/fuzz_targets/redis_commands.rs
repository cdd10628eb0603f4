//! See `torc_fuzz::collections::commands`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::collections::commands(data));
