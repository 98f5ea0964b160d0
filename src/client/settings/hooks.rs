//! Chooses the commands `on_failure` and `on_end` of a submit, from its options and from the settings file.
//!
//! The settings apply to work that runs unattended: one job, array, flow or schedule of `submit` or `run --detach`.

use clap::Args;
use flockwork_model::hook::Trigger;
use flockwork_model::hook::spec::script_of;
use flockwork_model::spec::Spec;
use serde_json::Value;

use crate::output::render::note;
use crate::settings::config::SettingsFile;

// The commands from one source. An empty text turns off the command of a weaker source.
#[derive(Debug, Clone, Default, Args)]
pub struct Hooks {
    /// Shell command that runs once if the job, array or flow fails. For a schedule: at the first failure, and at the
    /// recovery. Variables such as FLOCKWORK_HOOK_REASON describe the outcome
    #[arg(long, value_name = "COMMAND")]
    pub on_failure: Option<String>,
    /// Like --on-failure, after any end, and after each run of a schedule
    #[arg(long, value_name = "COMMAND")]
    pub on_end: Option<String>,
}

impl Hooks {
    /// Returns the defaults. Inside a job there are none, so a job that a hook submits causes no further hook.
    pub fn of_settings(file: &SettingsFile) -> Self {
        if std::env::var_os("FLOCKWORK_JOB_ID").is_some() {
            return Self::default();
        }
        Self { on_failure: file.on_failure.clone(), on_end: file.on_end.clone() }
    }

    /// Takes from `weaker` the commands that this source does not name.
    pub fn or(&self, weaker: &Self) -> Self {
        let either = |own: &Option<String>, other: &Option<String>| own.as_ref().or(other.as_ref()).cloned();
        Self { on_failure: either(&self.on_failure, &weaker.on_failure), on_end: either(&self.on_end, &weaker.on_end) }
    }

    /// The defaults that apply to a job. A job with `restart` takes no `on_failure`, because its crashes do not fail it.
    pub fn defaults_for(&self, has_restart: bool) -> Self {
        Self { on_failure: if has_restart { None } else { self.on_failure.clone() }, on_end: self.on_end.clone() }
    }

    /// Replaces the commands of a spec.
    pub fn set_in(&self, spec: Spec) -> Spec {
        let used = |command: &Option<String>| command.clone().filter(|command| !command.is_empty());
        Spec { on_failure: used(&self.on_failure), on_end: used(&self.on_end), ..spec }
    }

    /// The commands that run, with the names of their fields.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [(Trigger::Failure, &self.on_failure), (Trigger::End, &self.on_end)].into_iter();
        all.filter_map(|(trigger, command)| Some((trigger.field(), command.as_deref().filter(|it| !it.is_empty())?)))
    }

    /// The paths of the scripts that the commands run.
    pub fn scripts(&self) -> Vec<String> {
        self.fields().filter_map(|(_, command)| script_of(command)).collect()
    }

    /// Adds the commands to the specs that lack them, unless these are many single jobs.
    pub fn add_as_defaults(&self, specs: &mut [Value]) {
        let applies = specs.len() == 1 || specs.iter().all(|spec| spec["array"].is_object());
        let defaults = self.defaults_for(specs.iter().any(|spec| spec["restart"] == true));
        for (field, command) in defaults.fields() {
            let mut lacking = specs.iter_mut().filter(|spec| spec[field].is_null());
            if applies {
                lacking.for_each(|spec| spec[field] = command.into());
            } else if lacking.next().is_some() {
                note(&format!("{field} of the settings file is not used, because it would run for each of these jobs"));
            }
        }
    }
}

/// The paths of the scripts that the hooks of a spec run.
pub fn scripts_in(spec: &Value) -> impl Iterator<Item = String> {
    [Trigger::Failure, Trigger::End].into_iter().filter_map(|trigger| script_of(spec[trigger.field()].as_str()?))
}
