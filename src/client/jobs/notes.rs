//! Shows the nodes' notes on successes to the user, for all commands and all kinds of job.
//!
//! - The notes come with answers and events that a command gets anyway. Each answer to a wait passes [`show`].
//! - A note is printed when it first appears. At its end, the command says how many it has left out since.
//! - Of the notes on the placement of an array, a command prints the first of each kind.
//! - A missing directory is normal for a laptop. It is named only if a job fails or loses files, or if some node has
//!   the directory.
//! - An environment that `--sync` leaves on the node is normal too, and is named once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{LazyLock, Once};

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::notes::{CountedNote, Note, NoteKind, Notes, OptionNames};
use flockwork_model::placement_notes::{self, OUT_OF_MEMORY, PlacementNote};
use flockwork_views::{CHECK_CWD_HEADER, JobView, short_id};
use parking_lot::Mutex;

use super::facts::exit_code_for_shell;
use super::of_parallel::{OPTION_NAMES, enters_other_directory, is_of_parallel};
use crate::output::error::exit;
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
    /// The environments that were looked up in the user's state.
    environments: BTreeSet<String>,
    /// The number of notes of each job, and of those that the printed lines count. Missing directories are left out.
    received: BTreeMap<Level, BTreeMap<ObjectId, u64>>,
    reported: u64,
    /// For each missing directory, a note that was not printed.
    withheld: BTreeMap<String, CountedNote>,
    /// The kinds of the placement notes that were printed.
    placement_kinds: BTreeSet<String>,
}

impl ShownNotes {
    fn show(&mut self, level: Level, job: ObjectId, notes: &[CountedNote], options: &OptionNames, has_failed: bool) {
        let loses_files = notes.iter().any(|counted| {
            matches!(
                counted.note.kind.known(),
                Some(NoteKind::StrandedFiles | NoteKind::DeletedFiles | NoteKind::NoMatch)
            )
        });
        let mut received = 0;
        for counted in notes {
            let kind = counted.note.kind.known();
            let has_started_again = matches!(kind, Some(NoteKind::StartedAgain | NoteKind::StartedAgainUnreserved));
            if has_started_again && self.placement_kinds.contains(OUT_OF_MEMORY) {
                continue;
            }
            let is_directory = kind == Some(NoteKind::MissingDirectory);
            let is_usual = is_directory || kind == Some(NoteKind::UnkeptEnvironment);
            let jobs = if is_usual { 0 } else { u64::from(counted.jobs()) };
            received += jobs;
            let matters = if is_directory {
                has_failed || loses_files
            } else {
                !is_usual || self.is_new_environment(counted.note.key())
            };
            if matters && self.printed.add(counted) {
                self.reported += jobs;
                let label = if counted.note.leaves_result_whole() { "warning" } else { "incomplete result" };
                note(&format!("{label}: {}", line_of(counted, options)));
            } else if is_directory && !matters {
                self.withheld.insert(counted.note.key().to_owned(), counted.clone());
            }
        }
        if received > 0 {
            self.received.entry(level).or_default().insert(job, received);
        }
    }

    fn is_new_environment(&mut self, key: &str) -> bool {
        self.environments.insert(key.to_owned()) && StateFolder::of_user().remember_note(key)
    }
}

/// Shows the notes on the success of a job, or on the successes of its tasks or steps so far.
pub fn show(job: &JobView) {
    let notes = if job.state == JobState::Succeeded && job.notes.is_none() { of_attempt(job) } else { of_parts(job) };
    let mut shown = SHOWN.lock();
    for placement in of_placement(job) {
        if shown.placement_kinds.insert(placement.kind.clone()) {
            note(&format!("{}: {}", job.short_id(), printable(&placement.text)));
        }
    }
    shown.show(level_of(job), job.id, &notes, options_of(job), job.state == JobState::Failed);
}

/// Shows the notes of a job that the command knows only from the event of its success.
pub(crate) fn show_of_event(job: ObjectId, title: &str, notes: &[Note]) {
    let notes = CountedNote::of_job(notes, &job.to_string(), Some(title));
    SHOWN.lock().show(Level::JobOrArray, job, &notes, &OptionNames::SUBMIT, false);
}

/// Whether the attempt that stands for the job has a note of this kind.
pub fn has(job: &JobView, kind: NoteKind) -> bool {
    job.representative_attempt().is_some_and(|attempt| attempt.all_notes().iter().any(|note| note.kind == kind))
}

/// Says if a failed job ran without its directory, for commands that do not print the whole reason.
/// `parallel` prints no reason at all, so it also names the files that have stayed on the node.
pub fn show_missing_directory(job: &JobView) {
    let mut notes = of_attempt(job);
    notes.retain(|counted| {
        counted.note.kind == NoteKind::MissingDirectory || is_of_parallel(&job.spec) && counted.note.names_left_files()
    });
    SHOWN.lock().show(level_of(job), job.id, &notes, options_of(job), true);
    suggest_sync(job);
}

/// Names the option that a job has probably lacked, if it has failed by itself in an empty directory.
pub(crate) fn suggest_sync(job: &JobView) {
    static HINT: Once = Once::new();
    // Of the installed programs, `--sync` sends only those of the active environment.
    let travels = |program: &String| {
        let mut prefixes = ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().filter_map(std::env::var_os);
        program.contains('/') || prefixes.any(|prefix| Path::new(&prefix).join("bin").join(program).exists())
    };
    let is_installed = !job.spec.command.first().is_none_or(travels);
    let has_started = job.representative_attempt().is_some_and(|attempt| attempt.started_at.is_some());
    let lacks_program = is_installed && !has_started && exit_code_for_shell(job) == 127;
    let is_other_failure =
        job.state != JobState::Failed || exit_code_for_shell(job) == exit::TIMED_OUT || lacks_program;
    if has(job, NoteKind::MissingDirectory) && !is_other_failure {
        HINT.call_once(|| note("hint: --sync sends this directory with the job, and brings its results back"));
    }
}

/// Prints the withheld notes on directories that some node has. The jobs may have run on the wrong node then.
pub async fn show_withheld(session: &Session) {
    let withheld = std::mem::take(&mut SHOWN.lock().withheld);
    for counted in withheld.into_values() {
        let Ok(client) = session.client() else { return };
        let answer = client.job_checking_cwd(&counted.job).await;
        let is_nowhere = answer.is_err_and(|refusal| refusal.field.as_deref() == Some(CHECK_CWD_HEADER));
        if !is_nowhere && SHOWN.lock().printed.add(&counted) {
            note(&format!("warning: {}", line_of(&counted, &OptionNames::SUBMIT)));
        }
    }
}

/// Drops the withheld note of a job whose directory no node has, so that [`show_withheld`] need not ask.
pub fn drop_withheld(job: &JobView) {
    SHOWN.lock().withheld.retain(|_, counted| counted.job != job.shown_id());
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
pub fn lines(job: &JobView) -> Vec<String> {
    of_parts(job).iter().map(|counted| line_of(counted, options_of(job))).collect()
}

/// Returns the notes on the placement of an array, as its user should read them.
pub fn of_placement(job: &JobView) -> Vec<PlacementNote> {
    placement_notes::worded(&job.placement_notes, options_of(job))
}

/// Returns the reason of a job without the notes that [`show`] prints.
pub fn plain_reason(job: &JobView) -> &str {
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
    let Some(attempt) = job.representative_attempt() else { return Vec::new() };
    relevant(job, CountedNote::of_job(&attempt.all_notes(), &job.shown_id(), job.name.as_deref()))
}

fn of_parts(job: &JobView) -> Vec<CountedNote> {
    relevant(job, job.notes.iter().flatten().cloned().map(CountedNote::from).collect())
}

/// A task that works in another directory has only temporary files in its own one.
fn relevant(job: &JobView, mut notes: Vec<CountedNote>) -> Vec<CountedNote> {
    if enters_other_directory(&job.spec) {
        notes.retain(|counted| {
            !matches!(
                counted.note.kind.known(),
                Some(NoteKind::MissingDirectory | NoteKind::DeletedFiles | NoteKind::KeptFiles)
            )
        });
    }
    notes
}

/// The option names of the command that has submitted the job.
fn options_of(job: &JobView) -> &'static OptionNames {
    if is_of_parallel(&job.spec) { &OPTION_NAMES } else { &OptionNames::SUBMIT }
}

fn level_of(job: &JobView) -> Level {
    match job.array {
        _ if !job.spec.steps.is_empty() => Level::Flow,
        Some(_) => Level::Task,
        None => Level::JobOrArray,
    }
}

/// Returns a text such as `3f2a9c0417be.1 (count) and 2 more: killed processes ...`.
fn line_of(CountedNote { note, job, name, count, similar }: &CountedNote, options: &OptionNames) -> String {
    let mut line = job.split_once('.').map_or_else(|| short_id(job), |(array, task)| short_id(array) + "." + task);
    if let Some(name) = name {
        line += &format!(" ({})", shortened(name, 40));
    }
    if *count > 1 {
        line += &format!(" and {} more", count - 1);
    }
    line += &format!(": {}", note.sentence(options));
    if *similar > 0 {
        line += &format!(" ({similar} more with a similar note)");
    }
    line
}
