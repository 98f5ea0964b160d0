//! Counts the cases that each checker judged and excused, to fail a batch of runs in which a checker did too little.
//!
//! - **Judged**: the checker would have reported a broken promise.
//! - **Excused**: the promise was not kept, but a fault explains that.
//!
//! A checker that is never reached, or that excuses everything, finds no violation either. So a batch fails if a checker
//! judged nothing, or excused a larger share of its cases than [`CHECKERS`] allows.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

/// A smaller number of seeds does not reach every checker: about one run in three has a node that leaves.
const MIN_SEEDS: u64 = 30;

/// All checkers, with the share of its cases that each may excuse, in percent. Zero stands for a checker that excuses
/// nothing. One excused case is always allowed, because some checkers judge only a few cases.
const CHECKERS: &[(&str, f64)] = &[
    ("a broken link or disk is not converged", 0.0),
    ("a cancel sets a stop request", 0.0),
    ("a checkpoint is never replaced by an older one", 2.0),
    ("a checkpoint is on disk before its attempt starts", 0.0),
    ("a cluster at rest is converged", 0.0),
    ("a converged cluster has its old records everywhere", 0.0),
    ("a copy is dropped only if enough others exist", 0.0),
    ("a fault of one machine costs no work on the others", 0.5),
    ("a final state never changes", 2.0),
    ("a flow ends as its steps do", 5.0),
    ("a healthy cluster is neither split nor stuck", 0.0),
    ("a job is skipped only if a condition can never come true", 1.0),
    ("a job starts only after its conditions have come true", 0.0),
    ("a key conflicts only with another spec", 0.0),
    ("a lasting fault moves duties once", 0.0),
    ("a majority finishes jobs while faults last", 0.0),
    ("a member out of reach splits the cluster", 0.0),
    ("a node has exactly the blobs of its records", 0.0),
    ("a node keeps its invariants", 0.0),
    ("a node runs one hook at a time", 0.0),
    ("a pod report is answered once", 0.0),
    ("a pod starts only after its claim is replicated", 0.0),
    ("a queue keeps its limit without faults", 2.0),
    ("a rank starts only when all ranks are ready", 0.0),
    ("a receipt counts only synced copies", 0.0),
    ("a repeated submit is acknowledged in the end", 0.0),
    ("a request is answered once", 0.0),
    ("a resumed node compares before it decides", 2.0),
    ("a round succeeds only with all its ranks", 0.0),
    ("a seal loses nothing that a node knows", 2.0),
    ("a step has read the success that counts, or its flow is incomplete", 1.0),
    ("a step starts only when all steps are stored", 0.0),
    ("a stopped attempt does not start", 0.0),
    ("a submit is answered for every job in it", 0.0),
    ("a submit is stored or refused", 0.0),
    ("a success that the larger side has shown stays", 1.0),
    ("a valid submit is not rejected", 0.0),
    ("acknowledged checkpoints are not lost", 3.0),
    ("acknowledged jobs are known", 2.0),
    ("acknowledged results are not lost", 2.0),
    ("all nodes have the same view", 0.0),
    ("all ranks get the same checkpoint", 0.0),
    ("an acknowledged cancel is not lost", 2.0),
    ("an answer has the version of its record", 0.0),
    ("an array has the states of its tasks", 5.0),
    ("an attempt continues from the newest checkpoint", 2.0),
    ("an attempt has one pod", 0.0),
    ("an ended array starts no task", 5.0),
    ("an outcome has one hook", 2.0),
    ("an update sets its values", 0.0),
    ("attempts on down nodes are marked lost", 0.0),
    ("attempts stay within their limits", 2.0),
    ("every job ends", 2.0),
    ("every overlap is reported", 2.0),
    ("every record is on its active replicas", 0.0),
    ("every request is answered in time", 0.0),
    ("exclusive jobs never overlap", 0.0),
    ("exclusive jobs of a queue keep its limit", 0.0),
    ("expired records do not come back", 0.0),
    ("kills stay within their limit", 0.0),
    ("late reports of executors are recorded", 2.0),
    ("leaving nodes hand off their records", 2.0),
    ("no attempt is claimed after a known stop request", 2.0),
    ("no blob is lost without faults", 2.0),
    ("no exit is repeated without a retry", 0.0),
    ("no job waits beside a free node without evidence", 0.0),
    ("no node uses more slots than it has", 0.0),
    ("no overlap without a fault", 5.0),
    ("no pod starts after its job was sealed", 2.0),
    ("no record is quarantined", 0.0),
    ("no round stays half started", 0.0),
    ("one key with one spec is one job", 0.0),
    ("records are valid", 0.0),
    ("records in memory are on disk", 0.0),
    ("replicas are equal", 0.0),
    ("stopping a node deletes none of its copies", 0.0),
    ("stored files are not lost", 0.0),
    ("no needed piece is deleted", 0.0),
    ("stored versions are correct", 0.0),
    ("without faults every submit is acknowledged", 5.0),
];

/// The cases of all checkers, by the names of the checkers.
#[derive(Debug, Clone, Default)]
pub struct CaseCounts(BTreeMap<&'static str, Cases>);

#[derive(Debug, Clone, Copy, Default)]
pub struct Cases {
    pub judged: u64,
    pub excused: u64,
}

impl Cases {
    fn excused_percent(self) -> f64 {
        100.0 * self.excused as f64 / (self.judged + self.excused).max(1) as f64
    }
}

impl CaseCounts {
    pub fn of(&mut self, checker: &'static str) -> &mut Cases {
        self.0.entry(checker).or_default()
    }

    pub fn excused(&self) -> u64 {
        self.0.values().map(|cases| cases.excused).sum()
    }

    /// The checkers that did too little in this many runs, each with the reason. A run with a planted bug is no measure,
    /// and neither are a few runs.
    pub fn faults(&self, seeds: u64) -> Vec<String> {
        if seeds < MIN_SEEDS {
            return Vec::new();
        }
        let unlisted = self.0.keys().filter(|name| !CHECKERS.iter().any(|(listed, _)| listed == *name));
        let unlisted = unlisted.map(|name| format!("the checker \"{name}\" is missing in `CHECKERS`"));
        let fault = |(name, max_percent): &(&str, f64)| {
            let cases = self.0.get(name).copied().unwrap_or_default();
            let percent = cases.excused_percent();
            if cases.judged == 0 {
                Some(format!("the checker \"{name}\" judged nothing"))
            } else if cases.excused > 1 && percent > *max_percent {
                Some(format!("the checker \"{name}\" excused {percent:.2} % of its cases, more than {max_percent} %"))
            } else {
                None
            }
        };
        unlisted.chain(CHECKERS.iter().filter_map(fault)).collect()
    }
}

impl AddAssign<&Self> for CaseCounts {
    fn add_assign(&mut self, other: &Self) {
        for (checker, cases) in &other.0 {
            let sum = self.of(checker);
            sum.judged += cases.judged;
            sum.excused += cases.excused;
        }
    }
}

impl fmt::Display for CaseCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>10} {:>8} {:>6}  checker", "judged", "excused", "%")?;
        for (checker, cases) in &self.0 {
            let Cases { judged, excused } = cases;
            write!(f, "\n{judged:>10} {excused:>8} {:>6.2}  {checker}", cases.excused_percent())?;
        }
        Ok(())
    }
}
