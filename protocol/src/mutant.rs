//! Deliberate bugs, enabled one at a time, that show that the simulator's checkers detect them.
//!
//! Invariant: without the `mutants` feature, which only the simulator enables, no mutant can be
//! active. The setting does not exist, and every check for one is `false` at compile time.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// A deliberate bug. `docs/internals/simulator.md` explains how the simulator finds them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $($(#[$doc])* $name = $number,)*
        }

        impl Mutant {
            /// All of them, in order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

// One doc line and one code line per mutant. The macro derives `Mutant::ALL` from this list.
mutants! {
    /// A replica acks before the commit.
    AckBeforeCommit = 1,
    /// A replica serves data that is not yet committed.
    ServesUncommitted = 2,
    /// A moving partition uses one quorum over the union of both rings' replicas.
    UnionQuorum = 3,
    /// A moving partition is read only from its target replicas.
    TargetReadsOnly = 4,
    /// A ring change transfers a partition from only one source.
    SingleSource = 5,
    /// A replica that stays does not merge from the other replicas.
    RetainedNotCovered = 6,
    /// A switch is proposed when one member is complete.
    SwitchEarly = 7,
    /// A completion report counts for any joint ring version.
    StaleCompletion = 8,
    /// Data that a node will not own is dropped when the joint phase begins.
    CleanedEarly = 9,
    /// Data that a node no longer owns stays on its disk.
    LeftoversKept = 10,
    /// A config counts as applied before writes under the previous one have drained.
    AppliedUndrained = 11,
    /// A replica serves requests of any ring version.
    ServesAcrossRings = 12,
    /// A vote is sent before it is durable.
    VoteBeforeDurable = 13,
    /// A proposer ignores the values that acceptors report as accepted.
    AcceptedIgnored = 14,
    /// In a joint phase, the target members are the acceptors.
    AcceptorsFromTarget = 15,
    /// The clock's bound is used before it is durable.
    BoundNotPersisted = 16,
    /// A retry under a new ring mints a new version.
    RetryRemints = 17,
    /// The context of a write does not advance the clock.
    ContextUnheard = 18,
    /// The floor is raised without the replicas' closes.
    FloorBeforeCloses = 19,
    /// A floor raise skips one replica.
    FloorSkipsOwner = 20,
    /// A member confirms although it holds counted hints.
    FloorSkipsHints = 21,
    /// A version below the floor is accepted from a replica with a lower floor.
    LowerFloorTrusted = 22,
    /// Reads ignore floors.
    ReadIgnoresFloor = 23,
    /// Of two versions, the store keeps the one that expires later. (In the simulator's disk.)
    MergeByExpiry = 24,
    /// A read responds before its write-back is acknowledged.
    WriteBackNotAwaited = 25,
    /// Reads compare only versions, not content hashes.
    DigestOfVersion = 26,
    /// Of two equal versions, the store keeps the first to arrive. (In the simulator's disk.)
    TieByArrival = 27,
    /// A hint is removed when it is sent.
    HintRemovedBeforeAck = 28,
    /// After a restart, a replica mints a key's last dot again.
    DotCounterRestarts = 29,
    /// A write without a context replaces all siblings.
    BlindWriteReplaces = 30,
    /// A proposer whose accept phase was rejected goes on without a new prepare phase.
    PrepareSkipped = 31,
    /// A proposer keeps its ballots, and their acceptors, across ring versions.
    BallotSurvivesConfig = 32,
    /// A register that repair has installed counts as a vote, whatever its replica has promised.
    RepairedStateVotes = 33,
    /// Promises are lost in a restart. (In the simulator's disk.)
    PromiseLost = 34,
    /// A WAL that lost its last synced writes is treated as intact. (In the simulator's disk.)
    TruncatedWalTrusted = 35,
    /// An abort waits for the members of the target.
    AbortNeedsTarget = 36,
    /// A duplicate ack from the same replica counts twice.
    DuplicateAckCounts = 37,
    /// Of two versions in one millisecond, the store keeps the last to arrive. (In the simulator's
    /// disk.)
    MergeByMillisecond = 38,
    /// A write does not mark its Merkle leaf dirty.
    LeafForgotten = 39,
    /// A hint over the limit is dropped silently.
    HintDroppedSilently = 40,
    /// Acks from an older ring version still count after the operation restarts.
    AcksKeptAcrossRings = 41,
    /// A lagging node skips directly to the newest config.
    VersionSkipped = 42,
    /// A node that may have lost records counts for reads and as a transfer source.
    RecoveringCounts = 43,
    /// A node votes before its start check has passed.
    VoteBeforeStartCheck = 44,
    /// Ballots restart from the beginning in each run.
    BallotReused = 45,
    /// A proposal builds on a version that is accepted but not decided.
    ProposalOnUndecided = 46,
    /// A leaving node exits as soon as it has applied its removal.
    LeaverStopsEarly = 47,
    /// A rebuild raises its floor first, and discards afterwards.
    RebuildRaisesFirst = 48,
    /// A comparison for a floor raise counts before the received records are fsynced.
    SessionCountedEarly = 49,
    /// New replicas and fallback replicas do not inherit the others' closes.
    CloseNotInherited = 50,
    /// A node that has lost a file keeps its floor. (In the simulator's disk.)
    LostFileKeepsFloor = 51,
    /// An empty hint query makes the shard forget hints that were being stored concurrently.
    HintForgotten = 52,
    /// A write that was sent under an earlier ring, or hit a disk error, is reported as not applied.
    DoubtForgotten = 53,
    /// A write that lost to a newer one is not reported as superseded.
    SupersededUntold = 54,
    /// A read completes with one response fewer than its quorum.
    ReadQuorumShort = 55,
    /// A late promise for a decided version is reported as a bad config.
    LatePromiseBlamed = 56,
    /// A shard reports that it has drained while writes of the older ring are uncommitted.
    DrainSkipped = 57,
    /// A switch does not wait for hints that counted towards a write quorum.
    CountedHintsLeft = 58,
    /// A transfer completes although a source has a higher floor.
    CoveredAtLowerFloor = 59,
    /// A transfer completes before the previous replicas' closes are known.
    ClosesNotAwaited = 60,
    /// A node acts as a fallback replica without fetching the replicas' closes.
    RoleWithoutCloses = 61,
    /// A read uses the floor of a response that it discarded.
    FloorOfNoAnswer = 62,
    /// A mark with the old floor is stored while a higher floor is being committed.
    FloorOverwritten = 63,
    /// A transfer completes before the received records are fsynced.
    CoveredUnsynced = 64,
    /// A ring change waits for replicas that were removed as dead.
    AbandonedAwaited = 65,
    /// A partition that a previous run partly filled is treated as empty.
    BlankAfterCrash = 66,
    /// Hints that counted towards a write quorum are dropped when they are old.
    CountedHintsAge = 67,
    /// A write's request for an fsync is ignored.
    FsyncUnheard = 68,
    /// A node saves its Merkle trees at shutdown while records are still uncommitted.
    TreesSavedEarly = 69,
    /// A page of a list ends where the longest response ends.
    ListOverreaches = 70,
    /// A restarted replica mints dots in the epoch of its previous run.
    EpochSurvivesRestart = 75,
    /// A retried update of a register is applied again.
    RetryAppliedTwice = 80,
    /// A coordinator judges the expiry of a register by its own clock alone.
    ExpiryWithoutConsensus = 81,
    /// A proposer archives receipts that may never be chosen.
    UnchosenReceiptsArchived = 86,
    /// A proposer looks for archived receipts in only the last reply of a majority.
    ArchiveReadsLastReply = 87,
    /// A shard confirms that a bucket is read-only while its earlier writes are in flight.
    QuiesceIgnoresWrites = 88,
    /// A proposer applies updates in a read-only bucket.
    ProposerIgnoresReadOnly = 89,
    /// A shard stores a clock bound before the clock has been compared with the members'.
    BoundBeforeClockCheck = 90,
    /// The clock offset is never raised.
    OffsetNotRaised = 91,
    /// Floors collect values whose expiry has passed in ordering time.
    CollectedByOrderingTime = 92,
    /// A clock is confirmed by the reachable members, even if they are a minority.
    MinorityConfirmsClock = 93,
    /// Stored versions from the future do not raise the clock offset.
    StoredVersionsIgnored = 94,
    /// A rise of the clock offset ends the window of idempotency keys.
    OffsetAgesIdempotencyKeys = 95,
    /// A scan takes the quorum of one partition for that of all.
    ScanCoversOnePartition = 100,
    /// A page of a scan ends where the longest response ends.
    ScanOverreaches = 101,
    /// A scan returns the newest reported record without a quorum for it.
    ScanTrustsNewest = 102,
    /// A scan omits a folder because the first key that a replica reported in it is deleted.
    FolderEndsAtDeletedKey = 103,
    /// A replica serves scans while it still builds the index.
    ScanBeforeIndexBuilt = 104,
    /// Records from anti-entropy and transfers get no index entry.
    RepairSkipsIndex = 105,
    /// A promise reports the register from before its commit, although scans have voted for a copy since.
    PromiseMissesCopy = 106,
    /// A scan votes for a register that is not fsynced yet.
    ScanVotesUnsynced = 107,
    /// An acceptor votes for a copied register that is not fsynced yet.
    CopyVotesUnsynced = 108,
    /// A register leaves the index when its deletion is accepted, before it is chosen.
    UndecidedDeletionUnindexed = 109,
    /// An abort of a transaction leaves no receipt, so its Decide can still commit.
    AbortWithoutReceipt = 150,
    /// A commit record is removed while its intents remain.
    ForgetBeforeResolve = 151,
    /// A collected register takes a late Lock, Decide or update.
    CollectionForgetsIds = 152,
    /// A deleted register is collected with its intent or commit records.
    CollectsUnsettled = 153,
    /// A late Lock stores its intent again after it was resolved.
    LockAppliedTwice = 154,
    /// A Resolve acts on another attempt's intent.
    ResolveIgnoresId = 155,
    /// A coordinator drops its intents when its Decide times out.
    TimeoutReleases = 156,
    /// A coordinator takes a Decide that is too old for an aborted one.
    RetryWhenTooOld = 157,
    /// A Decide writes the primary under another attempt's intent.
    DecideIgnoresIntent = 158,
    /// The gets and checks of a transaction leave no intent.
    ChecksNotLocked = 159,
    /// A read returns the value under an intent without asking the primary.
    ReadIgnoresIntent = 160,
    /// A locked value expires.
    ExpiryIgnoresIntent = 161,
    /// A read-only transaction reads its keys only once.
    SnapshotReadsOnce = 162,
    /// A read-only transaction takes any two absences of a key for the same one.
    AbsentIgnoresFloor = 163,
    /// A transaction commits again under a known idempotency key.
    ReplayCommits = 164,
    /// A failed Lock is reported without consulting the idempotency key.
    FailureSkipsPrimary = 165,
    /// Blocked requests and replicas never abort a transaction.
    NobodyAborts = 166,
    /// A blocked request aborts an older transaction at once.
    EverybodyAborts = 167,
    /// A register whose first value is staged gets no index entry.
    ScanSkipsIntent = 168,
    /// The transactions of all shards of a node count as those of one coordinator.
    ShardsShareIds = 169,
    /// Registers with intents or commit records are not rediscovered after a restart.
    UnsettledNotMarked = 170,
    /// A failed transaction is reported as not written without a lookup of its idempotency key.
    RefusalSkipsReceipt = 171,
    /// A Decide commits although a lookup has found no outcome under its idempotency key since it was sent.
    FenceIgnored = 172,
    /// A receipt keeps the results of the locked keys in the wrong order.
    KeptResultsMisplaced = 173,
    /// A program that fails leaves its writes in its group's draft.
    FailedProgramWrites = 174,
    /// A group of programs commits without the condition that its keys are unchanged.
    GroupCommitsUnchecked = 175,
    /// A transaction does not validate the keys that it only reads.
    ValidationSkipped = 176,
    /// A read passes the intent of a transaction that has begun its validation.
    ReadPassesValidation = 177,
    /// The values in the replies to holds count as a snapshot.
    HeldValueTrusted = 178,
    /// A lease ends only when its coordinator releases it.
    LeaseNeverExpires = 179,
    /// A queue gives its key to the youngest request.
    QueueServesYoungest = 180,
    /// A withdrawn request is told that it wrote nothing while its Decide is open.
    WithdrawalIgnoresDecide = 181,
    /// Records from anti-entropy get no change log entry.
    RepairNotLogged = 200,
    /// Records from a transfer get no change log entry.
    TransferNotLogged = 201,
    /// A change log entry is committed after its record.
    EntryInLaterBatch = 202,
    /// A change log reuses the positions of entries that a power loss took.
    NumberReused = 203,
    /// A cursor passes a key whose read failed.
    FailedReadSkipped = 204,
    /// The change stream delivers one acceptor's state of a register.
    UnchosenDelivered = 205,
    /// A log that was trimmed beyond a cursor is no gap.
    TrimUnnoticed = 206,
    /// Lost logs are no gap.
    LostLogsUncounted = 207,
    /// A cursor forgets lost logs before it has reached the end of every log.
    RecountedEarly = 208,
    /// Copies of records below the floor are logged, so that a join replays the bucket.
    OldCopiesLogged = 209,
    /// The change stream reads with the bucket's read repair setting.
    StreamReadUnrepaired = 210,
    /// A change log stays on disk when it shrinks or its bucket is deleted.
    LogOutlivesSetting = 211,
    /// A `local` quorum counts replicas of any region.
    LocalCountsRemote = 220,
    /// An `each` quorum leaves out one other region.
    EachSkipsRegion = 221,
    /// A relay's ack counts for all replicas of its region.
    RelayAcksForOthers = 222,
    /// A transfer merges only from a majority of all replicas, wherever they are.
    TransferIgnoresRegion = 223,
    /// A transfer merges only from a majority of its own region, if that has replicas.
    TransferOnlyLocal = 224,
    /// A transfer needs no majority of a region that the bucket leaves.
    LeavingRegionUnread = 225,
    /// A recovery merges only from half of all replicas, wherever they are.
    RecoveryIgnoresRegion = 226,
    /// A node acts as the fallback for a replica in another region.
    RemoteStandIn = 227,
    /// A `local` read waits for write-backs in all regions.
    WriteBackAwaitsRemote = 228,
    /// A floor raise leaves out the replicas of other regions.
    FloorSkipsRegion = 229,
    /// A majority in the proposer's region decides a register.
    LocalAcceptors = 230,
    /// A restarted node reports no lag for the writes that it acknowledged before.
    RestartForgetsLag = 260,
    /// New replicas count as complete after a ring change.
    RingChangeForgetsLag = 261,
    /// An acceptor that misses a chosen state does not count as behind.
    StragglersForgotten = 262,
    /// A node pins its state for a snapshot without holding its writes.
    SnapshotWithoutHold = 280,
    /// A hold that has ended by itself still counts.
    LapsedHoldCounts = 281,
    /// A snapshot needs no majority.
    SnapshotOfMinority = 282,
    /// A read of a snapshot takes the first record that it gets.
    SnapshotReadsOneReplica = 283,
    /// A read of a snapshot merges whichever quorum responds first.
    SnapshotReadsAnyQuorum = 284,
    /// A snapshot shows no intent, even if its transaction has committed.
    SnapshotIgnoresIntents = 285,
    /// A snapshot shows every intent, even if its transaction has not committed.
    SnapshotAppliesIntents = 286,
    /// An evaluation takes effect although a key that it required was not read.
    IncompleteEvaluationCommits = 290,
    /// A majority of quick promises suffices.
    QuickPrepareOfMajority = 300,
    /// An acceptor does not keep a quick promise.
    QuickPromiseIgnored = 301,
    /// A restart ends the quick promises.
    RestartForgetsPromises = 302,
    /// A new replica does not inherit the quick promises.
    QuickPromisesNotInherited = 303,
    /// A proposer continues a cached ballot from its own replica's register, even if that is an older one.
    StaleRegisterContinued = 304,
    /// An acceptor reads no stored promise.
    StoredPromiseUnread = 305,
    /// An accept overwrites a register that was copied after the acceptor's read.
    AcceptOverwritesCopy = 306,
    /// A deleted key still counts as having its index entry.
    DeletedKeyKeepsEntry = 307,
    /// A write that arrives while the committer waits for a crowd is acknowledged as part of the previous group.
    GatheredWriteSkipped = 308,
    /// A ring change waits for absent members that neither gain nor lose a partition.
    SwitchAwaitsAbsent = 320,
    /// A ring change skips an absent member that gains a partition.
    SwitchSkipsGainer = 321,
    /// A ring change skips an absent member that loses a partition.
    SwitchSkipsLoser = 322,
    /// A transfer does not merge from the replica that loses the partition.
    LoserUnread = 323,
    /// A ring change that lowers a replica count skips half of the remaining replicas.
    ShrinkUnchecked = 324,
    /// A ring change switches to a ring in which most members are absent.
    TargetMajorityUnchecked = 325,
    /// A ring change that waits for an absent member is not amended.
    ChangeNotAmended = 326,
    /// An amended ring change keeps the reports of its earlier plan.
    AmendmentKeepsReports = 327,
    /// A moving partition has no fallback replicas.
    NoFallbacksWhileMoving = 328,
    /// A new replica also counts as the fallback of another target replica.
    FallbackCountsTwice = 329,
    /// A hint whose recipients are partly down is deleted once any replica has it.
    HintDeliveredToMinority = 330,
    /// A floor raise waits for every member.
    FloorAwaitsAllMembers = 331,
    /// A floor raise does not ask the fallback replicas.
    FallbacksUnasked = 332,
    /// A ring change does not list the former fallback replicas.
    HoldersNotRecorded = 333,
    /// A former fallback replica reports its hints as delivered while it holds some.
    HolderReleasedWithHints = 334,
    /// A report that hints are delivered counts under a later ring version.
    StaleHolderReport = 335,
    /// A new fallback replica inherits only the close, not the promise.
    PromiseNotInherited = 336,
    /// A joiner waits for a dead member before it serves, although quorums already need it.
    JoinerAwaitsAbsent = 337,
    /// An expired value loses its content by this node's clock alone.
    StubByOwnClock = 340,
    /// A stub whose value has not expired after all keeps the digest of that value.
    EarlyStubKept = 341,
    /// A stub gets entries in the change log and the change feed.
    StubLogged = 342,
    /// Expired values keep their space while a member is down.
    ExpiryNeedsAllReplicas = 343,
    /// A stub is stored although the ring has changed since its value was read.
    StubAcrossRings = 344,
    /// A snapshot takes a stub for its value, although that had not expired at the snapshot's time.
    SnapshotTrustsEarlyStub = 345,
    /// An expired value is not left to its floor first, so a short jump of all clocks loses it.
    StubWithoutGrace = 346,
    /// A `siblings` write goes to a replica that has not responded to a probe.
    MintWithoutProbe = 350,
    /// A `siblings` write has the operation id of its probes.
    MintSharesProbeId = 351,
    /// A stopping node does not wait for the `siblings` writes whose probes it has accepted.
    StopIgnoresProbes = 352,
    /// A replica with a slow disk is chosen to mint.
    SlowMinterChosen = 353,
    /// A cursor counts the logs that it has skipped in one zone as one, although they share keys.
    CrowdedZoneSkippedOnce = 354,
    /// A home commits a delegated program without the consent of its origin.
    CommitWithoutConsent = 355,
    /// An origin takes its program back without aborting the attempt to which it has consented.
    TakenBackWithoutAbort = 356,
    /// A group that starts from the state of the previous one commits without conditions.
    RecentStateUnchecked = 357,
    /// A Resolve that waits for the next round is answered at once, and dropped.
    WaitingResolveDropped = 358,
    /// An evaluation that took unread keys for absent is kept, although one has a value.
    WrongAbsenceKept = 359,
    /// A member is presumed to be alive between its turns, although it answers no ping.
    SilentMemberPresumed = 360,
    /// Gossip rounds a clock bound up, beyond the one on the disk.
    GossipedBoundRoundedUp = 361,
    /// A restarted node regards all partitions as vacant until they are written.
    SurveySkipped = 370,
    /// A stripe's inventory counts as a session for the partitions in which the peer has records.
    OccupiedPartitionSkipped = 371,
    /// A new replica inherits nothing in the trees for which the replicas list a mark.
    StripeMarksIgnored = 372,
    /// A replica confirms that it has caught up in a stripe without waiting for its partitions.
    StripeConfirmedEarly = 373,
    /// A transferred record overwrites one that was written during the transfer.
    TransferOverwrites = 374,
    /// A replica cuts a page down to its share, but reports the position of the whole page.
    TrimmedPageKeepsPosition = 380,
    /// A refill replaces a node's page instead of extending it.
    RefillReplacesPage = 381,
    /// A garbage estimate counts as complete although the node has crashed since it was saved.
    CrashedEstimateTrusted = 385,
    /// A rebuild drops a key of which it does not know whether it was written meanwhile.
    RebuildDropsUnwatched = 386,
    /// A record that repair has copied gets no journal entry.
    CopyNotJournaled = 400,
    /// A journal claims to be complete although records were stored before it began.
    JournalClaimsOrigin = 401,
    /// A replica that may have lost records keeps its journals and cursors.
    LossKeepsJournals = 402,
    /// A replica keeps the cursors of a partition that it drops.
    DropKeepsCursors = 403,
    /// A journal is read after any cursor, whether or not it has that entry.
    CursorUnchecked = 404,
    /// A cursor passes the records that a bulk transfer has stored without entries.
    GapIgnored = 405,
    /// A cursor passes records that a full disk has refused.
    CursorPassesRefusal = 406,
    /// A resumed walk counts as if it had begun with the session that ends it.
    ResumedWalkCountsAsNew = 407,
    /// Journal entries match if their keys do, whatever their digests.
    EntriesMatchByKey = 408,
    /// In a floor raise, a replica merges only from those with higher ids.
    RaiseFetchesOneWay = 409,
    /// A walk copies a value at or below the floor although most replicas lack it.
    WalkTrustsMinority = 410,
    /// A read returns a value at or below the floor although most replicas lack it.
    ReadTrustsMinority = 411,
    /// A replica that has merged from only one other counts as lacking a value.
    OneSourceSuffices = 412,
    /// A replica keeps its cursors although a rebuild has made it a copy of one peer.
    RebuildKeepsCursors = 413,
    /// A transfer copies a value at or below the floor although most replicas lack it.
    TransferTrustsMinority = 414,
    /// A vote ignores the deletions that the floor hides.
    VoteIgnoresDeletions = 415,
    /// A replica adopts a floor without a rebuild, although it has not prepared for it.
    AnyFloorAdopted = 416,
    /// A replica counts for reads, promises and transfers in the partitions of its holes.
    HoleCounts = 417,
    /// A replica keeps its cursors in the partitions of its holes.
    HoleKeepsCursors = 418,
    /// A ring change waits for a member that reports that it cannot serve.
    SickMemberAwaited = 419,
}
