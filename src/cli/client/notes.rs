//! Shows the nodes' notes on successes to the user, for all commands and all kinds of job.
//!
//! - The notes come with answers and events that a command gets anyway. Each answer to a wait passes [`show`].
//! - A note is printed when it first appears. At its end, the command says how many it has left out since.
//! - Of the notes on the placement of an array, a command prints the first of each kind.
//! - A missing directory is normal for a laptop. It is named once, and again only if a job fails or loses files, or if
//!   some node has the directory.
//! - An environment that `--sync` leaves on the node is normal too, and is named once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{LazyLock, Once};

use flockwork_model::attempt::{EMPTY_DIRECTORY_NOTE, NOTE_PREFIX};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::{CountedNote, LEFT_ENVIRONMENT_HINT, NoteKind, Notes};
use flockwork_model::placement_notes::OUT_OF_MEMORY;
use flockwork_views::{CHECK_CWD_HEADER, JobView, short_id};
use parking_lot::Mutex;

use crate::compat::parallel::notes::{adapt, without_missing_options};
use crate::output::error::exit;
use crate::output::job::exit_code_for_shell;
use crate::output::render::{note, printable, shortened};
use crate::session::Session;
use crate::settings::state::StateFolder;

static SHOWN: LazyLock<Mutex<ShownNotes>> = LazyLock::new(Mutex::default);

/// A command can get one note three times: with a task, with its array, and with the flow of that array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Task,
    JobOrArray,
    Flow,
}

#[derive(Debug, Default)]
struct ShownNotes {
    printed: Notes,
    /// The missing directories that were looked up in the user's state.
    directories: BTreeSet<String>,
    /// The number of notes of each job, and of those that the printed lines count. Missing directories are left out.
    received: BTreeMap<Level, BTreeMap<ObjectId, u64>>,
    reported: u64,
    /// For each missing directory that the user has heard of before, a note that was not printed.
    withheld: BTreeMap<String, CountedNote>,
    /// The kinds of the placement notes that were printed.
    placement_kinds: BTreeSet<String>,
}

impl ShownNotes {
    fn show(&mut self, level: Level, job: ObjectId, notes: &[CountedNote], has_failed: bool) {
        let loses_files =
            notes.iter().any(|counted| matches!(counted.kind(), NoteKind::DeletedFiles | NoteKind::NoMatch));
        let mut received = 0;
        for counted in notes {
            if counted.kind() == NoteKind::StartedAgain && self.placement_kinds.contains(OUT_OF_MEMORY) {
                continue;
            }
            let is_directory = counted.kind() == NoteKind::MissingDirectory;
            let is_usual = is_directory || counted.text.ends_with(LEFT_ENVIRONMENT_HINT);
            let jobs = if is_usual { 0 } else { u64::from(counted.jobs()) };
            received += jobs;
            let matters =
                !is_usual || self.is_new_directory(counted.key()) || is_directory && (has_failed || loses_files);
            if matters && self.printed.add(counted) {
                self.reported += jobs;
                note(&format!("warning: {}", line_of(counted)));
            } else if is_directory && !matters {
                self.withheld.insert(counted.key().to_owned(), counted.clone());
            }
        }
        if received > 0 {
            self.received.entry(level).or_default().insert(job, received);
        }
    }

    fn is_new_directory(&mut self, key: &str) -> bool {
        self.directories.insert(key.to_owned()) && StateFolder::of_user().remember_note(key)
    }
}

/// Shows the notes on the success of a job, or on the successes of its tasks or steps so far.
pub(crate) fn show(job: &JobView) {
    let notes = if job.state == JobState::Succeeded && job.notes.is_none() { of_attempt(job) } else { of_parts(job) };
    let mut shown = SHOWN.lock();
    for placement in &job.placement_notes {
        if shown.placement_kinds.insert(placement.kind.clone()) {
            note(&format!("{}: {}", job.short_id(), printable(without_missing_options(&job.spec, &placement.text))));
        }
    }
    shown.show(level_of(job), job.id, &notes, job.state == JobState::Failed);
}

/// Shows the notes of a job that the command knows only from the event of its success.
pub(super) fn show_remark(job: ObjectId, title: &str, remark: &str) {
    SHOWN.lock().show(Level::JobOrArray, job, &CountedNote::of_remark(remark, &job.to_string(), Some(title)), false);
}

/// Says if a failed job ran without its directory, for commands that do not print the whole reason.
pub(crate) fn show_missing_directory(job: &JobView) {
    let mut notes = of_attempt(job);
    notes.retain(|counted| counted.kind() == NoteKind::MissingDirectory);
    for counted in &mut notes {
        counted.text = counted.text.trim_start_matches(NOTE_PREFIX).to_owned();
    }
    SHOWN.lock().show(level_of(job), job.id, &notes, true);
    suggest_sync(job);
}

/// Names the option that a job has probably lacked, if it has failed by itself in an empty directory.
pub(crate) fn suggest_sync(job: &JobView) {
    static HINT: Once = Once::new();
    // `--sync` sends no installed program.
    let program = job.spec.command.first().filter(|program| !program.contains('/'));
    let lacks_program =
        exit_code_for_shell(job) == 127 && program.is_some_and(|it| job.reason.contains(&format!("`{it}`")));
    let is_other_failure =
        job.state != JobState::Failed || exit_code_for_shell(job) == exit::TIMED_OUT || lacks_program;
    if job.reason.contains(EMPTY_DIRECTORY_NOTE) && !is_other_failure {
        HINT.call_once(|| note("hint: --sync sends this directory with the job, and brings its results back"));
    }
}

/// Prints the withheld notes on directories that some node has. The jobs may have run on the wrong node then.
pub(crate) async fn show_withheld(session: &Session) {
    let withheld = std::mem::take(&mut SHOWN.lock().withheld);
    for counted in withheld.into_values() {
        let Ok(client) = session.client() else { return };
        let answer = client.job_checking_cwd(&counted.job).await;
        let is_nowhere = answer.is_err_and(|refusal| refusal.field.as_deref() == Some(CHECK_CWD_HEADER));
        if !is_nowhere && SHOWN.lock().printed.add(&counted) {
            note(&format!("warning: {}", line_of(&counted)));
        }
    }
}

/// Says how many notes the command has left out.
pub(crate) fn show_rest() {
    let shown = SHOWN.lock();
    let received = shown.received.values().map(|jobs| jobs.values().sum::<u64>()).max().unwrap_or_default();
    if received > shown.reported {
        let rest = received - shown.reported;
        note(&format!("warning: further notes like these: {rest}; `flockwork job ID` shows those of a job or array"));
    }
}

/// Describes all notes of the tasks or steps of a job.
pub(crate) fn lines(job: &JobView) -> Vec<String> {
    of_parts(job).iter().map(line_of).collect()
}

/// Returns the reason of a job without the notes that [`show`] prints.
pub(crate) fn plain_reason(job: &JobView) -> &str {
    match remark_of(job) {
        Some(remark) if job.state == JobState::Succeeded => {
            job.reason.strip_suffix(remark).and_then(|rest| rest.strip_suffix(": ")).unwrap_or(&job.reason)
        }
        Some(_) | None => &job.reason,
    }
}

fn remark_of(job: &JobView) -> Option<&str> {
    job.representative_attempt()?.remark.as_deref()
}

fn of_attempt(job: &JobView) -> Vec<CountedNote> {
    let Some(remark) = remark_of(job) else { return Vec::new() };
    adapt(&job.spec, CountedNote::of_remark(remark, &job.shown_id(), job.name.as_deref()))
}

fn of_parts(job: &JobView) -> Vec<CountedNote> {
    adapt(&job.spec, job.notes.clone().unwrap_or_default())
}

fn level_of(job: &JobView) -> Level {
    match job.array {
        _ if !job.spec.steps.is_empty() => Level::Flow,
        Some(_) => Level::Task,
        None => Level::JobOrArray,
    }
}

/// Returns a text such as `3f2a9c0417be.1 (count) and 2 more: killed processes ...`.
fn line_of(CountedNote { text, job, name, count, similar }: &CountedNote) -> String {
    let mut line = job.split_once('.').map_or_else(|| short_id(job), |(array, task)| short_id(array) + "." + task);
    if let Some(name) = name {
        line += &format!(" ({})", shortened(name, 40));
    }
    if *count > 1 {
        line += &format!(" and {} more", count - 1);
    }
    line += &format!(": {text}");
    if *similar > 0 {
        line += &format!(" ({similar} more with a similar note)");
    }
    line
}
