//! See `torc_fuzz::frames::compressed`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::frames::compressed(data));
