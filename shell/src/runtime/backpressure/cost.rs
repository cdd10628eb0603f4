//! The cost of an operation, in bytes. The work for a key counts as a fixed number of bytes too.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanItem};
use torc_protocol::io::snapshot::{SnapshotOp, SnapshotRead};
use torc_protocol::io::stream::ChangeItem;
use torc_protocol::record::Record;
use torc_protocol::transaction::{
    FailureCause, TXN_READ_BYTES_MAX, TxnFailure, TxnOutcome, TxnResult,
};
use torc_ring::Quorum;

/// A read or a write of one key.
const KEY: usize = 256;
/// An operation of a transaction that writes, which locks and resolves its key.
const LOCKED_KEY: usize = 8 * KEY;
/// A page of a listing, which asks several nodes.
const PAGE: usize = 16 * KEY;
/// Each item that a page may have. Those that it has count in its response.
const PAGE_ITEM: usize = 8;
/// The assumed size of a response that did not fit into memory.
const SHED_RESPONSE: usize = 1 << 20;

/// Operations of different kinds never wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Snapshot,
    Transaction,
    /// With an idempotency key. These share no commit, so they are much slower on busy keys.
    KeyedTransaction,
    Page,
}

impl Kind {
    pub(super) const COUNT: usize = 6;

    pub(super) fn is_transaction(self) -> bool {
        matches!(
            self,
            Self::Snapshot | Self::Transaction | Self::KeyedTransaction
        )
    }
}

/// What is known about an operation before it runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    pub(super) kind: Kind,
    pub(super) bytes: usize,
    pub(super) quorum: Option<Quorum>,
}

impl Cost {
    /// Returns `None` for an operation that mostly waits, that contacts no replica, or whose steps are charged instead.
    pub(super) fn of(op: &ClientOp) -> Option<Self> {
        let (kind, bytes, quorum) = match op {
            ClientOp::Get { r, .. } | ClientOp::GetPart { r, .. } => (Kind::Read, KEY, *r),
            ClientOp::Replace {
                key,
                value,
                w,
                more,
                ..
            } => {
                let len: usize = value.iter().chain(more).map(|it| it.bytes.len()).sum();
                (Kind::Write, KEY + key.len() + len, *w)
            }
            ClientOp::Put { key, value, w, .. } => {
                let len = value.as_ref().map_or(0, |value| value.bytes.len());
                (Kind::Write, KEY + key.len() + len, *w)
            }
            ClientOp::Store { key, record, w } => (Kind::Write, KEY + key.len() + record.len(), *w),
            ClientOp::Update { key, update } => {
                (Kind::Write, KEY + key.len() + update.value.len(), None)
            }
            ClientOp::Transact(transaction) if transaction.is_read_only() => {
                (Kind::Snapshot, 2 * KEY * transaction.ops.len(), None)
            }
            ClientOp::Transact(transaction) => {
                let keys = LOCKED_KEY * transaction.ops.len();
                let kind = match transaction.idempotency_key {
                    Some(_) => Kind::KeyedTransaction,
                    None => Kind::Transaction,
                };
                (kind, keys + transaction.written_bytes(), None)
            }
            ClientOp::Execute(program) if program.is_read_only() => {
                (Kind::Snapshot, 2 * KEY * program.keys.len(), None)
            }
            ClientOp::Execute(program) => (
                Kind::Transaction,
                LOCKED_KEY * program.keys.len() + program.bytes,
                None,
            ),
            ClientOp::Scan(scan) => (Kind::Page, PAGE + PAGE_ITEM * scan.limit, scan.r),
            ClientOp::List { r, .. } => (Kind::Page, PAGE, *r),
            ClientOp::Snapshot(op) => match &**op {
                SnapshotOp::Read(_, SnapshotRead::Key(_)) => (Kind::Read, KEY, None),
                SnapshotOp::Read(_, SnapshotRead::Scan(scan)) => {
                    (Kind::Page, PAGE + PAGE_ITEM * scan.limit, None)
                }
                SnapshotOp::Read(..) => (Kind::Page, PAGE, None),
                _ => return None,
            },
            ClientOp::Changes(op) if op.wait_us == 0 => {
                (Kind::Page, PAGE + PAGE_ITEM * op.limit, None)
            }
            ClientOp::Changes(_)
            | ClientOp::Prepare { .. }
            | ClientOp::Watch { .. }
            | ClientOp::WatchRange(_)
            | ClientOp::Verify { .. }
            | ClientOp::MultiStep(_)
            | ClientOp::Quiesce { .. } => return None,
        };
        Some(Self {
            kind,
            bytes,
            quorum,
        })
    }
}

/// Returns the bytes that were read for a response, or `None` if it does not show them.
pub(super) fn response_bytes(kind: Kind, reply: &ClientReply) -> Option<usize> {
    let len = |record: &Option<Record>| record.as_ref().map_or(0, Record::len);
    Some(match reply {
        ClientReply::Found { record, .. } => len(record),
        // A replica has read all of it.
        ClientReply::FoundPart { extent, .. } => extent.value_len as usize,
        ClientReply::Executed(output) => output.bytes,
        ClientReply::Transacted(TxnOutcome::Committed(results)) => {
            results.iter().map(|it: &TxnResult| len(&it.value)).sum()
        }
        ClientReply::Transacted(TxnOutcome::Failed {
            failure:
                TxnFailure {
                    cause: FailureCause::TooLarge,
                    ..
                },
            ..
        }) => TXN_READ_BYTES_MAX,
        ClientReply::Scanned { items, .. } => {
            let bytes = |item: &ScanItem| match item {
                ScanItem::Key(key, _, record) => key.len() + len(record),
                ScanItem::Folder(folder) => folder.len(),
            };
            items.iter().map(|item| KEY / 4 + bytes(item)).sum()
        }
        ClientReply::Listed { keys, .. } => keys.iter().map(|it| KEY / 4 + it.key.len()).sum(),
        ClientReply::Changes(page) => {
            let bytes = |item: &ChangeItem| KEY + item.weight();
            page.items.iter().map(bytes).sum()
        }
        ClientReply::Failed(ClientError::Overloaded) if kind != Kind::Write => SHED_RESPONSE,
        _ => return None,
    })
}
