//! Defines what `sbatch` sends to the node that runs a job: the script, its environment and its output files.
//!
//! The job's command is `flockwork slurm batch`, and this description is its standard input. Values in the command or
//! the environment of an array would be changed: `{}` stands for the number of the task there.

use std::collections::BTreeMap;

use flockwork_model::round::INTERFACE_VARIABLES;
use flockwork_model::spec::Stdin;
use flockwork_run::pod::inheritance::DEVICE_VARIABLES;
use serde::{Deserialize, Serialize};

use super::values::EarlySignal;

/// The command of a job that `sbatch` or `srun` has submitted. Every node tells its jobs where its own program is.
pub(super) const COMMAND: [&str; 3] = ["sh", "-c", "exec \"${FLOCKWORK_PROGRAM:-flockwork}\" slurm batch"];

/// The variable that marks a job with `--no-requeue`.
pub(super) const NO_REQUEUE_VARIABLE: &str = "FLOCKWORK_SLURM_NO_REQUEUE";

/// A batch job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BatchJob {
    /// The script. Without one, `arguments` is a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) script: Option<Stdin>,
    pub(super) arguments: Vec<String>,
    /// The standard input of the command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) input: Option<Stdin>,
    /// Name of the file for standard input, with placeholders.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) input_file: Option<String>,
    /// The path of the script on the machine of the submitter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) command: Option<String>,
    /// The environment of the script, besides that of the node. `Spec::replace_inherited_values` finds it by this name.
    pub(super) environment: BTreeMap<String, String>,
    /// Name of the file for standard output, with placeholders. Without one, the node keeps the output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) output: Option<String>,
    /// Name of the file for standard error. Without one, `output` gets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    /// Whether the command gets the terminal of the job.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_terminal: bool,
    /// The number of tasks on each node, if the job has several nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tasks_on_nodes: Vec<u32>,
    /// Whether the files keep their earlier content.
    pub(super) appends: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) signal: Option<EarlySignal>,
    /// Time limit in seconds, for `signal`. The limit of the attempt replaces that of the submit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) time_limit_seconds: Option<u64>,
}

/// Variables that describe the session or the account of the submitter. The node that runs the job sets its own.
const OWN_VARIABLES: [&str; 8] = ["HOME", "USER", "LOGNAME", "SHELL", "TMPDIR", "PWD", "OLDPWD", "_"];

/// The value of `--export`: `ALL`, `NONE`, and variables as `NAME` or `NAME=VALUE`.
pub(super) struct Export<'a> {
    /// Whether the whole environment is passed on.
    pub(super) all: bool,
    entries: Vec<&'a str>,
}

impl<'a> Export<'a> {
    /// A comma within quotes belongs to its value. As in Slurm, the quotes do so too.
    pub(super) fn read(text: Option<&'a str>) -> Self {
        let mut quote = None;
        let is_separator = |character: char| {
            match quote {
                Some(open) if open == character => quote = None,
                None if matches!(character, '"' | '\'') => quote = Some(character),
                Some(_) | None => {}
            }
            character == ',' && quote.is_none()
        };
        let entries: Vec<&str> = text.unwrap_or("ALL").split(is_separator).map(str::trim).collect();
        Self { all: entries.iter().any(|entry| entry.eq_ignore_ascii_case("ALL")), entries }
    }

    /// Whether the list has this name without a value.
    pub(super) fn names(&self, name: &str) -> bool {
        self.entries.contains(&name)
    }

    /// Returns the variables that the list sets.
    pub(super) fn values(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.entries.iter().filter_map(|entry| entry.split_once('='))
    }
}

/// Returns the variables that a job gets from the submitter, by the value of `--export`. The second value says whether
/// the job also gets the `PATH` and the virtual environment of the submitter.
///
/// Variables that describe another job are left out: those of flockwork, and within a job those of Slurm.
pub(super) fn exported(
    export: Option<&str>,
    variables: impl Iterator<Item = (String, String)>,
) -> (BTreeMap<String, String>, bool) {
    let export = Export::read(export);
    let mut environment: BTreeMap<String, String> = variables.collect();
    if environment.get("FLOCKWORK_THREADS") == environment.get("OMP_NUM_THREADS") && !export.names("OMP_NUM_THREADS") {
        environment.remove("OMP_NUM_THREADS");
    }
    let is_in_job = environment.contains_key("SLURM_JOB_ID");
    let is_in_round = environment.contains_key("FLOCKWORK_RANK");
    let describes_round = |name: &str| {
        INTERFACE_VARIABLES.contains(&name)
            || ["MASTER_", "PET_", "NODE_RANK", "OMPI_MCA_", "PRTE_MCA_", "HYDRA_"]
                .iter()
                .any(|it| name.starts_with(it))
    };
    let belongs_to_submitter = |name: &str| {
        OWN_VARIABLES.contains(&name)
            || DEVICE_VARIABLES.contains(&name)
            || name == "PATH"
            || name.starts_with("FLOCKWORK_")
            || name.starts_with("SLURM_") && is_in_job
            || is_in_round && describes_round(name)
    };
    environment.retain(|name, _| export.names(name) || export.all && !belongs_to_submitter(name));
    environment.extend(export.values().map(|(name, value)| (name.to_owned(), value.to_owned())));
    (environment, export.all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_selects_variables() {
        let here = [
            ("PATH", "/bin"),
            ("HOME", "/home/ana"),
            ("A", "1"),
            ("B", "{}"),
            ("SLURM_JOB_ID", "7"),
            ("FLOCKWORK_ADDR", "x"),
            ("CUDA_VISIBLE_DEVICES", "0"),
        ];
        let names = |export| {
            let variables = here.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let (environment, has_path) = exported(export, variables);
            let text: Vec<String> = environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
            (text.join(" "), has_path)
        };
        assert_eq!(names(None), ("A=1 B={}".into(), true));
        assert_eq!(names(Some("ALL,C=2,HOME")), ("A=1 B={} C=2 HOME=/home/ana".into(), true));
        assert_eq!(names(Some("NONE")), (String::new(), false));
        assert_eq!(names(Some("B,D=a=b")), ("B={} D=a=b".into(), false));
    }
}
