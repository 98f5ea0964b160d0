//! Stores the local files that the steps of a flow name. Their paths are relative to the file of the flow.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::settings::hooks::scripts_in;
use flockwork_model::file::{TOP, plain_path};
use flockwork_model::flow::Step;
use flockwork_model::spec::Spec;
use flockwork_workspace::input_files::{
    InputFile, LocalInputs, PROJECT, Project, ProjectKind, Stored, StoredProject, TakenOut, Task, tasks_in,
};
use serde_json::{Map, Value};

/// The local files of a step.
#[derive(Debug, Default, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Inputs {
    paths: Vec<InputFile>,
    /// The paths that the step only reads.
    data: Vec<InputFile>,
    /// The program of the step, if it may be a local file.
    program: Option<String>,
    /// The scripts of the hooks of the step and of its flow.
    scripts: Vec<String>,
}

impl Inputs {
    /// Takes `files_in` and `data` from the fields of a step. If `files_in` is a table, both name stored files, and stay.
    pub(super) fn take_from(fields: &mut Map<String, Value>) -> Result<Self, String> {
        if fields.get("files_in").is_some_and(Value::is_object) {
            return Ok(Self::default());
        }
        let mut take = |field: &str| {
            let paths = fields.remove(field).map_or(Ok(Vec::new()), serde_json::from_value::<Vec<String>>);
            let paths = paths.map_err(|_| format!("{field}: must be a list of paths, such as [\"params.csv\"]"))?;
            paths.iter().map(|path| path.parse().map_err(|why| format!("{field}: {why}"))).collect::<Result<_, _>>()
        };
        Ok(Self { paths: take("files_in")?, data: take("data")?, ..Self::default() })
    }

    /// The tasks of the step, if its paths depend on them.
    fn tasks(&self, spec: &Spec) -> Result<Vec<Task>, Failure> {
        let is_for_each_task = self.paths.iter().chain(&self.data).any(InputFile::is_for_each_task);
        if is_for_each_task { tasks_in(spec.array.as_deref()) } else { Ok(Vec::new()) }
    }

    /// Adds the local scripts of hooks, unless the step has a directory in which they run.
    pub(super) fn add_scripts(&mut self, of_flow: Vec<String>, spec: &Spec, directory: &Path) {
        let is_missing = |path: &String| {
            !path.starts_with('/') && directory.join(path).is_file() && !spec.files_in.contains_key(path)
        };
        if *self != Self::default() || spec.cwd.is_none() && spec.image.is_none() && spec.handler.is_none() {
            self.scripts = scripts_in(spec).chain(of_flow).filter(is_missing).collect();
        }
    }

    /// Adds a program such as `./train`, unless the step can find it in another way.
    pub(super) fn add_program(&mut self, program: &str, Step { spec, files_from, .. }: &Step) {
        let has_other_files = spec.cwd.is_some() || spec.image.is_some() || spec.has_input_files();
        let path = plain_path(program);
        let is_of_step = files_from.keys().any(|step| Path::new(&path).starts_with(step));
        if program.contains('/') && !has_other_files && !is_of_step {
            self.program = Some(path);
        }
    }
}

/// Stores the inputs of steps. Steps with the same inputs read them once.
#[derive(Debug)]
pub(super) struct Store<'a> {
    /// `None` for a dry run.
    client: Option<&'a Client>,
    directory: &'a Path,
    /// The stored files, with the paths at which the step gets them.
    stored: BTreeMap<(Inputs, Vec<Task>), (Stored, BTreeSet<String>)>,
    project: Option<(Project, StoredProject)>,
}

impl<'a> Store<'a> {
    pub(super) fn new(client: Option<&'a Client>, directory: &'a Path) -> Self {
        Self { client, directory, stored: BTreeMap::new(), project: None }
    }

    /// Stores the project for all steps. It lacks what the options take out, and the data of all steps.
    pub(super) async fn add_project(
        &mut self,
        mut taken_out: TakenOut,
        steps: &[(Step, Inputs)],
    ) -> Result<(), Failure> {
        for (Step { spec, .. }, inputs) in steps {
            taken_out.add(LocalInputs::scan(self.directory, &[], &inputs.data, &inputs.tasks(spec)?)?.taken_out());
        }
        let mut project = Project::scan(ProjectKind::Plain, &taken_out)?;
        project.is_cached = steps.iter().any(|(step, _)| step.spec.cache);
        let stored = project.store(self.client).await?;
        self.project = Some((project, stored));
        Ok(())
    }

    /// Stores the inputs, and adds them and the project to the spec. Fails if that makes the spec invalid.
    pub(super) async fn add_to(&mut self, spec: &mut Spec, inputs: &Inputs) -> Result<(), Failure> {
        let key = (inputs.clone(), inputs.tasks(spec)?);
        if !self.stored.contains_key(&key) {
            let mut local = LocalInputs::scan(self.directory, &inputs.paths, &inputs.data, &key.1)?;
            for program in inputs.program.iter().chain(&inputs.scripts) {
                local.add_program(self.directory, program, self.project.as_ref().map(|(project, _)| project))?;
            }
            let paths = local.taken_out().inputs.clone();
            self.stored.insert(key.clone(), (local.store(self.client).await?, paths));
        }
        let (stored, paths) = &self.stored[&key];
        spec.files_in.extend(stored.files_in.clone());
        spec.data.extend(stored.data.clone());
        if let Some((_, project)) = &mut self.project {
            if paths.contains(TOP) || spec.files_in.contains_key(PROJECT) {
                return Err(Failure::usage("--project and files_in would both fill the working directory"));
            }
            let mut without = paths.clone();
            without.extend(spec.files_in.keys().map(|name| plain_path(name)));
            spec.files_in.insert(PROJECT.to_owned(), project.directory(self.client, &without).await?);
        }
        spec.validate().map_err(|invalid| Failure::usage(invalid.to_string()))
    }
}
