//! Runs the members of a group together: reads their keys once, evaluates them in order, and commits once.
//!
//! Invariant: no member is answered from an evaluation until a commit or a pass has confirmed what it read. If a shared
//! commit fails without any effect, its members run again, apart from those that may be the cause.

use super::group::Group;
use super::outcome;
use super::reader::Reader;
use super::task::TaskCx;
use super::work::Batch;
use super::writer::Writer;
use crate::io::transaction::TxnEvent;

pub(crate) async fn run(task: TaskCx, mut batch: Batch) {
    while !batch.jobs.is_empty() {
        let is_read_only = batch.jobs.iter().all(|job| job.work.is_read_only());
        let mut group = Group::new(&task, batch, is_read_only);
        let (replies, success) = match group.check_withdrawn() {
            Ok(()) if is_read_only => {
                let replies = Reader::new(&mut group).run().await;
                let locked = group.retries > 0;
                (replies, TxnEvent::Snapshot { locked })
            }
            Ok(()) => (Writer::new(&mut group).run().await, TxnEvent::Committed),
            Err(halt) => return outcome::fail(&mut group, halt).await,
        };
        match replies {
            Ok(replies) => batch = outcome::succeed(group, replies, success),
            Err(halt) => return outcome::fail(&mut group, halt).await,
        }
    }
}
