//! Shows the progress of the demo: one line for each node, and one for all jobs.
//!
//! On a terminal, the lines are updated in place. Otherwise, a plain line is printed every [`PLAIN_INTERVAL`].

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use flockwork_client::output::render::{Printer, Tone};
use flockwork_model::job::JobState;
use flockwork_views::{JobView, MergeTraceView};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use crate::cluster::debug::copies::format_merge;

/// How often a plain line is printed if the output is no terminal.
const PLAIN_INTERVAL: Duration = Duration::from_secs(2);

/// The number of jobs in each state at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct JobCounts {
    pub(super) pending: usize,
    pub(super) running: usize,
    pub(super) succeeded: usize,
    /// Failed or cancelled. The demo expects none.
    pub(super) bad: usize,
    /// For each node name, the number of running and of succeeded jobs.
    pub(super) nodes: BTreeMap<String, (usize, usize)>,
}

impl JobCounts {
    pub(super) fn of<'a>(jobs: impl Iterator<Item = &'a JobView>) -> Self {
        let mut job_counts = Self::default();
        for job in jobs {
            match job.state {
                JobState::Pending => job_counts.pending += 1,
                JobState::Running => job_counts.running += 1,
                JobState::Succeeded => job_counts.succeeded += 1,
                JobState::Failed | JobState::Cancelled => job_counts.bad += 1,
            }
            if let Some(attempt) = job.representative_attempt() {
                let (running, done) = job_counts.nodes.entry(attempt.node_name.clone()).or_default();
                match job.state {
                    JobState::Running => *running += 1,
                    JobState::Succeeded => *done += 1,
                    JobState::Pending | JobState::Failed | JobState::Cancelled => {}
                }
            }
        }
        job_counts
    }
}

/// The display of the running demo.
#[derive(Debug)]
pub(super) struct ProgressDisplay {
    printer: Printer,
    /// `None` if the output is no terminal.
    multi: Option<MultiProgress>,
    nodes: Vec<(String, ProgressBar)>,
    total: ProgressBar,
    begun: Instant,
    last_plain: Option<Instant>,
}

impl ProgressDisplay {
    pub(super) fn new(printer: Printer, names: &[String], jobs: usize) -> Self {
        let multi = (printer.is_for_people() && io::stdout().is_terminal())
            .then(|| MultiProgress::with_draw_target(ProgressDrawTarget::stdout()));
        let line = |template: &str, length: u64| {
            let style = ProgressStyle::with_template(template).expect("the template is a valid constant");
            let bar = ProgressBar::with_draw_target(Some(length), ProgressDrawTarget::hidden()).with_style(style);
            match &multi {
                Some(multi) => multi.add(bar),
                None => bar,
            }
        };
        let nodes = names.iter().map(|name| (name.clone(), line("  {prefix:8} {msg}", 1))).collect();
        let total = line("  all jobs {bar:24} {pos}/{len} {msg}", jobs as u64);
        Self { printer, multi, nodes, total, begun: Instant::now(), last_plain: None }
    }

    /// Prints a permanent line with the time since the demo began. It goes to standard error if standard output is for
    /// a program.
    pub(super) fn say(&self, text: &str) -> io::Result<()> {
        let time = self.printer.paint(&format!("{:5.1}s", self.begun.elapsed().as_secs_f64()), Tone::Faint);
        // Further lines begin below the text, not below the time.
        let indented = format!("        {text}");
        self.print(&format!("{time}  {}", self.printer.wrapped(&indented).trim_start()))
    }

    pub(super) fn show_merge(&self, merge: &MergeTraceView) -> io::Result<()> {
        self.print(&format!(" \n{}\n ", format_merge(merge, self.printer)))
    }

    fn print(&self, line: &str) -> io::Result<()> {
        match &self.multi {
            Some(multi) => multi.println(line),
            None if self.printer.is_for_people() => self.printer.line(line),
            None => writeln!(io::stderr(), "{line}"),
        }
    }

    /// Updates the display. `state_of` has the state of each node by name.
    pub(super) fn show(&mut self, job_counts: &JobCounts, state_of: &BTreeMap<String, String>) -> io::Result<()> {
        let text =
            format!("{} pending, {} running, {} done", job_counts.pending, job_counts.running, job_counts.succeeded);
        if self.multi.is_none() {
            if self.last_plain.is_some_and(|at| at.elapsed() < PLAIN_INTERVAL) {
                return Ok(());
            }
            self.last_plain = Some(Instant::now());
            let busy = self
                .nodes
                .iter()
                .map(|(name, _)| format!("{name} runs {}", job_counts.nodes.get(name).copied().unwrap_or_default().0));
            return self.say(&format!("{text} ({})", busy.collect::<Vec<_>>().join(", ")));
        }
        for (name, line) in &self.nodes {
            let (running, done) = job_counts.nodes.get(name).copied().unwrap_or_default();
            let state = state_of.get(name).map_or("unknown", String::as_str);
            let state = self.printer.paint(&format!("{state:8}"), Tone::of_node(state));
            line.set_prefix(name.clone());
            line.set_message(format!("{state} runs {running:2} {:16} done {done}", "▪".repeat(running.min(16))));
            line.tick();
        }
        self.total.set_position(job_counts.succeeded as u64);
        self.total.set_message(text);
        Ok(())
    }

    /// Stops the updates, and leaves the last state on the screen.
    pub(super) fn finish(&self) {
        for (_, line) in &self.nodes {
            line.abandon();
        }
        self.total.abandon();
    }
}
