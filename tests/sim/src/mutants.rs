//! The invariants that must detect each deliberate bug.

use torc_protocol::mutant::Mutant;

use crate::check::Invariant;

/// Returns the invariants of which a mutant must break one first.
// size: one table row per mutant
#[must_use]
pub fn broken(mutant: Mutant) -> &'static [Invariant] {
    use Invariant as I;
    match mutant {
        Mutant::AckBeforeCommit
        | Mutant::ServesUncommitted
        | Mutant::CountedHintsAge
        | Mutant::ScanVotesUnsynced
        | Mutant::CopyVotesUnsynced
        | Mutant::GatheredWriteSkipped
        | Mutant::HintDeliveredToMinority
        | Mutant::RebuildDropsUnwatched
        | Mutant::FsyncUnheard => &[I::Durable],
        Mutant::BoundNotPersisted | Mutant::RetryRemints => &[I::Mint],
        Mutant::WriteBackNotAwaited | Mutant::ReadQuorumShort | Mutant::TransferOverwrites => {
            &[I::Durable, I::Order]
        }
        Mutant::HintRemovedBeforeAck | Mutant::HintForgotten => {
            &[I::Books, I::Converge, I::Progress]
        }
        Mutant::DuplicateAckCounts => &[I::Durable, I::OneRing],
        Mutant::HintDroppedSilently => &[I::Books, I::Converge],
        // A write that former replicas acked need not be on the disk of any new replica.
        Mutant::AcksKeptAcrossRings => &[I::OneRing, I::Durable],
        Mutant::ServesAcrossRings | Mutant::DrainSkipped | Mutant::AppliedUndrained => {
            &[I::OneRing]
        }
        Mutant::VoteBeforeDurable
        | Mutant::AcceptedIgnored
        | Mutant::VoteBeforeStartCheck
        | Mutant::VersionSkipped
        | Mutant::LatePromiseBlamed => &[I::Agreed],
        // Which of the two breaks first depends on how many nodes are misled.
        Mutant::ProposalOnUndecided | Mutant::AcceptorsFromTarget => &[I::Agreed, I::Progress],
        Mutant::BallotReused => &[I::Agreed, I::Mint],
        Mutant::ContextUnheard
        | Mutant::DotCounterRestarts
        | Mutant::BlindWriteReplaces
        | Mutant::MintSharesProbeId
        | Mutant::EpochSurvivesRestart => &[I::Causal],
        Mutant::DigestOfVersion => &[I::Converge, I::Durable],
        // Reads may detect that replicas disagree before the final check does.
        Mutant::TieByArrival | Mutant::MergeByMillisecond => &[I::Converge, I::Order, I::Durable],
        Mutant::DoubtForgotten => &[I::Genuine],
        Mutant::SupersededUntold
        | Mutant::ListOverreaches
        | Mutant::PromiseMissesCopy
        | Mutant::BallotSurvivesConfig
        | Mutant::RepairedStateVotes
        | Mutant::PromiseLost
        | Mutant::QuickPrepareOfMajority
        | Mutant::QuickPromiseIgnored
        | Mutant::RestartForgetsPromises
        | Mutant::QuickPromisesNotInherited
        | Mutant::StaleRegisterContinued
        | Mutant::StoredPromiseUnread
        | Mutant::AcceptOverwritesCopy
        | Mutant::RetryAppliedTwice
        | Mutant::OffsetAgesIdempotencyKeys
        | Mutant::UnchosenReceiptsArchived
        | Mutant::ArchiveReadsLastReply
        | Mutant::ExpiryWithoutConsensus => &[I::Order],
        // The lag check may notice a lost write before a client does.
        Mutant::PrepareSkipped => &[I::Order, I::Lag],
        // So may the cursor check.
        Mutant::TruncatedWalTrusted => &[I::Order, I::Cursors],
        Mutant::QuiesceIgnoresWrites | Mutant::ProposerIgnoresReadOnly => &[I::ReadOnly],
        // A ring change does not transfer what a comparison misses either.
        Mutant::LeafForgotten => &[I::Converge, I::Covered, I::Floors],
        // A skipped replica may differ permanently before any read returns its wrong data. Or it never converges, and a
        // ring change waits for it.
        Mutant::FloorSkipsOwner => &[
            I::Floors,
            I::Deleted,
            I::Order,
            I::Readable,
            I::Converge,
            I::Progress,
        ],
        Mutant::FloorSkipsHints => &[I::Floors, I::Progress, I::Readable, I::Order, I::Durable],
        // A resurrected value shows at a ring switch, in place of a newer collected tombstone, or in a listing.
        Mutant::LowerFloorTrusted => &[I::Floors, I::Deleted, I::Covered, I::Order],
        Mutant::FloorSkipsRegion => &[I::Floors, I::Deleted],
        // The real commit advances the session a second time, which it may notice.
        Mutant::SessionCountedEarly => &[I::Floors, I::Deleted, I::Cursors, I::Asserted],
        Mutant::LostFileKeepsFloor => &[I::Deleted, I::Readable],
        Mutant::MergeByExpiry => &[I::Converge, I::Order, I::Durable, I::Readable],
        Mutant::UnionQuorum => &[I::Durable, I::OneRing, I::Order],
        Mutant::TargetReadsOnly => &[I::Order, I::Durable],
        Mutant::RetainedNotCovered | Mutant::SwitchEarly | Mutant::StaleCompletion => {
            &[I::Covered, I::Order, I::Readable]
        }
        // The shard still has the partition's Merkle tree, which no longer matches the disk.
        Mutant::CleanedEarly => &[I::Covered, I::Order, I::Readable, I::Durable, I::Converge],
        Mutant::CountedHintsLeft
        | Mutant::SwitchSkipsGainer
        | Mutant::LoserUnread
        | Mutant::ShrinkUnchecked
        | Mutant::AmendmentKeepsReports
        | Mutant::SingleSource => &[I::Covered],
        // A skipped leaver does not know that it has left, and still acts as a fallback replica.
        Mutant::SwitchSkipsLoser => &[I::Covered, I::Floors],
        Mutant::CoveredUnsynced => &[I::Covered, I::Floors, I::Durable, I::Order, I::Readable],
        Mutant::LeftoversKept | Mutant::StubAcrossRings => &[I::Cleaned],
        Mutant::AbortNeedsTarget | Mutant::LeaverStopsEarly | Mutant::AbandonedAwaited => {
            &[I::Progress]
        }
        Mutant::CoveredAtLowerFloor => &[I::Covered, I::Deleted, I::Readable, I::Order],
        // `Books`: if a floor rises over a hint in flight, the hint counts as delivered although nothing of it is
        // stored.
        Mutant::FloorBeforeCloses => &[
            I::Floors,
            I::Deleted,
            I::Converge,
            I::Readable,
            I::Order,
            I::Durable,
            I::Books,
            I::Covered,
        ],
        Mutant::ReadIgnoresFloor => &[I::Deleted, I::Order],
        Mutant::RecoveringCounts | Mutant::HoleCounts => {
            &[I::Readable, I::Order, I::Durable, I::Covered]
        }
        Mutant::HoleKeepsCursors => &[I::Cursors],
        Mutant::RebuildRaisesFirst
        | Mutant::WalkTrustsMinority
        | Mutant::ReadTrustsMinority
        | Mutant::TransferTrustsMinority
        | Mutant::VoteIgnoresDeletions
        | Mutant::AnyFloorAdopted => &[I::Deleted],
        // The mark on disk is wrong before it causes any loss.
        Mutant::CloseNotInherited
        | Mutant::ClosesNotAwaited
        | Mutant::StripeMarksIgnored
        | Mutant::RoleWithoutCloses
        | Mutant::FallbacksUnasked
        | Mutant::HoldersNotRecorded
        | Mutant::HolderReleasedWithHints
        | Mutant::StaleHolderReport
        | Mutant::PromiseNotInherited
        | Mutant::RaiseFetchesOneWay
        | Mutant::FloorOverwritten => &[I::Floors],
        // Whichever of a transfer, a catch-up and a comparison comes first misses the records.
        Mutant::SurveySkipped | Mutant::OccupiedPartitionSkipped => {
            &[I::Covered, I::Lag, I::Converge]
        }
        Mutant::StripeConfirmedEarly => &[I::Lag],
        Mutant::CopyNotJournaled
        | Mutant::JournalClaimsOrigin
        | Mutant::LossKeepsJournals
        | Mutant::DropKeepsCursors
        | Mutant::CursorUnchecked
        | Mutant::GapIgnored
        | Mutant::CursorPassesRefusal
        | Mutant::ResumedWalkCountsAsNew
        | Mutant::EntriesMatchByKey => &[I::Cursors, I::Covered],
        Mutant::TreesSavedEarly | Mutant::BlankAfterCrash | Mutant::EarlyStubKept => &[I::Converge],
        Mutant::BoundBeforeClockCheck => &[I::Mint, I::Progress],
        Mutant::OffsetNotRaised
        | Mutant::StoredVersionsIgnored
        | Mutant::EverybodyAborts
        | Mutant::QueueServesYoungest
        | Mutant::ExpiryNeedsAllReplicas
        | Mutant::MintWithoutProbe
        | Mutant::StopIgnoresProbes
        | Mutant::SlowMinterChosen
        | Mutant::SwitchAwaitsAbsent
        | Mutant::SickMemberAwaited
        | Mutant::TargetMajorityUnchecked
        | Mutant::JoinerAwaitsAbsent
        | Mutant::SilentMemberPresumed
        | Mutant::GossipedBoundRoundedUp
        | Mutant::ChangeNotAmended
        | Mutant::NoFallbacksWhileMoving
        | Mutant::FloorAwaitsAllMembers
        | Mutant::CrashedEstimateTrusted
        | Mutant::ShardsShareIds => &[I::Progress],
        Mutant::MinorityConfirmsClock => &[I::Readable, I::Order, I::Mint],
        Mutant::CollectedByOrderingTime => &[I::Readable, I::Order],
        Mutant::FloorOfNoAnswer => &[I::Order, I::Readable],
        Mutant::ScanCoversOnePartition
        | Mutant::ScanOverreaches
        | Mutant::TrimmedPageKeepsPosition
        | Mutant::RefillReplacesPage
        | Mutant::FolderEndsAtDeletedKey
        | Mutant::ScanBeforeIndexBuilt
        | Mutant::ScanTrustsNewest => &[I::Order, I::Causal, I::Deleted],
        Mutant::UndecidedDeletionUnindexed => &[I::Indexed, I::Order],
        Mutant::RepairSkipsIndex | Mutant::DeletedKeyKeepsEntry => {
            &[I::Indexed, I::Order, I::Causal]
        }
        Mutant::NobodyAborts | Mutant::UnsettledNotMarked | Mutant::LeaseNeverExpires => {
            &[I::Settled, I::Progress]
        }
        Mutant::ScanSkipsIntent => &[I::Indexed, I::Order, I::Serializable],
        // A write under an intent also trips the core's assertion that revisions rise.
        Mutant::DecideIgnoresIntent
        | Mutant::ExpiryIgnoresIntent
        | Mutant::AbortWithoutReceipt
        | Mutant::ForgetBeforeResolve
        | Mutant::CollectionForgetsIds
        | Mutant::CollectsUnsettled
        | Mutant::LockAppliedTwice
        | Mutant::ResolveIgnoresId
        | Mutant::TimeoutReleases
        | Mutant::RetryWhenTooOld
        | Mutant::ChecksNotLocked
        | Mutant::ReadIgnoresIntent
        | Mutant::SnapshotReadsOnce
        | Mutant::AbsentIgnoresFloor
        | Mutant::ReplayCommits
        | Mutant::RefusalSkipsReceipt
        | Mutant::FenceIgnored
        | Mutant::KeptResultsMisplaced
        | Mutant::FailedProgramWrites
        | Mutant::GroupCommitsUnchecked
        | Mutant::IncompleteEvaluationCommits
        | Mutant::ValidationSkipped
        | Mutant::ReadPassesValidation
        | Mutant::HeldValueTrusted
        | Mutant::CommitWithoutConsent
        | Mutant::TakenBackWithoutAbort
        | Mutant::RecentStateUnchecked
        | Mutant::WaitingResolveDropped
        | Mutant::WrongAbsenceKept
        | Mutant::WithdrawalIgnoresDecide
        | Mutant::FailureSkipsPrimary => &[I::Serializable, I::Order, I::Asserted],
        Mutant::RepairNotLogged
        | Mutant::TransferNotLogged
        | Mutant::EntryInLaterBatch
        | Mutant::NumberReused
        | Mutant::OldCopiesLogged
        | Mutant::StubLogged
        | Mutant::LogOutlivesSetting => &[I::Logged],
        Mutant::FailedReadSkipped
        | Mutant::LostLogsUncounted
        | Mutant::RecountedEarly
        | Mutant::CrowdedZoneSkippedOnce
        | Mutant::StreamReadUnrepaired => &[I::Streamed],
        // The consumer stays before the trimmed entries, and gets neither changes nor a gap.
        Mutant::TrimUnnoticed => &[I::Streamed, I::Progress],
        Mutant::UnchosenDelivered => &[I::Streamed, I::Order],
        Mutant::LocalCountsRemote | Mutant::EachSkipsRegion | Mutant::RelayAcksForOthers => {
            &[I::Durable, I::OneRing, I::Order, I::Causal]
        }
        Mutant::TransferIgnoresRegion
        | Mutant::TransferOnlyLocal
        | Mutant::LeavingRegionUnread
        | Mutant::RecoveryIgnoresRegion => &[I::Covered, I::Order, I::Causal],
        Mutant::RemoteStandIn => &[I::Durable, I::Confined],
        Mutant::WriteBackAwaitsRemote => &[I::Regional],
        Mutant::RestartForgetsLag | Mutant::RingChangeForgetsLag | Mutant::StragglersForgotten => {
            &[I::Lag]
        }
        Mutant::SnapshotWithoutHold
        | Mutant::LapsedHoldCounts
        | Mutant::SnapshotOfMinority
        | Mutant::SnapshotReadsOneReplica
        | Mutant::SnapshotReadsAnyQuorum
        | Mutant::SnapshotIgnoresIntents
        | Mutant::SnapshotTrustsEarlyStub
        | Mutant::SnapshotAppliesIntents => &[I::Snapshot],
        Mutant::StubByOwnClock | Mutant::StubWithoutGrace => &[I::Readable],
        Mutant::LocalAcceptors => &[I::Order, I::Serializable, I::Asserted],
        // The hint that the new replica keeps may outlive the change before a write is lost.
        Mutant::FallbackCountsTwice | Mutant::OneSourceSuffices | Mutant::RebuildKeepsCursors => {
            &[I::Durable, I::Covered]
        }
    }
}

/// Returns the first seed of the worlds in which a mutant can show.
#[must_use]
pub fn first_seed(mutant: Mutant) -> u64 {
    match mutant {
        Mutant::PrepareSkipped
        | Mutant::BallotSurvivesConfig
        | Mutant::RepairedStateVotes
        | Mutant::PromiseLost
        | Mutant::QuickPrepareOfMajority
        | Mutant::QuickPromiseIgnored
        | Mutant::RestartForgetsPromises
        | Mutant::QuickPromisesNotInherited
        | Mutant::StaleRegisterContinued
        | Mutant::StoredPromiseUnread
        | Mutant::AcceptOverwritesCopy
        | Mutant::TruncatedWalTrusted
        | Mutant::RetryAppliedTwice
        | Mutant::StragglersForgotten
        | Mutant::ExpiryWithoutConsensus => crate::plan::LINEARIZABLE_SEEDS.start,
        Mutant::QuiesceIgnoresWrites | Mutant::ProposerIgnoresReadOnly => {
            crate::plan::READ_ONLY_SEEDS.start
        }
        Mutant::UnchosenReceiptsArchived | Mutant::ArchiveReadsLastReply => {
            crate::plan::RECEIPT_SEEDS.start
        }
        Mutant::DotCounterRestarts | Mutant::BlindWriteReplaces | Mutant::EpochSurvivesRestart => {
            crate::plan::SIBLINGS_SEEDS.start
        }
        Mutant::BoundBeforeClockCheck
        | Mutant::OffsetNotRaised
        | Mutant::MinorityConfirmsClock
        | Mutant::StoredVersionsIgnored
        | Mutant::OffsetAgesIdempotencyKeys
        | Mutant::StubByOwnClock
        | Mutant::EarlyStubKept
        | Mutant::CollectedByOrderingTime => crate::plan::CLOCK_SEEDS.start,
        Mutant::ScanCoversOnePartition
        | Mutant::ScanOverreaches
        | Mutant::TrimmedPageKeepsPosition
        | Mutant::RefillReplacesPage
        | Mutant::ScanTrustsNewest
        | Mutant::FolderEndsAtDeletedKey
        | Mutant::ScanBeforeIndexBuilt
        | Mutant::PromiseMissesCopy
        | Mutant::ScanVotesUnsynced
        | Mutant::CopyVotesUnsynced
        | Mutant::UndecidedDeletionUnindexed
        | Mutant::DeletedKeyKeepsEntry
        | Mutant::RepairSkipsIndex => crate::plan::SCAN_SEEDS.start,
        _ if (Mutant::AbortWithoutReceipt..=Mutant::WithdrawalIgnoresDecide).contains(&mutant) => {
            crate::plan::TRANSACTION_SEEDS.start
        }
        _ if (Mutant::CommitWithoutConsent..=Mutant::WrongAbsenceKept).contains(&mutant) => {
            crate::plan::BUSY_KEY_SEEDS.start
        }
        _ if (Mutant::RepairNotLogged..=Mutant::LogOutlivesSetting).contains(&mutant) => {
            crate::plan::CHANGES_SEEDS.start
        }
        _ if (Mutant::LocalCountsRemote..=Mutant::LocalAcceptors).contains(&mutant) => {
            crate::plan::REGION_SEEDS.start
        }
        _ if (Mutant::SnapshotWithoutHold..Mutant::GatheredWriteSkipped).contains(&mutant) => {
            crate::plan::SNAPSHOT_SEEDS.start
        }
        Mutant::SilentMemberPresumed
        | Mutant::GossipedBoundRoundedUp
        | Mutant::SwitchAwaitsAbsent
        | Mutant::ChangeNotAmended
        | Mutant::FloorAwaitsAllMembers => crate::plan::LARGE_SEEDS.start,
        // Only slow links leave time for a write between the read of a page and its arrival.
        Mutant::TransferOverwrites => crate::plan::REGION_SEEDS.start,
        Mutant::HoleCounts | Mutant::HoleKeepsCursors => crate::plan::HEALING_SEEDS.start,
        Mutant::SickMemberAwaited => crate::plan::SICK_SEEDS.start,
        Mutant::JournalClaimsOrigin => crate::plan::UPGRADE_SEEDS.start,
        _ => 0,
    }
}

/// Mutants that need a longer chain of events than random faults produce, or that only fail or delay single requests.
/// Each has a transcript that fails with it, in `protocol/tests/transcripts/`.
pub const TRANSCRIPT_ONLY: &[Mutant] = &[
    Mutant::LossKeepsJournals,
    Mutant::GapIgnored,
    Mutant::ResumedWalkCountsAsNew,
    Mutant::WalkTrustsMinority,
    Mutant::ReadTrustsMinority,
    Mutant::OneSourceSuffices,
    Mutant::RebuildKeepsCursors,
    Mutant::TransferTrustsMinority,
    Mutant::VoteIgnoresDeletions,
    Mutant::AnyFloorAdopted,
    Mutant::CollectionForgetsIds,
    Mutant::RetryWhenTooOld,
    Mutant::AbsentIgnoresFloor,
    Mutant::EverybodyAborts,
    Mutant::FenceIgnored,
    Mutant::RecountedEarly,
    Mutant::RingChangeForgetsLag,
    Mutant::LapsedHoldCounts,
    Mutant::SnapshotOfMinority,
    Mutant::RestartForgetsPromises,
    Mutant::QuickPromisesNotInherited,
    Mutant::AcceptOverwritesCopy,
    Mutant::LoserUnread,
    Mutant::TargetMajorityUnchecked,
    Mutant::ShrinkUnchecked,
    Mutant::NoFallbacksWhileMoving,
    Mutant::FallbacksUnasked,
    Mutant::StaleHolderReport,
    Mutant::PromiseNotInherited,
    Mutant::JoinerAwaitsAbsent,
    Mutant::StubAcrossRings,
    Mutant::SnapshotTrustsEarlyStub,
    Mutant::StubWithoutGrace,
    Mutant::MintWithoutProbe,
    Mutant::MintSharesProbeId,
    Mutant::StopIgnoresProbes,
    Mutant::SlowMinterChosen,
    Mutant::CrowdedZoneSkippedOnce,
    Mutant::CrashedEstimateTrusted,
    Mutant::RebuildDropsUnwatched,
];
