//! Checks the fields of a spec, and the rules between them.

use std::time::Duration;

use super::{
    Driver, InvalidField, MAX_DURATION, MAX_NAME_BYTES, OnPartition, Pull, SUBMITTER_VARIABLES, Spec, check_user,
};
use crate::config::MIN_RETENTION;
use crate::dependency::MAX_DEPENDENCIES;
use crate::file::{TOP, check_path};
use crate::gpu::MAX_GPUS;
use crate::resources::invalid_named_resources;
use crate::roster::{Role, check_secret_name};
use crate::timeouts::MAX_EXCLUSIVE_STOP_GRACE;
use crate::{array, flow, hook, schedule, service};

/// The maximum length of all patterns in `files_out`. Comparing files with long patterns needs much memory.
const MAX_PATTERNS_BYTES: usize = 16 << 10;

/// The maximum number of entries in `files_in` and in `files_out`.
const MAX_FILES: usize = 1_000;
/// The longest `stop_grace`. Urgent jobs and the owner of a desktop wait for this time.
const MAX_STOP_GRACE: Duration = Duration::from_secs(3_600);

impl Spec {
    fn validate_checkpoint(&self, path: &str) -> Result<(), InvalidField> {
        let wrong = |message: &str| Err(InvalidField::new("checkpoint", message));
        if path == TOP {
            return wrong("must name a file or a directory within the working directory, and not all of it");
        }
        check_path("checkpoint", path)?;
        if self.cwd.is_some() {
            return wrong("must be absent with cwd: the path lies in a directory that belongs to the job alone");
        }
        if self.driver == Driver::Handler {
            return wrong("must be absent with \"driver\": \"handler\", which sends its checkpoints itself");
        }
        if self.array.as_ref().is_some_and(|array| array.tasks_per_job.is_some()) {
            return wrong("must be absent with tasks_per_job, whose checkpoint counts the finished tasks");
        }
        let (path, data) = (std::path::Path::new(path), self.data.iter().map(std::path::Path::new));
        if data.into_iter().any(|data| path.starts_with(data) || data.starts_with(path)) {
            return wrong("must not overlap with data, which is read-only");
        }
        Ok(())
    }

    /// Checks everything that can be checked without knowing the cluster.
    ///
    /// # Errors
    /// The first invalid field, with its allowed values.
    pub fn validate(&self) -> Result<(), InvalidField> {
        if !self.unknown.is_empty() {
            // A newer node has checked this spec, by rules that this version does not know. This node only stores the
            // job.
            return Ok(());
        }
        crate::saved_work::validate(self)?;
        if !self.steps.is_empty() {
            return flow::validate(self);
        }
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        match self.driver {
            Driver::Process => {
                if self.command.is_empty() && self.handler.is_some() {
                    return wrong("command", "must name a program; to run `handler`, set `driver` to \"handler\"");
                }
                if self.command.first().is_none_or(String::is_empty) {
                    return wrong("command", "must name a program, for instance [\"echo\", \"hi\"]");
                }
                if self.handler.is_some() || self.payload.is_some() {
                    return wrong("handler", "is allowed only with \"driver\": \"handler\", and so is payload");
                }
            }
            Driver::Container => {
                let image = self.image.as_deref().unwrap_or_default();
                if image.is_empty() || image.len() > 512 || !image.bytes().all(|byte| byte.is_ascii_graphic()) {
                    return wrong("image", "must name the image to run, for instance \"debian:bookworm-slim\"");
                }
                if self.command.first().is_some_and(String::is_empty) {
                    return wrong(
                        "command",
                        "must name a program of the image, or be absent to run the image's own command",
                    );
                }
                if self.handler.is_some() || self.payload.is_some() {
                    return wrong("handler", "is allowed only with \"driver\": \"handler\", and so is payload");
                }
                if self.umask.is_some() {
                    return wrong(
                        "umask",
                        "is allowed only with \"driver\": \"process\", because Docker cannot set it",
                    );
                }
            }
            Driver::Handler => {
                if self.handler.as_ref().is_none_or(String::is_empty) {
                    return wrong("handler", "must name the function to run");
                }
                if !self.command.is_empty() {
                    return wrong("command", "must be absent with \"driver\": \"handler\"");
                }
            }
        }
        if self.driver != Driver::Container && (self.image.is_some() || self.pull != Pull::default()) {
            return wrong("image", "is allowed only with \"driver\": \"container\", and so is pull");
        }
        if self.command.iter().any(|argument| argument.contains('\0')) {
            return wrong("command", "must not contain a NUL character");
        }
        for (name, value) in &self.env {
            if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
                return wrong("env", "must have names without '=' that are not empty, and no NUL character");
            }
        }
        if self.cwd.as_ref().is_some_and(|cwd| !cwd.starts_with('/') || cwd.contains('\0')) {
            return wrong("cwd", "must be an absolute path, because the job may run on any node");
        }
        if self.cwd_optional && (self.cwd.is_none() || self.driver != Driver::Process) {
            return wrong("cwd_optional", "is allowed only with cwd and \"driver\": \"process\"");
        }
        if !self.submitter_env.is_empty() && self.driver != Driver::Process {
            return wrong("submitter_env", "is allowed only with \"driver\": \"process\"");
        }
        if !self.submitter_env.keys().all(|name| SUBMITTER_VARIABLES.contains(&name.as_str())) {
            return wrong("submitter_env", "must hold only PATH, VIRTUAL_ENV and CONDA_PREFIX; others go into env");
        }
        if self.submitter_env.values().any(|value| value.contains('\0')) {
            return wrong("submitter_env", "must not contain a NUL character");
        }
        if let Some(Err(message)) = self.user.as_deref().map(check_user) {
            return Err(InvalidField::new("user", message));
        }
        for name in &self.secrets {
            check_secret_name(name).map_err(|message| InvalidField::new("secrets", message))?;
            if self.env.contains_key(name) {
                return wrong("secrets", "must not contain a name that env has, too");
            }
        }
        if self.api == Some(Role::Admin) {
            return wrong("api", "must be read or submit");
        }
        if self.driver == Driver::Handler && (self.api.is_some() || !self.secrets.is_empty()) {
            return wrong("secrets", "must be absent with \"driver\": \"handler\", and so must api");
        }
        if self.umask.is_some() && self.umask_bits().is_none() {
            return wrong("umask", "must be up to four octal digits, for instance 027");
        }
        if self.driver == Driver::Handler && (self.user.is_some() || self.umask.is_some() || !self.limits.is_empty()) {
            return wrong(
                "limits",
                "must be absent with \"driver\": \"handler\", as user and umask: a handler runs inside its node",
            );
        }
        if self.name.as_ref().is_some_and(|name| name.is_empty() || name.len() > MAX_NAME_BYTES) {
            return wrong("name", "must have 1 to 256 bytes");
        }
        if self.key.as_ref().is_some_and(|key| key.is_empty() || key.len() > 256) {
            return wrong("key", "must have 1 to 256 bytes");
        }
        if self.slots == 0 {
            return wrong("slots", "must be 1 or more");
        }
        if self.retries > 1_000_000 {
            return wrong("retries", "must be at most 1000000");
        }
        for (field, value) in [
            ("timeout", self.timeout),
            ("heartbeat_timeout", self.heartbeat_timeout),
            ("queue_timeout", self.queue_timeout),
            ("total_timeout", self.total_timeout),
        ] {
            if value.is_some_and(|timeout| timeout.is_zero()) {
                return wrong(field, "must be longer than zero");
            }
        }
        for (field, value) in [
            ("timeout", self.timeout),
            ("heartbeat_timeout", self.heartbeat_timeout),
            ("queue_timeout", self.queue_timeout),
            ("total_timeout", self.total_timeout),
            ("lost_after", self.lost_after),
            ("delay", self.delay),
            ("ttl", self.ttl),
            ("backoff.initial", Some(self.backoff.initial)),
            ("backoff.max", Some(self.backoff.max)),
        ] {
            if value.is_some_and(|duration| duration > MAX_DURATION) {
                return wrong(field, "must be at most 100 years");
            }
        }
        if self.ttl.is_some_and(|ttl| ttl < MIN_RETENTION) {
            return wrong("ttl", "must be at least 10m, because a delayed copy could otherwise start the job again");
        }
        if self.no_retry_on.iter().any(|code| !(0..=255).contains(code)) {
            return wrong("no_retry_on", "must contain exit codes from 0 to 255");
        }
        if !(1.0..=1_000.0).contains(&self.backoff.factor) {
            return wrong("backoff.factor", "must be from 1 to 1000");
        }
        if let Some(queue) = &self.queue {
            queue.validate()?;
        }
        if self.cache && (self.schedule.is_some() || !self.serve.is_empty()) {
            return wrong("cache", "must be absent in a schedule or a service, because they must run each time");
        }
        self.validate_restart()?;
        self.validate_sharing()?;
        self.validate_terminal()?;
        self.validate_nodes()?;
        self.validate_resources()?;
        self.validate_files()?;
        self.validate_software()?;
        if self.after.len() > MAX_DEPENDENCIES {
            return Err(InvalidField::new("after", format!("must name at most {MAX_DEPENDENCIES} jobs")));
        }
        hook::spec::validate(self)?;
        service::validate(&self.serve)?;
        schedule::validate(self)?;
        array::validate(self)
    }

    /// Checks whether the patterns in `files_out` can be read. [`validate`](Self::validate) leaves this out, because it
    /// takes too long for the loop of a node.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn validate_patterns(&self) -> Result<(), InvalidField> {
        self.files_out.iter().try_for_each(|pattern| match globset::Glob::new(pattern) {
            Ok(_) => Ok(()),
            Err(error) => Err(InvalidField::new("files_out", error.to_string())),
        })
    }

    fn validate_restart(&self) -> Result<(), InvalidField> {
        if !self.restart {
            return Ok(());
        }
        let no_limit = "which starts the job again after any end: leave out one of the two";
        let no_end = "because it needs a job that ends: leave out one of the two";
        let excluded = [
            ("retries", self.retries > 0, no_limit),
            ("lost_limit", self.lost_limit != Self::default().lost_limit, no_limit),
            ("no_retry_on", !self.no_retry_on.is_empty(), no_limit),
            (
                "on_failure",
                self.on_failure.is_some(),
                "because a crash does not fail the job: on_end runs when it ends",
            ),
            ("cache", self.cache, no_end),
            ("halt", self.halt.is_some(), no_end),
            ("parallel", self.parallel.is_some(), no_end),
            ("array.tasks_per_job", self.array.as_ref().is_some_and(|array| array.tasks_per_job() > 1), no_end),
        ];
        if let Some((field, _, why)) = excluded.into_iter().find(|(_, is_set, _)| *is_set) {
            return Err(InvalidField::new(field, format!("must be absent with restart, {why}")));
        }
        if self.schedule.is_some() {
            let message = "must be absent in a schedule, because a run would never end: use retries for failed runs";
            return Err(InvalidField::new("restart", message));
        }
        Ok(())
    }

    fn validate_sharing(&self) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        if self.gpu_memory.is_some() && self.gpus.millis == 0 {
            return wrong("gpu_memory", "needs gpus above 0");
        }
        if self.stop_grace > Some(MAX_STOP_GRACE) {
            return wrong("stop_grace", "must be at most 1h");
        }
        if self.on_partition == OnPartition::Pause && self.stop_grace > Some(MAX_EXCLUSIVE_STOP_GRACE) {
            return wrong(
                "stop_grace",
                "must be at most 5s with on_partition pause, because the job may then start elsewhere",
            );
        }
        if self.hold && self.schedule.is_some() {
            return wrong("hold", "must be absent in a schedule: submit the schedule, and then pause it");
        }
        if self.hold && self.queue.as_ref().is_some_and(|queue| queue.for_all) {
            return wrong("hold", "must be absent in the setting of a queue");
        }
        Ok(())
    }

    fn validate_terminal(&self) -> Result<(), InvalidField> {
        if !self.terminal {
            return Ok(());
        }
        let excluded = [
            ("array", self.array.is_some()),
            ("schedule", self.schedule.is_some()),
            ("restart", self.restart),
            ("retries", self.retries > 0),
            ("preemptible", self.preemptible),
            ("cache", self.cache),
            ("keep_output", self.keep_output.is_some()),
            ("handler", self.driver == Driver::Handler),
            ("stdin", self.driver == Driver::Container && self.stdin.is_some()),
        ];
        let message = "must be absent with a terminal, because such a job runs once, for one client";
        excluded.iter().find(|(_, is_set)| *is_set).map_or(Ok(()), |(field, _)| Err(InvalidField::new(*field, message)))
    }

    fn validate_resources(&self) -> Result<(), InvalidField> {
        if self.gpus.millis > 1_000 && !self.gpus.millis.is_multiple_of(1_000) {
            let message = "must be a whole number if it is above 1: a job gets whole GPUs, or a part of one";
            return Err(InvalidField::new("gpus", message));
        }
        if self.gpus.millis as usize > MAX_GPUS * 1_000 {
            return Err(InvalidField::new("gpus", format!("must be at most {MAX_GPUS}, the maximum of a node")));
        }
        invalid_named_resources(&self.resources).map_or(Ok(()), |wrong| Err(InvalidField::new("resources", wrong)))
    }

    fn validate_files(&self) -> Result<(), InvalidField> {
        let wrong = |field: &str, message: &str| Err(InvalidField::new(field, message));
        if self.kept_output_bytes().is_none() {
            return wrong("keep_output", "must be a size such as 10MiB, or all");
        }
        if self.driver == Driver::Handler && (self.has_input_files() || !self.files_out.is_empty()) {
            return wrong("files_in", "must be absent with \"driver\": \"handler\", and so must files_out");
        }
        if self.has_input_files() && self.cwd.is_some() {
            return wrong("files_in", "must be absent with cwd: the job finds its files in a directory of its own");
        }
        if let Some(path) = &self.checkpoint {
            self.validate_checkpoint(path)?;
        }
        if self.sync && self.schedule.is_some() {
            return wrong("sync", "must be absent in a schedule, because each run would get today's files");
        }
        if self.sync && !self.files_in.contains_key("./") {
            return wrong("sync", "needs a project, which is the entry `./` in files_in");
        }
        if self.files_in.len() > MAX_FILES || self.files_out.len() > MAX_FILES {
            let message = format!("must have at most {MAX_FILES} entries; a stored directory counts as one");
            return Err(InvalidField::new("files_in", message));
        }
        let mut paths = self.files_in.keys().map(|path| path.strip_suffix('/').unwrap_or(path));
        paths.try_for_each(|path| if path == TOP { Ok(()) } else { check_path("files_in", path) })?;
        if let Some(path) = self.data.iter().find(|path| !self.files_in.contains_key(*path)) {
            return wrong("data", &format!("must have only paths that are in files_in, but `{path}` is not"));
        }
        if self.data.iter().any(|path| path.strip_suffix('/').unwrap_or(path) == TOP) {
            return wrong("data", "must not be the working directory itself, because the job writes there");
        }
        self.files_from.keys().try_for_each(|path| check_path("files_from", path))?;
        let groups = &self.source_groups;
        if !groups.is_empty() && groups.len().max(self.sources().count()) > crate::dependency::MAX_DEPENDENCIES {
            return wrong("source_groups", "must stand for at most 1000 jobs");
        }
        if !self.sources().all(|job| self.after.iter().any(|after| after.job == job)) {
            return wrong("files_from", "must name only jobs that are in `after`, because their files must exist");
        }
        if self.files_out.iter().map(String::len).sum::<usize>() > MAX_PATTERNS_BYTES {
            return wrong("files_out", "must have at most 16 KiB: use patterns such as *.png, or a whole directory");
        }
        self.files_out.iter().try_for_each(|pattern| check_path("files_out", pattern))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::resources::Gpus;
    use crate::spec::Backoff;

    fn echo() -> Spec {
        Spec { command: vec!["echo".into(), "hi".into()], ..Spec::default() }
    }

    #[track_caller]
    fn refused_field(spec: &Spec) -> String {
        spec.validate().unwrap_err().field
    }

    #[test]
    fn invalid_spec_is_refused_by_field() {
        assert_eq!(echo().validate(), Ok(()));
        assert_eq!(refused_field(&Spec::default()), "command");
        assert_eq!(refused_field(&Spec { data: ["corpus".into()].into(), ..echo() }), "data");
        assert_eq!(refused_field(&Spec { slots: 0, ..echo() }), "slots");
        assert_eq!(refused_field(&Spec { timeout: Some(Duration::ZERO), ..echo() }), "timeout");
        assert_eq!(refused_field(&Spec { cwd: Some("here".into()), ..echo() }), "cwd");
        assert_eq!(refused_field(&Spec { cwd_optional: true, ..echo() }), "cwd_optional");
        let submitter_env = [("HOME".into(), "/root".into())].into();
        assert_eq!(refused_field(&Spec { submitter_env, ..echo() }), "submitter_env");
        assert_eq!(refused_field(&Spec { env: [("a=b".into(), String::new())].into(), ..echo() }), "env");
        assert_eq!(refused_field(&Spec { driver: Driver::Handler, ..echo() }), "handler");
        assert_eq!(refused_field(&Spec { driver: Driver::Container, ..echo() }), "image");
        assert_eq!(refused_field(&Spec { image: Some("box:1".into()), ..echo() }), "image");
        assert_eq!(refused_field(&Spec { pull: Pull::Never, ..echo() }), "image");
        let boxed = Spec { driver: Driver::Container, image: Some("box:1".into()), ..echo() };
        assert_eq!(boxed.validate(), Ok(()));
        assert_eq!(Spec { command: Vec::new(), ..boxed.clone() }.validate(), Ok(()), "the image has a command");
        assert_eq!(refused_field(&Spec { umask: Some("027".into()), ..boxed.clone() }), "umask");
        assert_eq!(refused_field(&Spec { image: Some("a box".into()), ..boxed }), "image");
        let backoff = Backoff { factor: f64::NAN, ..Backoff::default() };
        assert_eq!(refused_field(&Spec { backoff, ..echo() }), "backoff.factor");
    }

    #[test]
    fn restart_is_refused_with_limits_and_with_options_that_need_an_end() {
        use serde_json::json;
        let spec = |mut fields: serde_json::Value| {
            (fields["command"], fields["restart"]) = (json!(["server"]), json!(true));
            serde_json::from_value::<Spec>(fields).unwrap()
        };
        for (fields, field) in [
            (json!({"retries": 1}), "retries"),
            (json!({"lost_limit": 0}), "lost_limit"),
            (json!({"no_retry_on": [2]}), "no_retry_on"),
            (json!({"on_failure": "true"}), "on_failure"),
            (json!({"cache": true}), "cache"),
            (json!({"array": {"range": "1-4"}, "halt": "now,fail=1"}), "halt"),
            (json!({"array": {"range": "1-4"}, "parallel": 1}), "parallel"),
            (json!({"array": {"range": "1-4", "tasks_per_job": 2}}), "array.tasks_per_job"),
            (json!({"schedule": {"every": "1h"}}), "restart"),
            (json!({"terminal": true}), "restart"),
        ] {
            assert_eq!(refused_field(&spec(fields)), field);
        }
        let allowed =
            json!({"array": {"range": "1-4"}, "nodes": 2, "timeout": "1h", "total_timeout": "1d", "on_end": "true"});
        assert_eq!(spec(allowed).validate(), Ok(()));
    }

    #[test]
    fn job_gets_whole_gpus_or_a_part_of_one() {
        for (millis, is_valid) in [(0, true), (500, true), (2_000, true), (1_500, false), (65_000, false)] {
            assert_eq!(Spec { gpus: Gpus { millis }, ..echo() }.validate().is_ok(), is_valid, "{millis}");
        }
        assert_eq!(refused_field(&Spec { resources: [("License".into(), 1)].into(), ..echo() }), "resources");
    }
}
