//! Chooses the one sentence that says whether all is well in the cluster.
//!
//! The console and `flockwork status` show this sentence. The first rule that applies counts, so the rules are ordered
//! by how much they matter to users. All functions here are pure.

use std::time::Duration;

use flockwork_model::member::ClusterView;
use flockwork_model::verdict::ClusterVerdict;
use flockwork_views::Condition;

/// Returns the lines with which `status` and the console begin: the verdict, and what it means for jobs.
pub(super) fn headline(condition: Condition, verdict: &ClusterVerdict, sentence: &str) -> Vec<String> {
    let state = verdict.state.as_str();
    match condition {
        Condition::NoMajority | Condition::MemberDown | Condition::MemberSuspect => {
            vec![format!("{state}: {}", verdict.reason), sentence.to_owned()]
        }
        // These sentences begin with the reason.
        Condition::Differing | Condition::Copying | Condition::Agreed => vec![format!("{state}: {sentence}")],
    }
}

/// The facts on which the sentence depends.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Health {
    /// Name of the answering node.
    pub(crate) node: String,
    /// Number of members that have not left, the answering node included.
    pub(crate) members: usize,
    /// Number of members that are alive.
    pub(crate) alive: usize,
    /// The members that are down.
    pub(crate) down: Vec<DownNode>,
    /// The members that do not answer, each with the longest time until it is declared down.
    pub(crate) suspect: Vec<(String, Option<Duration>)>,
    /// Whether the verdict is `converged`.
    pub(super) is_converged: bool,
    /// The reason of the verdict, as a sentence.
    pub(super) reason: String,
    /// Number of jobs that have to be copied or moved.
    pub(super) copies_left: u64,
    /// Time until they are copied, if it can be estimated.
    pub(super) copies_take: Option<Duration>,
}

/// A member that is down, with the jobs that ran there.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct DownNode {
    pub(crate) name: String,
    pub(crate) since: Duration,
    pub(crate) jobs: MovedJobs,
}

/// The jobs that ran on a node when it went down, by their present state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MovedJobs {
    /// They run on another node.
    pub(crate) running: usize,
    /// They have ended.
    pub(crate) ended: usize,
    /// They wait for another node.
    pub(crate) waiting: usize,
    /// They may still run there, and do not count as lost yet.
    pub(crate) awaited: usize,
}

impl Health {
    /// Returns the condition of the cluster, and the sentence about it.
    pub(super) fn describe(&self) -> (Condition, String) {
        let Self { node, members, alive, .. } = self;
        if *members == 0 {
            return (Condition::NoMajority, format!("{node} is part-time, and knows no node that stores jobs."));
        }
        if alive * 2 <= *members {
            let others = if members - alive == 1 { "The other one" } else { "The others" };
            let text = format!("{node} reaches {alive} of {members} nodes. {others} may run the same jobs.");
            return (Condition::NoMajority, text);
        }
        if let Some(text) = self.describe_absences() {
            return (Condition::MemberDown, text);
        }
        if let [(name, _), others @ ..] = self.suspect.as_slice() {
            let what = match others.len() {
                0 => format!("{name} does not answer."),
                others => format!("{name} and {others} more do not answer."),
            };
            let longest = self.suspect.iter().filter_map(|(_, left)| *left).max();
            let when = longest.map_or_else(String::new, |left| format!(" The nodes decide within {}.", span(left)));
            return (Condition::MemberSuspect, what + &when);
        }
        let mut text = self.reason.clone();
        if self.copies_left > 0 {
            let jobs = if self.copies_left == 1 { "job is" } else { "jobs are" };
            let left = self.copies_take.map_or_else(String::new, |left| format!(", about {} left", span(left)));
            text = format!("{text} {} {jobs} being copied{left}.", grouped(self.copies_left));
        }
        match (self.is_converged, self.copies_left) {
            (false, _) => (Condition::Differing, text),
            (true, 0) => (Condition::Agreed, text),
            (true, _) => (Condition::Copying, text),
        }
    }

    fn describe_absences(&self) -> Option<String> {
        let (latest, others) = self.down.split_first()?;
        let jobs = self.down.iter().fold(MovedJobs::default(), |sum, absence| MovedJobs {
            running: sum.running + absence.jobs.running,
            ended: sum.ended + absence.jobs.ended,
            waiting: sum.waiting + absence.jobs.waiting,
            awaited: sum.awaited + absence.jobs.awaited,
        });
        Some(match others {
            [] => format!("{} has been down for {}. {}", latest.name, span(latest.since), jobs.describe("Its")),
            _ => {
                let names: Vec<&str> = self.down.iter().take(3).map(|absence| absence.name.as_str()).collect();
                let more = if self.down.len() > names.len() { " and others" } else { "" };
                let count = self.down.len();
                format!("{count} nodes are down: {}{more}. {}", names.join(", "), jobs.describe("Their"))
            }
        })
    }
}

impl MovedJobs {
    /// Returns a sentence that begins with `whose` ("Its" or "Their"), if there are such jobs.
    fn describe(self, whose: &str) -> String {
        let Self { running, ended, waiting, awaited } = self;
        let sum = running + ended + waiting + awaited;
        let (noun, verb) = if sum == 1 { ("job", "runs") } else { ("jobs", "run") };
        let count = if sum == 1 { String::new() } else { format!("{} ", grouped(sum as u64)) };
        match (running, ended, waiting, awaited) {
            (0, 0, 0, 0) => "No job was interrupted.".to_owned(),
            (_, 0, 0, 0) => format!("{whose} {count}{noun} {verb} elsewhere."),
            (0, _, 0, 0) => format!("{whose} {count}{noun} continued elsewhere, and ended."),
            (0, 0, 1, 0) => format!("{whose} job waits for another node."),
            (0, 0, _, 0) => format!("{whose} {count}jobs wait for other nodes."),
            (0, 0, 0, _) => format!("{whose} {count}{noun} may still run there."),
            _ => {
                let parts =
                    [(awaited, "may still run there"), (running, "run elsewhere"), (ended, "ended"), (waiting, "wait")];
                let parts = parts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
                format!("{whose} {count}{noun}: {}.", parts.collect::<Vec<_>>().join(", "))
            }
        }
    }
}

/// Returns the reason of a verdict as a sentence. The name of a member keeps its case.
pub(super) fn as_sentence(reason: &str, view: &ClusterView) -> String {
    let first_word = reason.split([' ', ',']).next().unwrap_or_default();
    let mut sentence = format!("{reason}.");
    if !view.values().any(|member| member.info.name == first_word)
        && let Some(initial) = sentence.get_mut(..1)
    {
        initial.make_ascii_uppercase();
    }
    sentence
}

/// Returns a duration as text for people, rounded up, with one unit: `12 s`, `3 min`, `5 h` or `2 days`.
pub(crate) fn span(duration: Duration) -> String {
    match duration.as_millis().div_ceil(1_000) {
        seconds @ 0..120 => format!("{} s", seconds.max(1)),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Returns a number with a comma after each group of three digits.
pub(super) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_nodes() -> Health {
        Health {
            node: "node-1".into(),
            members: 3,
            alive: 3,
            is_converged: true,
            reason: "All 3 nodes agree.".into(),
            ..Health::default()
        }
    }

    fn away(name: &str, seconds: u64, running: usize, ended: usize, waiting: usize) -> DownNode {
        let jobs = MovedJobs { running, ended, waiting, awaited: 0 };
        DownNode { name: name.into(), since: Duration::from_secs(seconds), jobs }
    }

    #[test]
    fn first_condition_that_applies_counts() {
        let agreed = three_nodes();
        assert_eq!(agreed.describe(), (Condition::Agreed, "All 3 nodes agree.".to_owned()));
        let copying = Health { copies_left: 1_204, copies_take: Some(Duration::from_secs(20)), ..agreed };
        let text = "All 3 nodes agree. 1,204 jobs are being copied, about 20 s left.";
        assert_eq!(copying.describe(), (Condition::Copying, text.to_owned()));
        let differing = Health { is_converged: false, ..copying };
        assert_eq!(differing.describe().0, Condition::Differing);
        let suspect =
            Health { alive: 2, suspect: vec![("node-3".into(), Some(Duration::from_millis(3_200)))], ..differing };
        let text = "node-3 does not answer. The nodes decide within 4 s.";
        assert_eq!(suspect.describe(), (Condition::MemberSuspect, text.to_owned()));
        let down = Health { down: vec![away("node-3", 12, 3, 0, 0)], ..suspect };
        let text = "node-3 has been down for 12 s. Its 3 jobs run elsewhere.";
        assert_eq!(down.describe(), (Condition::MemberDown, text.to_owned()));
        let alone = Health { members: 5, alive: 2, ..down };
        let text = "node-1 reaches 2 of 5 nodes. The others may run the same jobs.";
        assert_eq!(alone.describe(), (Condition::NoMajority, text.to_owned()));
    }

    #[test]
    fn jobs_of_a_node_that_is_down_are_described_by_what_became_of_them() {
        let with = |down: Vec<DownNode>| Health { alive: 2, down, ..three_nodes() }.describe().1;
        let one = |running, ended, waiting| with(vec![away("n", 200, running, ended, waiting)]);
        assert_eq!(one(0, 0, 0), "n has been down for 3 min. No job was interrupted.");
        assert_eq!(one(1, 0, 0), "n has been down for 3 min. Its job runs elsewhere.");
        assert_eq!(one(0, 2, 0), "n has been down for 3 min. Its 2 jobs continued elsewhere, and ended.");
        assert_eq!(one(1, 2, 3), "n has been down for 3 min. Its 6 jobs: 1 run elsewhere, 2 ended, 3 wait.");
        let awaited = DownNode { jobs: MovedJobs { awaited: 2, ..MovedJobs::default() }, ..away("n", 5, 0, 0, 0) };
        assert_eq!(with(vec![awaited]), "n has been down for 5 s. Its 2 jobs may still run there.");
        let both = with(vec![away("a", 1, 1, 0, 0), away("b", 9, 1, 0, 0)]);
        assert_eq!(both, "2 nodes are down: a, b. Their 2 jobs run elsewhere.");
    }

    #[test]
    fn numbers_and_durations_are_short() {
        assert_eq!([grouped(7), grouped(1_204), grouped(1_000_000)], ["7", "1,204", "1,000,000"]);
        let spans = [0, 119, 120, 7_200, 200_000].map(|seconds| span(Duration::from_secs(seconds)));
        assert_eq!(spans, ["1 s", "119 s", "2 min", "2 h", "2 days"]);
    }
}
