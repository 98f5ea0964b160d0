//! Warns of values that are probably a mistake, but change no result. [`doubts`](super::doubts) refuses the others.

use std::collections::BTreeSet;
use std::sync::Once;

use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use parking_lot::Mutex;

use crate::output::render::{note, shortened};
use crate::settings::state::{StateFolder, enclosing_job};

pub(crate) const SERVICE_ADVICE: &str =
    "one crash ends this service for good. To keep it running, submit it with --restart";

pub(crate) fn is_service_without_retries(spec: &Spec) -> bool {
    !spec.serve.is_empty() && spec.retries == 0 && !spec.restart && !spec.terminal
}

/// Warns of the values of a spec.
pub(super) fn of_spec(spec: &Spec) {
    if is_service_without_retries(spec) {
        warn(SERVICE_ADVICE.to_owned());
    }
    of_thread_count(spec);
}

/// Says that `OMP_NUM_THREADS` of this shell stays here. A profile may export it, so each value gets only one note.
fn of_thread_count(spec: &Spec) {
    const NAME: &str = "OMP_NUM_THREADS";
    static NOTE: Once = Once::new();
    let Some(threads) = std::env::var(NAME).ok().filter(|value| !value.is_empty()) else { return };
    // Inside of a job, the node may have set the variable.
    let is_from_node = enclosing_job().is_some();
    let follows_from_cpus = threads == spec.cpus.millis.div_ceil(1_000).to_string();
    // The variables, the command or a step may set it.
    let is_in_spec = || serde_json::to_string(spec).is_ok_and(|json| json.contains(NAME));
    if NOTE.is_completed() || is_from_node || follows_from_cpus || is_in_spec() {
        return;
    }
    NOTE.call_once(|| {
        let variable = format!("{NAME}={}", shortened(&threads, 40));
        if StateFolder::of_user().remember_note(&variable) {
            note(&format!("jobs do not get {variable} from this shell. To pass it, add `-e {NAME}` (shown once)"));
        }
    });
}

/// Warns of a size in the settings of a node, which must start again with the options that it has remembered.
pub(crate) fn of_memory(name: &str, memory: Memory) {
    if (1..1 << 20).contains(&memory.bytes) {
        warn(format!("{name} is {memory}, because a number without a unit counts bytes; write a size such as 512MiB"));
    }
}

/// Each of a thousand specs may have such a line, so only the first gets its warning.
pub(super) fn of_bash_redirection(text: String) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| warn(text));
}

/// Prints each warning once, because many specs can have the same value.
pub(crate) fn warn(text: String) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let warning = format!("warning: {text}");
    if SHOWN.lock().insert(text) {
        note(&warning);
    }
}
