//! Checks the fields `nodes` and `launcher`, and derives the spec that each rank runs.

use super::{Driver, InvalidField, Spec};
use crate::jobs::round::MAX_RANKS;

/// The command of a rank that only holds its resources for the processes that a launcher starts there.
const IDLE_COMMAND: [&str; 2] = ["sleep", "2147483647"];

/// Whether the program of a command starts the processes of an MPI job.
pub fn is_mpi_launcher(command: &[String]) -> bool {
    let program = command.first().and_then(|program| program.rsplit('/').next());
    program.is_some_and(|name| {
        let (launcher, maker) = name.split_once('.').unwrap_or((name, ""));
        ["mpirun", "mpiexec"].contains(&launcher) && ["", "openmpi", "mpich", "hydra"].contains(&maker)
    })
}

impl Spec {
    pub(super) fn validate_nodes(&self) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        let Some(nodes) = self.nodes else {
            return if self.launcher { wrong("launcher", "is allowed only with nodes") } else { Ok(()) };
        };
        if !(1..=MAX_RANKS).contains(&(nodes as usize)) {
            return wrong("nodes", &format!("must be from 1 to {MAX_RANKS}"));
        }
        if self.launcher && self.driver == Driver::Container {
            return wrong("launcher", "is not possible for containers: without it, each node runs the command");
        }
        if let Some(field) = self.first_set(|field| !field.allows_nodes) {
            return wrong("nodes", &format!("must be absent with {}", field.name));
        }
        let excluded = [
            (self.array.as_ref().is_some_and(|array| array.tasks_per_job() > 1), "with several tasks in each job"),
            (self.env.contains_key("FLOCKWORK_KEEP_WARM"), "in a job whose process stays for later jobs"),
            (nodes > 1 && self.require.contains_key("node"), "with the label `node`, which only one node has"),
        ];
        let found = excluded.iter().find(|(is_set, _)| *is_set);
        found.map_or(Ok(()), |(_, what)| wrong("nodes", &format!("must be absent {what}")))
    }

    /// The spec of the pods after rank 0. Only rank 0 offers services and must send heartbeats.
    pub fn of_followers(&self) -> Self {
        let spec = Self { serve: Vec::new(), heartbeat_timeout: None, keep_output: Some("0".into()), ..self.clone() };
        if !self.launcher {
            return spec;
        }
        Self { command: IDLE_COMMAND.map(str::to_owned).into(), stdin: None, timeout: None, ..spec }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn combinations_that_cannot_work_are_refused_by_field() {
        for (fields, field) in [
            (json!({"nodes": 0}), "nodes"),
            (json!({"nodes": 257}), "nodes"),
            (json!({"launcher": true}), "launcher"),
            (json!({"nodes": 2, "launcher": true, "driver": "container", "image": "a"}), "launcher"),
            (json!({"nodes": 2, "terminal": true}), "nodes"),
            (json!({"nodes": 2, "on_partition": "pause"}), "nodes"),
            (json!({"nodes": 2, "require": {"node": "a"}}), "nodes"),
            (json!({"nodes": 2, "array": {"range": "1-9", "tasks_per_job": 3}}), "nodes"),
        ] {
            let spec = Spec { command: vec!["true".into()], ..serde_json::from_value(fields.clone()).unwrap() };
            assert_eq!(spec.validate().unwrap_err().field, field, "{fields}");
        }
    }

    #[test]
    fn followers_of_a_launcher_are_idle() {
        let spec = Spec { command: vec!["mpirun".into()], nodes: Some(2), ..Spec::default() };
        assert_eq!(spec.of_followers().command, ["mpirun"]);
        let idle = Spec { launcher: true, ..spec }.of_followers();
        assert_eq!((idle.validate(), idle.kept_output_bytes(), &idle.command[0][..]), (Ok(()), Some(0), "sleep"));
    }
}
