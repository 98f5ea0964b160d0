//! Defines how large directories are stored, who uses a stored file, and what nodes say about their disks.

mod contents;
mod disk;
mod packs;
pub mod shards;
mod uses;

pub use contents::{Contents, DirectoryBody, MAX_JOB_PATHS, MAX_TREE_FILES, TimeOrder, needs_packs};
pub use disk::{Disk, Transfer, absent_holders, room_in};
pub use packs::{MAX_PACKED_BYTES, Pack, PackCutter, PackPlace};
pub use uses::{FileRequest, FileUses, Purpose, Save, SaveKind, Series};

/// With this header, a job says that it needs a file of a checkpoint only until a checkpoint without that file is durable.
pub const REPLACEABLE_HEADER: &str = "flockwork-replaceable";
