//! Slows down the clocks of nodes with a preloaded library, so that a few CPUs act like those of many machines.
//!
//! With the factor 10, a node has ten times as much CPU time in each of its seconds. Its disk and its network seem ten
//! times as fast too.

use std::path::Path;
use std::process::Command;

use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/membership/slow_clocks.c");
const LIBRARY: &str = "slow_clocks.so";

pub(crate) struct SlowClocks {
    dir: TempDir,
    /// The value of `SLOW_CLOCKS`. It is the same for all nodes, so that their clocks agree.
    setting: String,
}

impl SlowClocks {
    /// Builds the library, and checks that `program` loads it.
    pub(crate) fn new(factor: u32, program: &Path) -> Self {
        let dir = TempDir::new().unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-O2", "-shared", "-fPIC", SOURCE, "-o"]).arg(dir.path().join(LIBRARY));
        assert!(cc.status().is_ok_and(|status| status.success()), "cc cannot build {SOURCE}");
        let [wall, monotonic] = [ClockId::Realtime, ClockId::Monotonic].map(|id| {
            let now = clock_gettime(id);
            now.tv_sec * 1_000_000_000 + now.tv_nsec
        });
        let clocks = Self { dir, setting: format!("{factor} {wall} {monotonic}") };
        // With this variable, the dynamic loader lists the libraries in place of a run.
        let mut listing = Command::new(program);
        clocks.apply_to(listing.arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1"));
        let libraries = listing.output().expect("the program starts").stdout;
        let is_loaded = String::from_utf8_lossy(&libraries).contains(LIBRARY);
        assert!(is_loaded, "--slow-clocks needs a dynamically linked program, and {} is none", program.display());
        clocks
    }

    pub(crate) fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.dir.path().join(LIBRARY)).env("SLOW_CLOCKS", &self.setting);
    }
}
