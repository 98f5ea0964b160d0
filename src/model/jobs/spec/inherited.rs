//! Marks the variables that `parallel` and the Slurm commands take from the user's shell, so that nodes can withhold their values.
//!
//! - The user has not chosen these variables, and some hold passwords. So no response shows a value, and `rm` erases them.
//! - The values lie in `env`, or for a Slurm job in the `environment` of the description in its standard input.
//! - A spec without its values can neither be submitted nor run.
//!
//! Both marks are entries of `env`. So each node can start the job, and a start reads nothing but the record.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{InvalidField, Spec};

/// Holds the names of the inherited variables.
pub(super) const NAMES_VARIABLE: &str = "FLOCKWORK_INHERITED";

/// No name of a variable contains this.
const SEPARATOR: &str = "=";

/// Present if the values are missing. This further entry makes the encoded spec greater, so an erased copy of a record
/// replaces a whole one in a merge.
const WITHHELD_VARIABLE: &str = "FLOCKWORK_WITHHELD";

/// A heuristic: a variable holds a credential if a word of its name has such an end, as in `PGPASSWORD` or `HF_TOKEN`.
const CREDENTIAL_WORDS: [&str; 7] = ["CREDENTIALS", "KEY", "PASSPHRASE", "PASSWD", "PASSWORD", "SECRET", "TOKEN"];

/// Stands among the names if the value of a variable has a password. It suggests a credential like a name would.
const PASSWORD_MARK: &str = "(password)";

/// Whether the name or the value of a variable suggests a credential.
pub fn is_credential(name: &str, value: &str) -> bool {
    suggests_credential(name) || has_password(value)
}

/// A heuristic for `postgres://ana:PASSWORD@db` and `host=db password=PASSWORD`.
fn has_password(value: &str) -> bool {
    let authorities = value.split("://").skip(1).filter_map(|rest| rest.split(['/', ' ']).next());
    let mut logins = authorities.filter_map(|authority| Some(authority.rsplit_once('@')?.0));
    logins.any(|login| login.contains(':')) || value.to_ascii_lowercase().contains("password=")
}

/// Whether the name of a variable, or one in a list of names, suggests a credential.
fn suggests_credential(names: &str) -> bool {
    let names = names.to_ascii_uppercase();
    let mut words = names.split(|c: char| !c.is_ascii_alphabetic());
    words.any(|word| CREDENTIAL_WORDS.iter().any(|end| word.ends_with(end)))
}

impl Spec {
    /// Whether an inherited variable seems to hold a credential. The answer outlasts `rm`.
    pub fn inherits_credential(&self) -> bool {
        self.env.get(NAMES_VARIABLE).is_some_and(|names| suggests_credential(names))
    }

    /// Marks these variables as inherited.
    pub fn mark_inherited(&mut self, variables: &BTreeMap<String, String>) {
        let mut names: Vec<&str> = variables.keys().map(String::as_str).collect();
        if variables.values().any(|value| has_password(value)) {
            names.push(PASSWORD_MARK);
        }
        if !names.is_empty() {
            self.env.insert(NAMES_VARIABLE.to_owned(), names.join(SEPARATOR));
        }
    }

    pub fn has_inherited_values(&self) -> bool {
        self.env.contains_key(NAMES_VARIABLE) && !self.env.contains_key(WITHHELD_VARIABLE)
    }

    /// Puts `text` in the place of each inherited value.
    pub fn replace_inherited_values(&mut self, text: &str) {
        if !self.has_inherited_values() {
            return;
        }
        let names = self.env[NAMES_VARIABLE].clone();
        for name in names.split(SEPARATOR) {
            if let Some(value) = self.env.get_mut(name) {
                text.clone_into(value);
            }
        }
        if self.env.contains_key("SLURM_JOB_USER")
            && let Some(stdin) = &mut self.stdin
            && let Ok(mut description) = serde_json::from_slice::<Value>(&stdin.0)
            && let Some(environment) = description.get_mut("environment")
        {
            for name in names.split(SEPARATOR) {
                if let Some(value) = environment.get_mut(name) {
                    *value = text.into();
                }
            }
            stdin.0 = description.to_string().into_bytes();
        }
        self.env.insert(WITHHELD_VARIABLE.to_owned(), "1".to_owned());
    }

    /// Checks that the job would get the values of its inherited variables.
    ///
    /// # Errors
    /// The spec comes from a removed job, or from a response.
    pub fn check_inherited_values(&self) -> Result<(), InvalidField> {
        if self.env.contains_key(WITHHELD_VARIABLE) {
            let message = "lacks the values of the inherited variables, which `rm` erases and no response shows: run \
                           `parallel` or `sbatch` again";
            return Err(InvalidField::new("env", message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use crate::job::{Job, Seal, Submission};
    use crate::time::Timestamp;

    const DOT: Dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };

    fn batch_job() -> Spec {
        let stdin = json!({"environment": {"KEY": "hunter2", "SLURM_NTASKS": "3"}}).to_string();
        let env = json!({"PYTHONPATH": "hunter2", "SLURM_JOB_USER": "ana"});
        let mut spec: Spec = serde_json::from_value(json!({"command": ["true"], "env": env, "stdin": stdin})).unwrap();
        spec.mark_inherited(&["KEY", "PYTHONPATH"].map(|name| (name.to_owned(), "hunter2".to_owned())).into());
        spec
    }

    #[test]
    fn password_within_a_value_is_a_credential() {
        for value in ["postgres://ana:pw@db/lab", "https://a.example 'https://:pw@b.example'", "host=db Password=pw"] {
            assert!(is_credential("URL", value), "{value}");
        }
        for value in ["postgres://ana@db:5432/lab", "https://a.example:8080/@ana", "ana@db:/data", "password"] {
            assert!(!is_credential("URL", value), "{value}");
        }
    }

    #[test]
    fn only_inherited_values_are_replaced() {
        let mut spec = batch_job();
        assert!(spec.check_inherited_values().is_ok());
        assert_eq!(spec.variables().count(), 2);
        spec.replace_inherited_values("x");
        assert_eq!([&spec.env["PYTHONPATH"], &spec.env["SLURM_JOB_USER"]], ["x", "ana"]);
        let description: Value = serde_json::from_slice(&spec.stdin.as_ref().unwrap().0).unwrap();
        assert_eq!(description, json!({"environment": {"KEY": "x", "SLURM_NTASKS": "3"}}));
        assert!(spec.check_inherited_values().is_err());
    }

    #[test]
    fn no_merge_brings_erased_values_back() {
        let submission = Arc::new(Submission::new(batch_job(), Timestamp(0), NodeId(1), Vec::new()));
        let mut copies = Vec::new();
        for hour in [None, Some(1), Some(2)] {
            let seal = hour.map(|expires_hour| Box::new(Seal { expires_hour, dot: DOT, at: Timestamp(0) }.into()));
            copies.push(Job { seal, ..Job::new(ObjectId(1), Arc::clone(&submission), DOT) });
        }
        for whole in &copies {
            for mut removed in copies.clone() {
                removed.remove();
                let mut merged = whole.clone();
                merged.merge(&removed);
                removed.merge(whole);
                assert_eq!(merged, removed);
                assert!(!serde_json::to_string(merged.spec()).unwrap().contains("hunter2"));
            }
        }
    }
}
