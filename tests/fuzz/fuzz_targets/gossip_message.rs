//! See `torc_fuzz::gossip::message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::gossip::message(data));
