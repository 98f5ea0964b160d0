//! `Inheritance` gives a command in another rank what a child of this process would inherit.
//!
//! - Variables that describe this node stay here. The other rank has its own.
//! - A variable that the script has removed is removed there too. Only `PATH` stays, to find the program.
//! - Each rank has its files in another directory, so a shell there puts its own paths into the values.

use std::collections::BTreeMap;
use std::io;

use rustix::fs::Mode;
use rustix::process::{Resource, getrlimit, umask};

use flockwork_model::round::{HOST_FILE_VARIABLES, INTERFACE_VARIABLES};

/// Variables that name the GPUs of a process. The values of the submitter describe another machine.
pub const DEVICE_VARIABLES: [&str; 6] = [
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "GPU_DEVICE_ORDINAL",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "ZE_AFFINITY_MASK",
];

/// The limits that all shells can set, each with its option of `ulimit` and its unit.
const LIMITS: [(Resource, char, u64); 8] = [
    (Resource::Core, 'c', 512),
    (Resource::Data, 'd', 1_024),
    (Resource::Fsize, 'f', 512),
    (Resource::Memlock, 'l', 1_024),
    (Resource::Nofile, 'n', 1),
    (Resource::Stack, 's', 1_024),
    (Resource::Cpu, 't', 1),
    (Resource::As, 'v', 1_024),
];

/// The variables with paths of a rank, each with the shell code for its value in the other rank.
const PATHS: [(&str, &str); 6] = [
    ("FLOCKWORK_TMPDIR", "$FLOCKWORK_TMPDIR"),
    ("FLOCKWORK_RANK_TMPDIR", "${FLOCKWORK_RANK_TMPDIR:-$FLOCKWORK_TMPDIR}"),
    ("FLOCKWORK_CACHE_DIR", "$FLOCKWORK_CACHE_DIR"),
    ("FLOCKWORK_CHECKPOINT_FILE", "$FLOCKWORK_CHECKPOINT_FILE"),
    ("FLOCKWORK_RESULT_FILE", "$FLOCKWORK_RESULT_FILE"),
    ("FLOCKWORK_HOSTFILE", "$FLOCKWORK_HOSTFILE"),
];

/// All fields but `env` are shell code.
#[derive(Debug)]
pub(super) struct Inheritance {
    /// The variables that need no change.
    pub(super) env: BTreeMap<String, String>,
    /// Lines that set the other variables, the umask and the limits.
    pub(super) setup: String,
    pub(super) dir: String,
    /// Executes the words after it, with the exported functions of bash. Other shells drop these from their environment.
    pub(super) exec: String,
}

impl Inheritance {
    pub(super) fn of_this_process() -> io::Result<Self> {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut all = Self::of(variables.collect(), &std::env::current_dir()?.to_string_lossy());
        // Only setting the mask returns it. This process creates no files.
        all.setup += &format!("umask {:03o}\n", umask(Mode::RWXG | Mode::RWXO).bits());
        for (resource, option, unit) in LIMITS {
            let value =
                getrlimit(resource).current.map_or_else(|| "unlimited".to_owned(), |it| (it / unit).to_string());
            all.setup += &format!("ulimit -S{option} {value} 2>/dev/null || ulimit -S{option} $(ulimit -H{option})\n");
        }
        Ok(all)
    }

    fn of(variables: BTreeMap<String, String>, dir: &str) -> Self {
        let mut paths = Vec::new();
        for (path, code) in
            PATHS.iter().filter_map(|(name, code)| Some((variables.get(*name).filter(|it| it.len() > 1)?, *code)))
        {
            paths.push((path.clone(), code));
            paths.extend(std::fs::canonicalize(path).map(|real| (real.display().to_string(), code)));
        }
        let interface = variables.get("FLOCKWORK_INTERFACE").cloned();
        let mut all = Self {
            env: BTreeMap::new(),
            setup: String::new(),
            dir: translated(dir, &paths),
            exec: "exec /usr/bin/env".to_owned(),
        };
        for name in variables.get("FLOCKWORK_INITIAL_VARIABLES").into_iter().flat_map(|names| names.split('=')) {
            if !variables.contains_key(name) && !describes_node(name) && name != "PATH" {
                all.exec += &format!(" -u {}", translated(name, &[]));
            }
        }
        all.exec += " --";
        for (name, value) in variables {
            if describes_node(&name) || INTERFACE_VARIABLES.contains(&&*name) && interface.as_ref() == Some(&value) {
                continue;
            }
            let code = translated(&value, &paths);
            if name.starts_with(|first: char| first.is_ascii_digit())
                || name.contains(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            {
                all.exec += &format!(" {}={code}", translated(&name, &[]));
            } else if code == translated(&value, &[]) {
                all.env.insert(name, value);
            } else {
                all.setup += &format!("export {name}={code}\n");
                all.setup +=
                    if name == "TMPDIR" { "[ -d \"$TMPDIR\" ] || command -p mkdir -p \"$TMPDIR\"\n" } else { "" };
            }
        }
        all
    }
}

fn describes_node(name: &str) -> bool {
    name.starts_with("FLOCKWORK_") && !name.starts_with("FLOCKWORK_SLURM_")
        || DEVICE_VARIABLES.contains(&name)
        || HOST_FILE_VARIABLES.contains(&name)
        || ["NODE_RANK", "PET_NODE_RANK", "HYDRA_HOST_FILE", "HYDRA_LAUNCHER_EXEC"].contains(&name)
}

/// Returns `text` as one word for a shell, in which each of `paths` is replaced by its code.
fn translated(mut text: &str, paths: &[(String, &str)]) -> String {
    let mut word = "'".to_owned();
    while let Some(next) = text.chars().next() {
        let ends_name = |rest: &&str| !rest.starts_with(|it: char| it.is_alphanumeric() || "_-".contains(it));
        if let Some((rest, code)) =
            paths.iter().find_map(|(path, code)| Some((text.strip_prefix(path).filter(ends_name)?, code)))
        {
            word += &format!("'\"{code}\"'");
            text = rest;
        } else {
            word += if next == '\'' { r"'\''" } else { &text[..next.len_utf8()] };
            text = &text[next.len_utf8()..];
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Returns the variables in a rank whose directory is `/w/2`.
    fn passed(variables: &str) -> String {
        let variables = format!("FLOCKWORK_TMPDIR=/w/1 FLOCKWORK_INTERFACE=eth0 CUDA_VISIBLE_DEVICES=3 {variables}");
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let Inheritance { env, setup, exec, .. } =
            Inheritance::of(pairs.map(|(name, value)| (name.into(), value.into())).collect(), "/");
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", &format!("{setup}{exec} /usr/bin/env -u PWD -u SHLVL -u _ -u FLOCKWORK_TMPDIR")]);
        let text =
            String::from_utf8(shell.env_clear().env("FLOCKWORK_TMPDIR", "/w/2").envs(env).output().unwrap().stdout)
                .unwrap();
        Vec::from_iter(BTreeSet::from_iter(text.lines())).join(" ")
    }

    #[test]
    fn values_of_the_node_stay_and_those_of_the_user_are_passed() {
        assert_eq!(passed("GLOO_SOCKET_IFNAME=eth0 PATH=/w/1/bin:/bin"), "PATH=/w/2/bin:/bin");
        assert_eq!(passed("TMPDIR=/w/10 GLOO_SOCKET_IFNAME=ib0"), "GLOO_SOCKET_IFNAME=ib0 TMPDIR=/w/10");
        assert_eq!(passed("A=-I/w/1,'$(x)' BASH_FUNC_f%%=(){}"), "A=-I/w/2,'$(x)' BASH_FUNC_f%%=(){}");
    }
}
