//! The bodies of the fuzz targets. The same functions also run on generated inputs in `fuzz_short.rs` of the crates
//! under test, which needs no special compiler flags.
//!
//! The parsers of the server are included by path, because its crates would link RocksDB and QUIC into each target.

// The settings call one function of the storage crate, which this crate stubs.
extern crate self as torc_storage;

fn write_buffer_max(_data: &std::path::Path) -> u64 {
    u64::MAX
}

// The targets use only part of these files.
#[allow(dead_code, unused_imports, unreachable_pub)]
#[path = "../../../shell/src"]
mod settings {
    pub mod config;
}
#[allow(dead_code)]
#[path = "../../../http/src/extract"]
mod http {
    pub mod path;
    pub mod syntax;
}

use torc_client::bulk::{EntryValue, Expiry};
use torc_client::content_type;
use torc_import::{Columns, CsvDialect, Format, JsonLayout, Options, Reader, Record};

use self::http::path::{KeyPathError, parse_key_path};
use self::http::syntax;
use self::settings::config::{
    Durability, Settings, SettingsError, Start, format_duration, format_size, parse_config,
};

#[path = "../../../shell/src/transport/gossip/message.rs"]
mod gossip_message;
#[path = "../../../client/src/fetch/items.rs"]
mod items;
#[allow(dead_code)]
#[path = "../../../storage/src/log_file.rs"]
mod log_file;
#[allow(dead_code)]
#[path = "../../../tools/backup/src/records.rs"]
mod records;
#[path = "../../../resp/src/request.rs"]
mod request;
#[path = "../../../shell/src/transport/segments.rs"]
mod segments;

pub mod backup;
pub mod collections;
pub mod fetch;
pub mod frames;
pub mod gossip;
pub mod import;
pub mod node;
pub mod protocol;
pub mod resp;
pub mod scripts;
pub mod storage;
pub mod transaction;
