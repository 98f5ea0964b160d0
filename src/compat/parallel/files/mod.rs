//! Sends the files of `--transfer` and `--basefile` to the tasks, and brings back those of `--return`.
//!
//! | step | module |
//! |---|---|
//! | find the paths of each task, here and in its directory | `paths` |
//! | group the inputs of tasks that follow each other | `batch` |
//! | store these groups in their order, while earlier tasks run | `uploads` |
//! | store the blocks of `--pipe` before their turn | `block_uploads` |
//! | name the files in the lines of an array | `columns` |
//! | copy the files of each ended task | `returns` |
//! | remove the tasks that have arrived, and let further inputs wait for their space | `cleanup`, `space` |

mod batch;
pub(super) mod block_uploads;
pub(super) mod cleanup;
pub(super) mod columns;
pub(super) mod paths;
pub(super) mod returns;
mod space;
pub(super) mod uploads;

use clap::Args;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Files")]
pub(super) struct FileArgs {
    /// Send each task the file or directory that its input names
    #[arg(long)]
    transfer: bool,
    /// Send each task this file or directory, such as {.}.idx. A task finds DIR/./PATH as PATH. May be repeated
    #[arg(long, value_name = "PATH", visible_alias = "tf", aliases = ["transfer-file", "transferfiles", "transfer-files"])]
    transferfile: Vec<String>,
    /// Copy this file or directory back when its task has ended, such as {}.out. May be repeated
    #[arg(long = "return", value_name = "PATH")]
    returns: Vec<String>,
    /// Short for --transfer --return PATH --cleanup
    #[arg(long, value_name = "PATH")]
    trc: Vec<String>,
    /// Send a file or directory that all tasks read. Each node gets it once. May be repeated
    #[arg(long, value_name = "PATH", visible_alias = "bf")]
    basefile: Vec<String>,
    /// Remove the files of a task from the cluster after they have returned, as `flockwork rm` does
    #[arg(long)]
    cleanup: bool,
}

impl FileArgs {
    /// Whether any files travel.
    pub(super) fn has_files(&self) -> bool {
        self.has_transfers() || !self.returns.is_empty() || !self.basefile.is_empty()
    }

    pub(super) fn has_transfers(&self) -> bool {
        self.transfer || !self.transferfile.is_empty() || !self.trc.is_empty()
    }

    pub(super) fn cleans_up(&self) -> bool {
        !self.trc.is_empty() || self.cleanup && self.has_files()
    }
}
