//! Lists the kinds of notes, and says what each means for the result of its attempt.

use serde::{Deserialize, Serialize};

/// The subject of a note. Later versions may add kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NoteKind {
    /// Why the node has ended the attempt, or could not start it, if no other kind fits.
    EndReason,
    /// The node lacks the directory in which the job must run.
    UnusableDirectory,
    /// Docker has refused the container. The cause may lie in the job or in the node.
    RejectedContainer,
    /// The node cannot build the environment that has travelled with the job.
    UnbuiltEnvironment,
    /// The program of a job with `software` is missing on the node, or cannot be executed.
    UnusableProgram,
    /// The user of a failed job may not write to its directory.
    ReadOnlyDirectory,
    /// The kernel has killed a process of the job. After a failure with version 0.8.0, it may have been that of another one.
    OutOfMemory,
    /// Shared data was changed while the job read it.
    ChangedData,
    /// The node has killed the last command of a shell line, which still ran in the background.
    KilledWork,
    LostOutput,
    LostResult,
    /// The files of the job cannot be stored.
    LostFiles,
    /// The checkpoint of an earlier attempt cannot be read, so the job has started from the beginning.
    LostCheckpoint,

    /// An input from another job lacks files, or the result of that job is incomplete.
    IncompleteInput,
    /// The launcher has started nothing on the other nodes.
    IdleRanks,
    /// The job has not asked to keep any files, and its node could not keep those that it has left.
    DeletedFiles,
    /// The node lacks the directory of the submit, so the files that the job has left stay on the node.
    StrandedFiles,
    /// Entries that match `files_out` cannot be stored, such as links to other directories.
    UnkeptMatches,
    /// Entries that a job with `sync` has made cannot be stored.
    UnkeptChanges,
    /// A job with `sync` has made files in a directory of `data`. Only version 0.8.0 has lost those.
    FilesAmongData,
    /// The job has made files above its working directory. They are kept under another path.
    FilesAbove,
    /// A job with `sync` has deleted files. Only stored jobs have this note, because the client now deletes them too.
    DeletedInputs,
    /// Files of a running job are missing from a save, or older than it.
    StaleFiles,
    /// Files of one rank have replaced those of another.
    ReplacedFiles,
    /// The job, or one of its tasks or steps, has succeeded twice, and the files of the success that does not count were read.
    ReplacedResult,
    /// The job has continued from a checkpoint that lacks files which the job had written.
    PartialCheckpoint,
    /// The kernel has killed an unknown process on the node, and the job had child processes whose death it may have missed.
    PossibleVictim,

    /// The node lacks the directory of the submit, so the job ran in an empty one.
    MissingDirectory,
    /// The node has killed processes that still ran after the job's exit.
    KilledProcesses,
    /// Patterns of `files_out` have matched nothing.
    NoMatch,
    /// The job has not asked to keep any files, so those that it has left stay on its node.
    KeptFiles,
    /// A new environment or cache stays on the node.
    UnkeptEnvironment,
    /// Files or checkpoints were stored with fewer copies than wanted.
    FewCopies,
    UnsavedCheckpoint,
    /// An input has the files of tasks that were run again.
    RedoneInput,
    /// The program may have been built for another processor.
    WrongProcessor,
    DockerWarning,
    /// The kernel has killed a process on the node while the job ran, and nothing shows whose. `cache` does not reuse the job.
    UnexplainedKill,
    /// Pipes, sockets or devices were not stored. They have no content.
    UnkeptSpecialFiles,
    /// The job has started again, because a node ran out of memory.
    StartedAgain,
    /// The same, for a job that has reserved no memory.
    StartedAgainUnreserved,
    /// The job has repeated much work, because it saves no checkpoint.
    RepeatedWork,
    /// A text that no other kind fits.
    Other,
}

/// The meaning of a note for its attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Meaning {
    /// The result is missing or damaged. This also explains a failure.
    Damage,
    /// The result is as it should be. But if the attempt has failed, this is why.
    Obstacle,
    /// A part of the result is missing or doubtful, whatever the exit was.
    Loss,
    Harmless,
}

impl NoteKind {
    pub fn leaves_result_whole(self) -> bool {
        matches!(self.meaning(), Meaning::Obstacle | Meaning::Harmless)
    }

    pub(super) fn is_cause(self) -> bool {
        matches!(self.meaning(), Meaning::Damage | Meaning::Obstacle)
    }

    fn meaning(self) -> Meaning {
        match self {
            Self::UnusableDirectory
            | Self::RejectedContainer
            | Self::UnbuiltEnvironment
            | Self::UnusableProgram
            | Self::OutOfMemory
            | Self::ChangedData
            | Self::KilledWork
            | Self::LostOutput
            | Self::LostResult
            | Self::LostFiles => Meaning::Damage,
            Self::EndReason | Self::ReadOnlyDirectory | Self::LostCheckpoint => Meaning::Obstacle,
            Self::IncompleteInput
            | Self::DeletedFiles
            | Self::StrandedFiles
            | Self::UnkeptMatches
            | Self::UnkeptChanges
            | Self::FilesAmongData
            | Self::FilesAbove
            | Self::StaleFiles
            | Self::ReplacedFiles
            | Self::ReplacedResult
            | Self::PartialCheckpoint
            | Self::PossibleVictim => Meaning::Loss,
            Self::MissingDirectory
            | Self::KilledProcesses
            | Self::NoMatch
            | Self::DeletedInputs
            | Self::KeptFiles
            | Self::UnkeptEnvironment
            | Self::FewCopies
            | Self::UnsavedCheckpoint
            | Self::RedoneInput
            | Self::WrongProcessor
            | Self::DockerWarning
            | Self::UnexplainedKill
            | Self::UnkeptSpecialFiles
            | Self::IdleRanks
            | Self::StartedAgain
            | Self::StartedAgainUnreserved
            | Self::RepeatedWork
            | Self::Other => Meaning::Harmless,
        }
    }
}
