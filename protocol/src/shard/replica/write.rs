//! Merges replicated records into the store.

use super::{Commit, ReadPurpose, Replica, Requester, accept, admit_write, purpose_name, refuse};
use crate::conflict;
use crate::io::store::{Query, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::version::Version;
use crate::wire::message::{RecordKey, Refusal, ReplyKind, WritePurpose};

/// A record that another node has sent for a key.
#[derive(Debug)]
pub(super) struct IncomingWrite {
    pub(super) key: RecordKey,
    pub(super) record: Record,
    pub(super) purpose: WritePurpose,
    pub(super) fsync: bool,
    pub(super) floor: Hlc,
}

impl Replica {
    /// Commits at once if the version is certainly the newest; otherwise reads the stored record first.
    pub(super) fn write(&mut self, cx: &mut LocalCx<'_>, from: Requester, write: IncomingWrite) {
        if cx.known.newest.is_above(&write.key, &write.record) {
            self.commit(cx, from, write.record.version(), write);
        } else {
            let (tree, query) = (
                cx.topo.tree_of(&write.key),
                Query::Record(write.key.clone()),
            );
            self.start_read(cx, from, ReadPurpose::BeforeWrite(write), tree, query);
        }
    }

    /// Commits a record unless the stored one supersedes it.
    pub(super) fn write_over(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        write: IncomingWrite,
        found: Option<&Record>,
    ) {
        let (purpose, version) = (write.purpose, write.record.version());
        let (tree, name) = (cx.topo.tree_of(&write.key), purpose_name(purpose));
        let before = found.map(Record::digest);
        let newer = before.filter(|digest| conflict::supersedes(*digest, &write.record));
        let stored = newer.map_or(version, |digest| digest.version);
        if purpose == WritePurpose::Client && cx.topo.is_from_future(stored.hlc, cx.now.wall) {
            // No write can win until the offset is raised, so reporting success would be wrong.
            refuse(cx, &from, name, Refusal::ClockDrift);
        } else if newer.is_some() && !write.fsync {
            // The stored record may not be fsynced, so a write that asks for an fsync is still committed.
            accept(cx, &from, name, ReplyKind::Written { stored });
        } else if let Err(refusal) = admit_write(cx, tree, version, purpose, write.floor) {
            refuse(cx, &from, name, refusal);
        } else {
            self.commit(cx, from, stored, write);
        }
    }

    /// Merges a replicated sibling set into the stored one.
    pub(super) fn merge_siblings(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        write: IncomingWrite,
        found: Option<&Record>,
    ) {
        let (tree, name) = (cx.topo.tree_of(&write.key), purpose_name(write.purpose));
        let stored = write.record.version();
        let merged = admit_write(cx, tree, stored, write.purpose, write.floor).and_then(|()| {
            cx.merge_siblings(tree, found, &write.record, write.floor)
                .ok_or(Refusal::Inheriting)
        });
        match merged {
            Err(refusal) => refuse(cx, &from, name, refusal),
            Ok(merged) if Some(&merged) == found && !write.fsync => {
                accept(cx, &from, name, ReplyKind::Written { stored });
            }
            Ok(record) => self.commit(cx, from, stored, IncomingWrite { record, ..write }),
        }
    }

    /// Starts the commit of a write, whose acknowledgement will name the version `stored`.
    fn commit(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        stored: Version,
        write: IncomingWrite,
    ) {
        let (record, fsync, floor) = (write.record, write.fsync, write.floor);
        let commit = Commit {
            from,
            key: write.key,
            digest: record.digest(),
            stored,
            purpose: write.purpose,
        };
        let is_same = |open: &Commit| open.digest == commit.digest && open.key == commit.key;
        // The open commit will respond. Writing every retransmission would multiply the load on a slow disk.
        let request = (commit.from.node, commit.from.op);
        let open = self
            .committing
            .get(&request)
            .and_then(|id| self.commits.get(id));
        if open.is_some_and(|open| {
            open.purpose != WritePurpose::Repair
                && open.from.ring == commit.from.ring
                && is_same(open)
        }) {
            return;
        }
        // A slow replica also gets hints for writes that it is still committing. The next delivery finds them stored.
        // Different sibling sets can merge into the same one. Refusing those would starve hints that need several replicas.
        // So would refusing those that need an fsync, because every delivery commits them again.
        let is_same_write = |open: &Commit| is_same(open) && open.stored == commit.stored;
        if commit.purpose == WritePurpose::Hint
            && !fsync
            && self.commits.values().any(is_same_write)
        {
            let name = purpose_name(commit.purpose);
            return refuse(cx, &commit.from, name, Refusal::Overloaded);
        }
        let fsync = fsync && !cx.topo.has(Mutant::FsyncUnheard);
        let sync = if fsync { Sync::Fsync } else { Sync::Policy };
        self.mutant.before_commit(cx, &commit, &record);
        let key = commit.key.clone();
        let tree = cx.topo.tree_of(&key);
        cx.floors.touch(tree, &key, &record);
        let floor = match commit.purpose {
            WritePurpose::Repair => cx.floors.logged_up_to(tree, floor),
            WritePurpose::Client | WritePurpose::Hint => floor,
        };
        let id = cx.commit_with_floor(Owner::Replica, vec![Write::merge(key, record)], sync, floor);
        self.committing.insert(request, id);
        self.commits.insert(id, commit);
    }
}
