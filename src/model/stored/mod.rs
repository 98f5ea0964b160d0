//! Defines how large directories are stored, who uses a stored file, and what nodes say about their disks.

mod contents;
mod disk;
pub mod local_names;
mod packs;
mod repair;
pub mod shards;
mod uses;

pub use contents::{Contents, DirectoryBody, MAX_JOB_PATHS, MAX_TREE_FILES, TimeOrder, needs_packs};
pub use disk::{Disk, Transfer, absent_holders, room_in};
pub use packs::{Pack, PackCutter, PackPlace, Packing, fine_groups};
pub use repair::{MAX_SMALL_BLOB_BYTES, RepairBacklog, RepairPace};
pub use uses::{FileRequest, FileUses, Purpose, Save, SaveKind, Series};

/// With this header, a job says that it needs a file of a checkpoint only until a checkpoint without that file is durable.
pub const REPLACEABLE_HEADER: &str = "flockwork-replaceable";

/// With this header, a client says that it does not take the id of a packed file for that of a stored one.
pub const PACKS_HEADER: &str = "flockwork-packs";

/// With this header, a node says that it has stored an upload with fewer copies than wanted.
pub const FEW_COPIES_HEADER: &str = "flockwork-few-copies";
