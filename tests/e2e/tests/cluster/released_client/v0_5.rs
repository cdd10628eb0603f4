//! The public items that 0.5.0 added. Frozen, like `shapes.rs`.
#![allow(dead_code, clippy::wildcard_imports)]

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use torc_client::api::{BalanceChange, RingEdit};
use torc_client::collection::{Chunk, DocumentWriter, Edit, Header, Item, Reader, Upload};
use torc_client::*;

type ChunkPage = collection::Page<Chunk>;
type ItemPage = collection::Page<Item>;
type Writer = DocumentWriter<Vec<u8>>;

const _: RingEdit = RingEdit::REBALANCE;
const _: fn(Box<RawValue>) -> Item = |item| item;

structs! {
    Edit { at: u64, remove: u64, insert: u64 }
}

variants! {
    RingEdit { Balance(BalanceChange) }
    BalanceChange { Rebalance }
}

fields! {
    api::Limits { time_ms: Option<u64> }
    api::PointReport { verified_ms: Option<u64> }
    api::RingEdits { force: bool }
    api::ChangeReport { change: ChangeView, waits: Vec<api::ChangeWait> }
    api::ChangeWait { reason: String, node: String, message: String }
    api::Trace { coordinator: String, partition: Option<u16>, replicas: Vec<String>, steps: Vec<api::TraceStep>,
        omitted: usize }
    api::TraceStep { action: String, node: Option<String>, target: Option<String>, hedge: bool, start_us: u64,
        end_us: Option<u64>, result: String, version: Option<String>, failed: bool }
    StopVerdict { nodes: Vec<String>, reason: Option<String> }
    Header { kind: String, length: u64, last_id: Option<String> }
    Chunk { cursor: String, length: u64, bytes: u64, digest: String }
    ItemPage { header: Header, content: Vec<Item>, cursor: Option<String> }
    Reader { checks_all_pages: bool }
    Upload { if_absent: bool, if_match: Option<String>, retry_for: Duration }
}

traits! {
    Clone: api::ChangeReport, api::ChangeWait, BalanceChange, api::Trace, api::TraceStep, StopVerdict, Header, Chunk;
    Copy: Edit;
    Debug: api::ChangeReport, api::ChangeWait, BalanceChange, api::Trace, api::TraceStep, StopVerdict, Header, Chunk,
        Edit, ItemPage, ChunkPage, Reader, Upload, Writer;
    Default: api::Trace, api::TraceStep, Header, Edit;
    PartialEq: api::ChangeReport;
    Eq: api::ChangeWait, BalanceChange, api::Trace, api::TraceStep, StopVerdict, Header, Edit;
    Serialize: api::ChangeReport, api::ChangeWait, BalanceChange, api::Trace, api::TraceStep, Header, Edit;
    DeserializeOwned: api::ChangeReport, api::ChangeWait, api::Trace, api::TraceStep, Header, Chunk;
}

async_methods! { Admin:
    plan_request(this: &Admin, request: &api::RingEdits) -> Result<api::PlanReport, Error>;
    commit_request(this: &Admin, request: &api::RingEdits) -> Result<Decided, Error>;
    change_report(this: &Admin) -> Result<api::ChangeReport, Error>;
    safe_to_stop_together(this: &Admin, nodes: &[impl AsRef<str>]) -> Result<StopVerdict, Error>;
}

methods! { api::RingEdits:
    new(changes: Vec<RingEdit>) -> api::RingEdits;
}

methods! { api::ChangeReport:
    new(change: ChangeView, waits: Vec<api::ChangeWait>) -> api::ChangeReport;
}

methods! { api::ChangeWait:
    new(reason: &str, node: String, message: String) -> api::ChangeWait;
}

methods! { Client:
    traced(this: &Client, handler: impl Fn(api::Trace) + Send + Sync + 'static) -> Client;
}

methods! { Error:
    is_collection_changed(this: &Error) -> bool;
    is_collection_damaged(this: &Error) -> bool;
}

methods! { Header:
    element_bytes(this: &Header, item: &RawValue) -> usize;
}

methods! { Writer:
    new(out: Vec<u8>) -> Writer;
    write(this: &mut Writer, header: &Header, items: &[Item]) -> io::Result<()>;
    finish(this: Writer) -> io::Result<Vec<u8>>;
}

methods! { Reader:
    new(client: &Client, bucket: &str, entry: bulk::Entry, retry_for: Duration) -> Reader;
    entry(this: &Reader) -> &bulk::Entry;
}

async_methods! { Reader:
    next_page(this: &mut Reader) -> Result<Option<ItemPage>, Error>;
    chunks(this: &mut Reader, cursor: Option<&str>) -> Result<Option<ChunkPage>, Error>;
    items_of(this: &mut Reader, chunks: &[Chunk]) -> Result<Vec<Item>, Error>;
    restart(this: &mut Reader, error: Error) -> Result<(), Error>;
    close(this: Reader) -> ();
}

methods! { Upload:
    new(client: &Client, bucket: &str, entry: &bulk::Entry, header: Header) -> Upload;
}

async_methods! { Upload:
    push(this: &mut Upload, item: Item) -> Result<(), Error>;
    commit(this: Upload) -> Result<(), Error>;
    edit(this: Upload, edits: &[Edit], items: Vec<Item>) -> Result<(), Error>;
}
