//! See `torc_fuzz::backup::backup_records`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| torc_fuzz::backup::backup_records(data));
