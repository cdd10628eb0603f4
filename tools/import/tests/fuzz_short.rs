//! The short form of this crate's fuzz target (`make fuzz` runs the long one): the same checks, on mutations of valid
//! inputs.
// `pub` is for the fuzz targets, which share these files.
#![allow(missing_docs, unreachable_pub)]

#[path = "../../../tests/fuzz/src/edits.rs"]
mod edits;
#[path = "../../../tests/fuzz/src/import.rs"]
mod targets;

use torc_import::{Columns, CsvDialect, Format, JsonLayout, Options, Reader, Record};

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    fn any_export_is_records_or_an_error() {
        let seeds = [
            include_bytes!("../../../tests/fuzz/seeds/import_file/cockroach.sql").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/pg.sql").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/rows.csv").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/escapes.tsv").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/escapes.csv").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/lines.jsonl").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/arrays.json").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/partitions.sql").to_vec(),
        ];
        edits::feed(&seeds, targets::import_file);
    }

    #[test]
    fn any_rdb_file_is_keys_or_an_error() {
        let seeds = [
            include_bytes!("../../../tests/fuzz/seeds/import_file/redis-6.rdb").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/redis-7.rdb").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/redis-8.rdb").to_vec(),
            include_bytes!("../../../tests/fuzz/seeds/import_file/valkey-9.rdb").to_vec(),
        ];
        edits::feed(&seeds, targets::rdb_file);
    }
}
