//! Decides for operators whether the whole cluster is converged, converging, split or stuck.
//!
//! 1. `reporter` times the waits of this node, and sums them up in a sync report.
//! 2. Gossip spreads the reports, and `monitor` keeps them.
//! 3. `coverage` finds the jobs without a copy in reach.
//! 4. `finding` is the rule: a pure function of the reports and the cluster view.
//! 5. `reason` puts the finding into words.
//!
//! No decision depends on the verdict. The checks of paths and disks read the defects in the reports.

mod company;
mod coverage;
mod finding;
mod monitor;
mod reason;
mod replaced;
mod reporter;

pub use self::coverage::UnreachedJobs;
pub use self::finding::SeedSearch;
pub use self::monitor::Assessment;
pub(crate) use self::monitor::VerdictMonitor;
pub(crate) use self::reporter::{Observation, Wait};
