//! Chooses the commands `on_failure` and `on_end` of a submit, from its options and from the settings file.
//!
//! The settings apply to work that runs unattended: one job, array, flow or schedule of `submit` or `run --detach`.

use clap::Args;
use flockwork_model::hook::Trigger;
use flockwork_model::hook::spec::script_of;
use flockwork_model::spec::Spec;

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

    /// Replaces the commands of a spec.
    pub fn set_in(&self, spec: Spec) -> Spec {
        let used = |command: &Option<String>| command.clone().filter(|command| !command.is_empty());
        Spec { on_failure: used(&self.on_failure), on_end: used(&self.on_end), ..spec }
    }

    /// The paths of the scripts that the commands run.
    pub fn scripts(&self) -> Vec<String> {
        self.on_failure.iter().chain(&self.on_end).filter_map(|command| script_of(command)).collect()
    }

    /// Adds the commands to the specs that lack them, unless these are many single jobs.
    pub fn add_as_defaults(&self, specs: &mut [Spec]) {
        let applies = specs.len() == 1 || specs.iter().all(|spec| spec.array.is_some());
        let mut defaults = self.set_in(Spec::default());
        // A job with `restart` takes no `on_failure`, because its crashes do not fail it.
        if specs.iter().any(|spec| spec.restart) {
            defaults.on_failure = None;
        }
        if applies {
            for spec in specs {
                spec.on_failure = spec.on_failure.take().or(defaults.on_failure.clone());
                spec.on_end = spec.on_end.take().or(defaults.on_end.clone());
            }
            return;
        }
        for (trigger, _) in hooks_of(&defaults) {
            if specs.iter().any(|spec| trigger.command(spec).is_none()) {
                let field = trigger.field();
                note(&format!("{field} of the settings file is not used, because it would run for each of these jobs"));
            }
        }
    }
}

/// The hooks that a spec has, with their commands.
pub fn hooks_of(spec: &Spec) -> impl Iterator<Item = (Trigger, &str)> {
    Trigger::ALL.into_iter().filter_map(|trigger| Some((trigger, trigger.command(spec)?)))
}

/// The paths of the scripts that the hooks of a spec run.
pub fn scripts_in(spec: &Spec) -> impl Iterator<Item = String> {
    hooks_of(spec).filter_map(|(_, command)| script_of(command))
}
