//! Warns of values that are probably a mistake, but change no result. [`doubts`](super::doubts) refuses the others.

use std::sync::Once;

use flockwork_client::jobs::advice::{SERVICE_ADVICE, is_service_without_retries};
use flockwork_client::output::render::{note, shortened, warn};
use flockwork_client::settings::process::variable;
use flockwork_client::settings::state::{StateFolder, enclosing_job};
use flockwork_model::spec::Spec;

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
    let Some(threads) = variable(NAME) else { return };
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

/// Each of a thousand specs may have such a line, so only the first gets its warning.
pub(super) fn of_bash_redirection(text: String) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| warn(text));
}
