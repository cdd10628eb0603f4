//! What the fuzz targets do with their bytes. The same functions run with generated inputs in
//! `fuzz_short.rs` of the crates that they look into, which need no other compiler flags.
//!
//! The parsers of torc-node are compiled in from their files: the whole crate would bring
//! RocksDB and QUIC into each target.

// The settings call one function of the storage crate, for which this crate stands in.
extern crate self as torc_storage;

fn write_buffer_max(_data: &std::path::Path) -> u64 {
    u64::MAX
}

// Of what these files hold, the targets use a part.
#[allow(dead_code, unused_imports, unreachable_pub)]
#[path = "../../../node/src"]
mod settings {
    pub mod config;
}
#[allow(dead_code)]
#[path = "../../../node/src/http"]
mod http {
    pub mod path;
    pub mod syntax;
}

use torc_client::bulk::{EntryValue, Expiry};
use torc_import::{Columns, Format, JsonLayout, Options, Reader, Record};

use self::http::path::{KeyPathError, parse_key_path};
use self::http::syntax;
use self::settings::config::{
    Durability, Settings, SettingsError, Start, format_duration, format_size, parse_config,
};

#[path = "../../../node/src/resp/float.rs"]
mod float;
#[path = "../../../node/src/resp/glob.rs"]
mod glob;
#[path = "../../../client/src/fetch/items.rs"]
mod items;
#[allow(dead_code)]
#[path = "../../../tools/backup/src/records.rs"]
mod records;
#[path = "../../../node/src/resp/request.rs"]
mod request;

pub mod backup;
pub mod fetch;
pub mod import;
pub mod node;
pub mod protocol;
pub mod resp;
pub mod transaction;
