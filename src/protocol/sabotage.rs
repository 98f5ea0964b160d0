//! Plants one known bug in a simulated node, to prove that the simulator's checkers can fail.
//!
//! A checker that never found anything may be unable to find anything. Each [`Bug`] breaks one rule of the protocol,
//! and a checker must catch each of them within a few seeds. This command tries them:
//!
//! ```sh
//! cargo simulate --sabotage
//! ```
//!
//! - Without the feature `sabotage`, [`Sabotage`] is an empty value, [`Sabotage::has`] is always false, and the
//!   compiler removes the bugs.
//! - Bugs of the node loop or the store are in the list too. The simulated world plants those itself.

/// A rule to break.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// The owner and the replicas confirm a record before it is synced to disk.
    AcknowledgeBeforeSync,
    /// A receipt counts the copies that were sent, not the copies that are stored.
    AcknowledgeWithTooFew,
    /// Nodes compare their records only before a takeover, never routinely.
    SkipAntiEntropy,
    /// A received record replaces the stored one. The two are not merged.
    LastWriterWins,
    /// A node acts as owner of a partition as soon as the ring names the node, without comparing the records first.
    ActBeforeComparing,
    /// A node that was frozen continues as if no time had passed.
    TrustViewAfterPause,
    /// A node keeps misplaced copies for ever.
    KeepMisplacedCopies,
    /// A node drops a copy that it need not hold although too few other nodes will keep the record.
    DropCopyTooEarly,
    /// A pod starts before other nodes have stored its claim.
    StartBeforeReplicated,
    /// Ended records are deleted before they are sealed.
    DropBeforeSealed,
    /// The owner seals an ended record without asking the other possible holders.
    SealWithoutAsking,
    /// Sealed records are deleted long before their retention ends.
    ExpireTooEarly,
    /// A node starts with the generation of its previous run, and begins again to count its writes at one.
    ReuseCounters,
    /// The owner places a job in spite of its stop request.
    IgnoreStop,
    /// The owner allows one failure more than the job's retries.
    MiscountFailures,
    /// The owner does not count lost attempts against their limit.
    MiscountLosses,
    /// The owner does not mark attempts as lost when their executor is down.
    IgnoreDownExecutors,
    /// Each submit with the same idempotency key creates another job.
    ForgetKeys,
    /// An executor accepts jobs for which it has no free capacity.
    ExceedCapacity,
    /// An executor does not record the outcome of an attempt that was superseded.
    IgnoreLateReports,
    /// An executor starts a pod for each start message, even if the pod has been started before.
    StartTwice,
    /// A node that leaves hands off nothing.
    LeaveWithoutHandoff,
    /// The checkpoint of a received record replaces the stored one even if it is older.
    AcceptOlderCheckpoint,
    /// An attempt starts from the beginning although a checkpoint exists.
    IgnoreCheckpoint,
    /// An exclusive job starts without waiting until the other side of a network partition must have ended it.
    StartExclusiveTooEarly,
    /// The scheduler ends its pass at the first job that fits on no node.
    StopAtFirstMisfit,
    /// The owner ends an array early only while its rule applies. It does not store that the rule has applied.
    ForgetHalt,
    /// The owner of an array ignores late reports about its tasks once the array has ended.
    StopWatchingAtEnd,
    /// The owner of a schedule notes a planned time as handled before other nodes have its run.
    MarkHandledTooEarly,
    /// A rank starts its pod without waiting until the others are ready.
    StartRankAlone,
    /// A rank continues although another rank of its round has failed or is lost.
    OutliveRound,
    /// Owners do not postpone the expiry of the files that their jobs need.
    ForgetNeededFiles,
    /// A node deletes files whose time has passed as soon as it starts.
    DropFilesAtStart,
    /// A side without a majority marks and replaces attempts as if it had one.
    TrustMinority,
    /// A node that is stopped deletes the copies that other nodes have confirmed.
    DropCopiesAtStop,
    /// A node gives its free capacity away without looking at the jobs that wait on other owners.
    IgnoreOtherOwners,
    /// A node orders the jobs of all people by their ranks alone.
    IgnoreShares,
    /// An executor preempts a job before its minimum run time is over.
    PreemptAtOnce,
    /// A new owner does not look for ended jobs whose hooks are missing.
    ForgetHooksAtTakeover,
    /// A job stays in the index of open jobs after its end.
    KeepEndedJobsOpen,
    /// A node that hands off a record keeps the references to its blobs.
    KeepBlobsAfterHandoff,
    /// The capacity of an ended attempt still counts as used.
    LeakCapacity,
    /// A step ends although actions wait in the agenda.
    LeaveActionsWaiting,
    /// Every job may use held capacity.
    IgnoreHolds,
    /// No job may use held capacity, however soon it ends.
    NeverBackfill,
    /// The end of a save also ends the uses by clients and other jobs.
    FreeSharedWithSave,
    /// Only the members in reach must agree before a file is freed.
    IgnoreAbsentMembers,
    /// A member that answers probes stays alive although no path carries its records.
    TrustProbesAlone,
    /// A member without a path counts again after a while, whether or not the path works.
    ReturnWithoutProof,
    /// A node keeps its duties while its disk hangs.
    ServeWithStalledDisk,
    /// An owner takes the first proposed node that has room, whatever its load is.
    IgnoreLoad,
    /// The neighbour of a victim starts again if it fails, although it has lost no process.
    RepeatExitAfterKill,
    /// A memory gate admits no further job while the running ones have not ended.
    KeepGateClosed,
    /// A job that has failed once on a node waits an hour for another one.
    AvoidAfterOneFailure,
    /// The first "no such job" of an owner counts as the deletion of the job.
    TrustFirstAbsence,
    /// An owner with a majority does not store which success it has shown.
    AcceptNoSuccess,
    /// A node does not remember whose files it has named to a reader.
    ForgetReads,
}

impl Bug {
    /// The bugs that `simulate --sabotage` searches for. Each of the others has a story of its own.
    pub const SEARCHED: [Self; 45] = [
        Self::AcknowledgeBeforeSync,
        Self::AcknowledgeWithTooFew,
        Self::SkipAntiEntropy,
        Self::LastWriterWins,
        Self::ActBeforeComparing,
        Self::TrustViewAfterPause,
        Self::KeepMisplacedCopies,
        Self::DropCopyTooEarly,
        Self::StartBeforeReplicated,
        Self::DropBeforeSealed,
        Self::SealWithoutAsking,
        Self::ExpireTooEarly,
        Self::ReuseCounters,
        Self::IgnoreStop,
        Self::MiscountFailures,
        Self::MiscountLosses,
        Self::IgnoreDownExecutors,
        Self::ForgetKeys,
        Self::ExceedCapacity,
        Self::IgnoreLateReports,
        Self::StartTwice,
        Self::LeaveWithoutHandoff,
        Self::AcceptOlderCheckpoint,
        Self::IgnoreCheckpoint,
        Self::StartExclusiveTooEarly,
        Self::StopAtFirstMisfit,
        Self::ForgetHalt,
        Self::StopWatchingAtEnd,
        Self::MarkHandledTooEarly,
        Self::StartRankAlone,
        Self::OutliveRound,
        Self::ForgetNeededFiles,
        Self::DropFilesAtStart,
        Self::TrustMinority,
        Self::DropCopiesAtStop,
        Self::IgnoreOtherOwners,
        Self::IgnoreShares,
        Self::PreemptAtOnce,
        Self::ForgetHooksAtTakeover,
        Self::TrustProbesAlone,
        Self::ReturnWithoutProof,
        Self::ServeWithStalledDisk,
        Self::TrustFirstAbsence,
        Self::AcceptNoSuccess,
        Self::ForgetReads,
    ];
}

/// The bug planted in a `Peer`, if any.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sabotage {
    #[cfg(feature = "sabotage")]
    planted: Option<Bug>,
}

impl Sabotage {
    /// Plants one bug, or none.
    #[cfg(feature = "sabotage")]
    pub fn new(planted: Option<Bug>) -> Self {
        Self { planted }
    }

    #[cfg(feature = "sabotage")]
    pub fn has(self, bug: Bug) -> bool {
        self.planted == Some(bug)
    }

    /// Always false without the feature `sabotage`.
    #[cfg(not(feature = "sabotage"))]
    pub const fn has(self, _bug: Bug) -> bool {
        false
    }
}
