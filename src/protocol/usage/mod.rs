//! Counts the attempts of this node by user and day, and keeps the counters of all nodes.
//!
//! The counters pass neither the store nor the messages of a `Peer`. The node takes them from the meter, and merges them
//! into its [`UsageLedger`]. Once in each [`SAVE_INTERVAL`], it writes the changed pages and calls the partners that are due.

mod ledger;
mod meter;
mod totals;

pub use self::ledger::{SAVE_INTERVAL, UsageLedger};
pub(crate) use self::meter::UsageMeter;
pub use self::totals::UsageTotals;
