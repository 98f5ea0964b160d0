//! The `Bug` and the `Sabotage` of version 0.3.0.

#[cfg(feature = "sabotage")]
use flockwork_protocol::sabotage as inner;

macro_rules! bugs {
    ($($name:ident),*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($name,)*
        }

        impl Bug {
            pub const ALL: [Self; 39] = [$(Self::$name),*];
        }

        #[cfg(feature = "sabotage")]
        impl From<Bug> for inner::Bug {
            fn from(bug: Bug) -> Self {
                match bug {
                    $(Bug::$name => Self::$name,)*
                }
            }
        }
    };
}

bugs! {
    AcknowledgeBeforeSync, AcknowledgeWithTooFew, SkipAntiEntropy, LastWriterWins, ActBeforeComparing,
    TrustViewAfterPause, KeepMisplacedCopies, DropCopyTooEarly, StartBeforeReplicated, DropBeforeSealed,
    SealWithoutAsking, ExpireTooEarly, ReuseCounters, IgnoreStop, MiscountFailures, MiscountLosses,
    IgnoreDownExecutors, ForgetKeys, ExceedCapacity, IgnoreLateReports, StartTwice, LeaveWithoutHandoff,
    AcceptOlderCheckpoint, IgnoreCheckpoint, StartExclusiveTooEarly, StopAtFirstMisfit, ForgetHalt, StopWatchingAtEnd,
    MarkHandledTooEarly, StartRankAlone, OutliveRound, ForgetNeededFiles, DropFilesAtStart, TrustMinority,
    DropCopiesAtStop, IgnoreOtherOwners, IgnoreShares, PreemptAtOnce, ForgetHooksAtTakeover
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Sabotage {
    #[cfg(feature = "sabotage")]
    pub(super) inner: inner::Sabotage,
}

impl Sabotage {
    #[cfg(feature = "sabotage")]
    pub fn new(planted: Option<Bug>) -> Self {
        Self { inner: inner::Sabotage::new(planted.map(Into::into)) }
    }

    #[cfg(feature = "sabotage")]
    pub fn has(self, bug: Bug) -> bool {
        self.inner.has(bug.into())
    }

    #[cfg(not(feature = "sabotage"))]
    pub const fn has(self, _bug: Bug) -> bool {
        false
    }
}
