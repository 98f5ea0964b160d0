//! Shows how many jobs or tasks have ended while a command waits.

use std::io::IsTerminal;
use std::time::Duration;

use flockwork_model::array::TaskCounts;
use flockwork_model::job::JobState;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};

use super::render::{add_bar, span};

/// A progress bar that shows how many jobs have ended. It is hidden if standard error is no terminal.
#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    unsuccessful: usize,
}

impl Progress {
    pub fn new(jobs: usize) -> Self {
        let bar = if !std::io::stderr().is_terminal() {
            ProgressBar::hidden()
        } else if jobs == 1 {
            add_bar(ProgressBar::new_spinner())
        } else {
            let left = |state: &ProgressState, text: &mut dyn std::fmt::Write| {
                let (begun, rate) = (state.pos() > 0 && state.per_sec() > 0.0, state.per_sec());
                // An error while drawing the bar must not end the command.
                let _ = if begun { write!(text, ", {rate:.1}/s, {} left", span(state.eta())) } else { Ok(()) };
            };
            let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} ended{msg}{left}")
                .expect("the template is a valid constant");
            add_bar(ProgressBar::new(jobs as u64).with_style(style.with_key("left", left)))
        };
        bar.enable_steady_tick(Duration::from_millis(200));
        Self { bar, unsuccessful: 0 }
    }

    pub fn add(&self, jobs: usize) {
        self.bar.inc_length(jobs as u64);
    }

    /// Counts a further job that has ended.
    pub fn count_next(&mut self, state: JobState) {
        if state != JobState::Succeeded {
            self.unsuccessful += 1;
            self.bar.set_message(format!(", {} failed", self.unsuccessful));
        }
        self.bar.inc(1);
    }

    /// Shows the present state of an array.
    pub(crate) fn show(&self, tasks: &TaskCounts) {
        self.bar.set_position(tasks.ended().into());
        if tasks.failed > 0 {
            self.bar.set_message(format!(", {} failed", tasks.failed));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
