//! Sets the maximum length of each list in a message between nodes.

/// Records in one `Message::Push`. Also the maximum length of its other lists, and of the answer.
pub const MAX_PUSH_RECORDS: usize = 256;
/// Partitions in one `Message::Compare` and its answer.
pub const MAX_COMPARE_PARTITIONS: usize = 256;
/// Jobs in one `Message::Fetch`.
pub const MAX_FETCH_JOBS: usize = 4_096;
/// Records in one `Message::Fetched`. An answer may consist of several such messages.
pub const MAX_FETCHED_RECORDS: usize = 256;
/// Records in one `Message::Check` and its answer.
pub const MAX_CHECK_RECORDS: usize = 2_048;
/// Files in one `Message::KeepFiles`, and jobs in one `Message::KeepJobs`.
pub const MAX_KEPT_FILES: usize = 4_096;
/// Jobs in one `Request::Submit` and its answer.
pub const MAX_SUBMIT_JOBS: usize = 2_000;
/// Records in one `Response::Jobs`.
pub const MAX_LIST_RECORDS: usize = 1_000;
/// Events in one `Response::Events`.
pub const MAX_EVENTS: usize = 1_000;
/// Nodes in any list of nodes. Gossip supports fewer.
pub const MAX_NODES: usize = 4_096;
/// Down members in one `Message::AbsentMembers`.
pub const MAX_DOWN_MEMBERS: usize = 32;
/// Forgotten members in one `Message::AbsentMembers`.
pub const MAX_FORGOTTEN_MEMBERS: usize = 256;
/// Statements in one `Credential`. A proof needs two statements for each node in the chain of invites from the
/// founder to the sender.
pub const MAX_PROOF_STATEMENTS: usize = 128;
/// Statements in one `Frame::Roster`. They take about 15 MiB.
pub const MAX_ROSTER_STATEMENTS: usize = 50_000;

/// The typical length of an encoded record, in bytes.
pub const TYPICAL_RECORD_BYTES: usize = 512;
