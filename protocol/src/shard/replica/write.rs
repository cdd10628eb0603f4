//! Merges replicated records into the store.

use super::{Commit, ReadPurpose, Replica, Requester, accept, admit_write, purpose_name, refuse};
use crate::conflict;
use crate::io::store::{Query, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::{Refusal, ReplyKind, WritePurpose};

impl Replica {
    /// Commits at once if the version is certainly the newest; otherwise reads the stored record first.
    pub(super) fn write(&mut self, cx: &mut LocalCx<'_>, from: Requester, why: ReadPurpose) {
        let ReadPurpose::BeforeWrite {
            key,
            record,
            purpose,
            fsync,
            floor,
        } = why
        else {
            return;
        };
        let tree = cx.topo.tree_of(&key);
        let stored = record.version();
        if cx.known.newest.is_above(&key, &record) {
            let commit = Commit {
                from,
                key,
                digest: record.digest(),
                stored,
                purpose,
            };
            self.commit(cx, commit, record, fsync, floor);
        } else {
            let query = Query::Record(key.clone());
            let why = ReadPurpose::BeforeWrite {
                key,
                record,
                purpose,
                fsync,
                floor,
            };
            self.start_read(cx, from, why, tree, query);
        }
    }

    /// Commits a record unless the stored one supersedes it.
    pub(super) fn write_over(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        why: ReadPurpose,
        found: Option<&Record>,
    ) {
        let ReadPurpose::BeforeWrite {
            key,
            record,
            purpose,
            fsync,
            floor,
        } = why
        else {
            return;
        };
        let (tree, name) = (cx.topo.tree_of(&key), purpose_name(purpose));
        let before = found.map(Record::digest);
        let newer = before.filter(|digest| conflict::supersedes(*digest, &record));
        let stored = newer.map_or(record.version(), |digest| digest.version);
        if purpose == WritePurpose::Client && cx.topo.is_from_future(stored.hlc, cx.now.wall) {
            // No write can win until the offset is raised, so reporting success would be wrong.
            refuse(cx, &from, name, Refusal::ClockDrift);
        } else if newer.is_some() && !fsync {
            // The stored record may not be fsynced, so a write that asks for an fsync is still committed.
            accept(cx, &from, name, ReplyKind::Written { stored });
        } else if let Err(refusal) = admit_write(cx, tree, record.version(), purpose, floor) {
            refuse(cx, &from, name, refusal);
        } else {
            let commit = Commit {
                from,
                key,
                digest: record.digest(),
                stored,
                purpose,
            };
            self.commit(cx, commit, record, fsync, floor);
        }
    }

    /// Merges a replicated sibling set into the stored one.
    pub(super) fn merge_siblings(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        why: ReadPurpose,
        found: Option<&Record>,
    ) {
        let ReadPurpose::BeforeWrite {
            key,
            record,
            purpose,
            fsync,
            floor,
        } = why
        else {
            return;
        };
        let (tree, name, stored) = (
            cx.topo.tree_of(&key),
            purpose_name(purpose),
            record.version(),
        );
        let merged = admit_write(cx, tree, record.version(), purpose, floor).and_then(|()| {
            cx.merge_siblings(tree, found, &record, floor)
                .ok_or(Refusal::Inheriting)
        });
        match merged {
            Err(refusal) => refuse(cx, &from, name, refusal),
            Ok(merged) if Some(&merged) == found && !fsync => {
                accept(cx, &from, name, ReplyKind::Written { stored });
            }
            Ok(merged) => {
                let commit = Commit {
                    from,
                    key,
                    digest: merged.digest(),
                    stored,
                    purpose,
                };
                self.commit(cx, commit, merged, fsync, floor);
            }
        }
    }

    pub(super) fn commit(
        &mut self,
        cx: &mut LocalCx<'_>,
        commit: Commit,
        record: Record,
        fsync: bool,
        floor: Hlc,
    ) {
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
