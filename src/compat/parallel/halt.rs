//! Counts the ended tasks, and decides when `--halt` ends the command and with which exit code.

/// The highest exit code that is a number of failed tasks. It also stands for all higher numbers.
const MAX_COUNTED_FAILURES: usize = 101;

/// A value of `--halt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HaltRule {
    /// Whether running tasks are stopped (`now`). Otherwise they continue to their ends (`soon`).
    pub(super) stops_running: bool,
    counted: Counted,
    limit: u32,
    /// Whether `limit` is a part of all tasks.
    pub(super) is_percent: bool,
}

/// The tasks that count towards the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Counted {
    Failed,
    Succeeded,
    Ended,
}

impl HaltRule {
    /// Returns `None` for `never`.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, &'static str> {
        const EXPECTED: &str = "must be `now` or `soon`, a comma, and fail=N, success=N or done=N, with N or N% from 1";
        let parts = match text {
            "0" | "never" => return Ok(None),
            "1" => vec!["soon", "fail", "1"],
            "2" => vec!["now", "fail", "1"],
            "-1" => vec!["soon", "success", "1"],
            "-2" => vec!["now", "success", "1"],
            _ if !text.contains(',') && text.ends_with('%') => vec!["soon", "fail", text],
            _ => text.split([',', '=']).collect(),
        };
        let [when @ ("now" | "soon"), counted, limit] = parts[..] else { return Err(EXPECTED) };
        let counted = match counted {
            "fail" => Counted::Failed,
            "success" => Counted::Succeeded,
            "done" => Counted::Ended,
            _ => return Err(EXPECTED),
        };
        let (limit, is_percent) = limit.strip_suffix('%').map_or((limit, false), |limit| (limit, true));
        let limit = limit.parse().ok().filter(|limit| *limit > 0 && (!is_percent || *limit <= 100)).ok_or(EXPECTED)?;
        Ok(Some(Self { stops_running: when == "now", counted, limit, is_percent }))
    }

    /// Returns the rule for the spec of an array, if nodes can apply it.
    pub(super) fn for_nodes(self) -> Option<String> {
        let counted = match (self.counted, self.is_percent) {
            (Counted::Failed, _) => "fail",
            (Counted::Succeeded, false) => "success",
            (Counted::Succeeded, true) | (Counted::Ended, _) => return None,
        };
        let when = if self.stops_running { "now" } else { "soon" };
        Some(format!("{when},{counted}={}{}", self.limit, if self.is_percent { "%" } else { "" }))
    }
}

/// The counts of ended tasks.
#[derive(Debug, Default)]
pub(super) struct Tally {
    rule: Option<HaltRule>,
    /// The number of all tasks. Only rules with a percentage use it.
    total: usize,
    ended: usize,
    failed: usize,
    halt: Option<Halt>,
}

/// The moment at which the rule applied.
#[derive(Debug, Clone, Copy)]
struct Halt {
    exit_code: u8,
    /// The task whose exit code replaces `exit_code`, if the limit is one task.
    task: Option<u32>,
}

impl Tally {
    pub(super) fn new(rule: Option<HaltRule>, total: usize) -> Self {
        Self { rule, total, ..Self::default() }
    }

    /// Counts an ended task. Returns the rule if this task makes it apply.
    pub(super) fn count(&mut self, task: u32, has_failed: bool) -> Option<HaltRule> {
        self.ended += 1;
        self.failed += usize::from(has_failed);
        let rule = self.rule.filter(|_| self.halt.is_none())?;
        let count = match rule.counted {
            Counted::Failed => self.failed,
            Counted::Succeeded => self.ended - self.failed,
            Counted::Ended => self.ended,
        };
        let hundredths_of_tasks = rule.limit as usize * if rule.is_percent { self.total } else { 100 };
        if count * 100 < hundredths_of_tasks {
            return None;
        }
        self.halt = Some(match rule.counted {
            Counted::Succeeded => Halt { exit_code: 0, task: None },
            Counted::Failed | Counted::Ended => {
                Halt { exit_code: self.failures_of(self.total), task: (hundredths_of_tasks == 100).then_some(task) }
            }
        });
        Some(rule)
    }

    /// Whether a task with this end would exceed the limit of a rule with `now`. On one machine it would have been killed.
    pub(super) fn is_surplus(&self, has_failed: bool) -> bool {
        let counts = |rule: HaltRule| match rule.counted {
            Counted::Failed => has_failed,
            Counted::Succeeded => !has_failed,
            Counted::Ended => true,
        };
        self.is_halted() && self.rule.is_some_and(|rule| rule.stops_running && counts(rule))
    }

    /// Takes the exit code of a task that was counted.
    pub(super) fn set_exit_code(&mut self, task: u32, exit_code: u8) {
        if let Some(halt) = self.halt.as_mut().filter(|halt| halt.task == Some(task)) {
            halt.exit_code = exit_code;
        }
    }

    pub(super) fn is_halted(&self) -> bool {
        self.halt.is_some()
    }

    pub(super) fn exit_code(&self) -> u8 {
        self.halt.map_or_else(|| self.failures_of(self.ended), |halt| halt.exit_code)
    }

    /// Returns the number of failed tasks, or their percentage of `tasks` if the rule has a percentage.
    fn failures_of(&self, tasks: usize) -> u8 {
        let is_percent = self.rule.is_some_and(|rule| rule.is_percent);
        let failures = if is_percent { (self.failed * 100).div_ceil(tasks.max(1)) } else { self.failed };
        failures.min(MAX_COUNTED_FAILURES) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the tasks run one after the other, and the exit code.
    fn outcome(rule: &str, codes: &[u8]) -> (usize, u8) {
        let mut tally = Tally::new(HaltRule::parse(rule).unwrap(), codes.len());
        for (task, code) in (1..).zip(codes) {
            if !tally.is_halted() {
                tally.count(task, *code != 0);
                tally.set_exit_code(task, *code);
            }
        }
        (tally.ended, tally.exit_code())
    }

    #[test]
    fn exit_code_depends_on_the_rule() {
        assert_eq!(outcome("never", &[7; 200]), (200, 101));
        assert_eq!(outcome("now,fail=1", &[0, 7, 8]), (2, 7));
        assert_eq!(outcome("soon,fail=2", &[7, 0, 8, 9]), (3, 2));
        assert_eq!(outcome("now,fail=50%", &[7, 8, 0]), (2, 67));
        assert_eq!(outcome("now,success=1", &[7, 0, 8]), (2, 0));
        assert_eq!(outcome("now,done=1", &[0, 7]), (1, 0));
    }
}
