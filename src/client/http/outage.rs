//! Decides for all requests of a command whether they wait for the network without a limit, and shows an outage once.
//!
//! - A command that was typed at a prompt has a user who sees the wait, and can end it. A script has none.
//! - The state belongs to the process, because one command can have several clients, on several threads.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use flockwork_io::procfs::Stat;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use rustix::process::{getpid, getppid};
use tokio::time::Instant;

use crate::output::render::{add_bar, note, span};

static MUST_END: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

static CONTACT: Mutex<Contact> =
    Mutex::new(Contact { answered: BTreeSet::new(), is_reported: false, restored_at: None, spinner: Weak::new() });

struct Contact {
    /// The base URLs of the nodes that have answered this command.
    answered: BTreeSet<String>,
    is_reported: bool,
    /// The end of the last reported outage.
    restored_at: Option<Instant>,
    spinner: Weak<ProgressBar>,
}

/// From now on, the command has the limits of a script.
pub(crate) fn limit_waiting() {
    MUST_END.store(true, Ordering::Relaxed);
}

/// Like [`limit_waiting`], when a signal arrives that the caller catches. Otherwise its cleanup could wait for ever.
pub(crate) fn limit_waiting_after(signal: i32) -> io::Result<()> {
    signal_hook::flag::register(signal, Arc::clone(&MUST_END)).map(drop)
}

/// Whether a user waits for this command at a prompt. That changes with `bg` and `fg`, and when the terminal closes.
pub(super) fn is_attended() -> bool {
    let (Some(own), Some(parent)) = (Stat::of(getpid()), getppid().and_then(Stat::of)) else { return false };
    // Scripts and make keep their commands in their own group.
    let has_job_control = own.group() != parent.group();
    // `ssh -t` and CI runners give a command a new terminal, in which no prompt was shown.
    let shares_terminal = own.session() == parent.session();
    let is_in_foreground = own.group() == own.foreground_group();
    !MUST_END.load(Ordering::Relaxed) && has_job_control && shares_terminal && is_in_foreground
}

pub(super) fn handle_answer(base: &str) {
    let mut contact = CONTACT.lock();
    contact.answered.insert(base.to_owned());
    if std::mem::take(&mut contact.is_reported) {
        contact.restored_at = Some(Instant::now());
    }
    if let Some(spinner) = std::mem::take(&mut contact.spinner).upgrade() {
        spinner.finish_and_clear();
        note("a node answers again");
    }
}

pub(super) fn has_any_answered(bases: &[String]) -> bool {
    let contact = CONTACT.lock();
    bases.iter().any(|base| contact.answered.contains(base))
}

/// What one request has shown of an outage.
#[derive(Default)]
pub(super) struct Notice {
    has_reported: bool,
    /// All requests share one spinner. It vanishes with the last of them, or with the next answer.
    spinner: Option<Arc<ProgressBar>>,
}

impl Notice {
    /// `problem` was met by a try that began at `tried_at`. `limit` is `None` if the request waits for ever.
    pub(super) fn show(&mut self, problem: &str, tried_at: Instant, limit: Option<Duration>) {
        let mut contact = CONTACT.lock();
        // A connection that has died in an outage can fail long after its end.
        if contact.restored_at.is_some_and(|restored_at| tried_at < restored_at) {
            return;
        }
        if !self.has_reported && !contact.is_reported {
            contact.is_reported = true;
            note(&match limit {
                Some(limit) => format!("{problem}; trying again for {}", span(limit)),
                None => format!("{problem}; waiting for the network without a limit"),
            });
        }
        self.has_reported = true;
        if limit.is_some() {
            self.spinner = None;
            return;
        }
        let spinner = contact.spinner.upgrade().unwrap_or_else(new_spinner);
        contact.spinner = Arc::downgrade(self.spinner.insert(spinner));
    }
}

fn new_spinner() -> Arc<ProgressBar> {
    let style = ProgressStyle::with_template("{spinner} offline for {elapsed}; submitted jobs continue")
        .expect("the template is a valid constant");
    let spinner = add_bar(ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear));
    spinner.enable_steady_tick(Duration::from_millis(500));
    Arc::new(spinner)
}
