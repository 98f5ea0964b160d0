//! `Deletions` hides a file that one command of a run of make has deleted from the later commands of that run.
//!
//! Most deleted files go to the trash. But those of a failed command stay here, and so does a directory with files that were
//! not sent. A recipe may be `-rm lib.a lib.so`, and then `ar cq lib.a *.o` in a line of its own. If the second line got the
//! old archive, it would append to it, and the program would be linked with stale code.

use std::sync::LazyLock;

use flockwork_io::file_version::FileVersion;
use flockwork_io::procfs::Stat;

use super::ledger::{Fact, Ledger};

/// The process id and the start time of the make that has started this command.
static MAKE: LazyLock<Option<String>> = LazyLock::new(|| {
    std::env::var_os("MAKELEVEL")?;
    let parent = rustix::process::getppid()?;
    Some(format!("{parent} {}", Stat::of(parent)?.start_ticks()?))
});

#[derive(Debug, Clone, Copy)]
pub(crate) struct Deletions<'a> {
    ledger: &'a Ledger,
    make: &'a str,
}

impl<'a> Deletions<'a> {
    /// Returns `None` outside of make.
    pub(crate) fn of_make(ledger: &'a Ledger) -> Option<Self> {
        Some(Self { ledger, make: MAKE.as_deref()? })
    }

    pub(crate) fn is_empty(self) -> bool {
        !self.ledger.has(&Fact::MakeHasDeleted(self.make))
    }

    /// `name` is a path below the directory of the ledger. It counts as deleted until it changes here.
    pub(crate) fn add(self, name: &str) {
        self.ledger.add(self.fact(name).into_iter().chain([Fact::MakeHasDeleted(self.make)]));
    }

    pub(crate) fn contains(self, name: &str) -> bool {
        self.fact(name).is_some_and(|fact| self.ledger.has(&fact))
    }

    fn fact<'b>(&'b self, path: &'b str) -> Option<Fact<'b>> {
        let found = self.ledger.dir.join(path).symlink_metadata().ok()?;
        Some(Fact::Deleted { make: self.make, path, version: FileVersion::of(&found) })
    }
}
