//! Collects the variables, functions, shell and umask of the caller for the tasks.
//!
//! - All values travel in `env` of the spec. Those of the caller's shell are marked as inherited, so nodes never show them.
//! - Variables that describe the caller's machine stay behind, because a task runs on another one.
//! - Nodes replace `{}` and `{#}` in values, and a spec holds only UTF-8. Values with such parts are therefore escaped, and
//!   the shell of the task restores them before the command.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_client::settings::process::variable;
use flockwork_io::procfs;
use flockwork_model::array::{has_placeholder, with_literal_braces};
use flockwork_model::shell::{ShellKind, name_of};
use flockwork_model::spec::{MAX_SPEC_BYTES, SUBMITTER_VARIABLES};

use super::fingerprint::hash_of;
use super::options::ParallelArgs;

/// Variables that describe a machine, its devices or a login on it. A name with `*` stands for all that begin with it.
const OF_MACHINE: [&str; 22] = [
    "CUDA_VISIBLE_DEVICES",
    "DBUS_SESSION_BUS_ADDRESS",
    "DISPLAY",
    "FLOCKWORK_*",
    "GPU_DEVICE_ORDINAL",
    "HIP_VISIBLE_DEVICES",
    "HOSTNAME",
    "NOTIFY_SOCKET",
    "NVIDIA_VISIBLE_DEVICES",
    "PARALLEL_JOBSLOT",
    "PARALLEL_PID",
    "PARALLEL_TMP",
    "ROCR_VISIBLE_DEVICES",
    "SSH_AGENT_PID",
    "SSH_AUTH_SOCK",
    "SSH_CLIENT",
    "SSH_CONNECTION",
    "SSH_TTY",
    "TMPDIR",
    "WAYLAND_DISPLAY",
    "XAUTHORITY",
    "XDG_RUNTIME_DIR",
];

/// Variables that name the caller's directories and account. If files are sent, the nodes need not have them.
const OF_ACCOUNT: [&str; 11] = [
    "CONDA_*",
    "HOME",
    "LD_LIBRARY_PATH",
    "LOGNAME",
    "MAMBA_*",
    "OLDPWD",
    "PIXI_*",
    "PWD",
    "PYTHONHOME",
    "USER",
    "XDG_*",
];

/// Variables that differ between two terminals or logins of one user. Tasks get them, but `--resume` does not compare them.
const OF_TERMINAL: &str = "\
    _ OLDPWD PWD SHLVL PS1 PROMPT_COMMAND ATUIN_* STARSHIP_* P9K_* _P9K_* DIRENV_* \
    TERM TERM_* TERMCAP TERMINFO COLORTERM COLORFGBG COLUMNS LINES LS_COLORS LC_TERMINAL* GPG_TTY \
    STY WINDOW TMUX* ZELLIJ* BYOBU_* \
    ALACRITTY_* GHOSTTY_* GNOME_* ITERM_* KITTY_* KONSOLE_* TERMINATOR_* TILIX_* VTE_* WEZTERM_* WT_* XTERM_* \
    VSCODE_* GIT_ASKPASS WSL_INTEROP WINDOWID WINDOWPATH SHELL_SESSION_ID SESSION_MANAGER DESKTOP_* GIO_LAUNCHED_* \
    I3SOCK SWAYSOCK XDG_ACTIVATION_TOKEN XDG_SEAT* XDG_SESSION_* XDG_VTNR KRB5CCNAME MOTD_SHOWN SUDO_COMMAND \
    INVOCATION_ID JOURNAL_STREAM MANAGERPID SYSTEMD_EXEC_PID";

/// The most bytes of all variables. The rest of a spec is for commands and their input.
const MAX_ENVIRONMENT_BYTES: usize = MAX_SPEC_BYTES / 2;

/// The beginning of the names of variables with escaped values.
const ESCAPED: &str = "PARALLEL_ESCAPED_";

/// The environment of the tasks.
#[derive(Debug, Default)]
pub(super) struct Environment {
    pub(super) shell: String,
    pub(super) variables: BTreeMap<String, String>,
    /// The names in `variables` whose values are not on the command line.
    pub(super) inherited: BTreeMap<String, String>,
    /// Shell code that restores the escaped variables. It contains no values.
    pub(super) prelude: String,
    /// Leaves out the variables of the terminal, unless the command line names them.
    pub(super) variables_hash: u64,
}

impl Environment {
    /// Reads the environment of this process. `command` is the text of the command.
    pub(super) fn of_caller(args: &ParallelArgs, command: &str) -> Result<Self, Failure> {
        let (assigned, named): (Vec<_>, Vec<_>) = args.env.iter().partition(|text| text.contains('='));
        let named: Vec<&str> = named.iter().flat_map(|names| names.split(',')).collect();
        let mut values: BTreeMap<String, OsString> = BTreeMap::new();
        let is_remote = args.project_kind().is_some() || args.has_own_dirs();
        let is_of_machine = |name: &str| is_of_machine(name) || is_remote && is_among(&OF_ACCOUNT, name);
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            let is_named = named.contains(&name.as_str());
            // These reach the task through `submitter_env`, so that the node can add its own directories.
            if is_named || !(is_of_machine(&name) || SUBMITTER_VARIABLES.contains(&name.as_str())) {
                values.insert(name, value);
            } else if is_of_machine(&name) && is_surprising(&name, command) {
                note(&format!(
                    "warning: {name} belongs to this machine, so the tasks do not get its value; --env {name} passes it"
                ));
            }
        }
        // The number of threads that a node has set is meant for the enclosing job only.
        let is_wanted = named.contains(&"OMP_NUM_THREADS") || uses(command, "OMP_NUM_THREADS");
        if !is_wanted && values.get("OMP_NUM_THREADS") == std::env::var_os("FLOCKWORK_THREADS").as_ref() {
            values.remove("OMP_NUM_THREADS");
        }
        let assigned = assigned.iter().filter_map(|text| text.split_once('='));
        let assigned = assigned.chain(args.tmpdir.as_deref().map(|dir| ("TMPDIR", dir)));
        values.extend(assigned.clone().map(|(name, value)| (name.to_owned(), value.into())));
        let of_terminal: Vec<&str> = OF_TERMINAL.split(' ').collect();
        let is_asked_for = |name: &str| {
            named.contains(&name)
                || args.env.iter().any(|text| text.split('=').next() == Some(name))
                || uses(command, name)
        };
        let compared = values.iter().filter(|(name, _)| !is_among(&of_terminal, name) || is_asked_for(name));
        let variables_hash = hash_of(compared.collect::<Vec<_>>());
        let mut environment = Self { shell: shell(), variables_hash, ..Self::default() };
        values.into_iter().for_each(|(name, value)| environment.add(name, value.into_vec()));
        environment.check_size()?;
        environment.inherited = environment.variables.clone();
        environment.inherited.retain(|name, _| assigned.clone().all(|(own, _)| own != name));
        Ok(environment)
    }

    pub(super) fn has_posix_shell(&self) -> bool {
        matches!(ShellKind::of(&self.shell), Some(ShellKind::Common | ShellKind::Rare))
    }

    fn add(&mut self, name: String, value: Vec<u8>) {
        let text = str::from_utf8(&value).ok().filter(|_| !has_placeholder(&name));
        if let Some(text) = text.filter(|text| !has_placeholder(text)) {
            self.variables.insert(name, text.to_owned());
            return;
        }
        // Nodes recognize a credential by the words of its name.
        let letters = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let holder = format!("{ESCAPED}{}_{letters}", self.variables.len());
        let decoded = format!("$(printf '%b;' \"${holder}\")");
        let function = name.strip_prefix("BASH_FUNC_").and_then(|rest| rest.strip_suffix("%%"));
        let is_name = |name: &str, others: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
            name.chars().all(is_allowed) && name.starts_with(|c: char| !c.is_ascii_digit())
        };
        // The semicolon keeps the line ends at the end of a value.
        let restore = match function {
            Some(function) if name_of(&self.shell) == "bash" && is_name(function, "_-.:") => {
                format!("eval \"{function} {decoded}\"; export -f {function}")
            }
            None if self.has_posix_shell() && is_name(&name, "_") => {
                format!("{holder}={decoded}; export {name}=\"${{{holder}%;}}\"")
            }
            Some(_) | None => {
                match text.filter(|text| !has_placeholder(&text.replace("{}", " "))) {
                    Some(text) => drop(self.variables.insert(name, with_literal_braces(text))),
                    None => note(&format!("warning: the tasks do not get {name}: it has {{#}}, or is not UTF-8")),
                }
                return;
            }
        };
        self.prelude.push_str(&format!("{restore}; unset {holder}; "));
        self.variables.insert(holder, escaped(&value));
    }

    fn check_size(&self) -> Result<(), Failure> {
        let bytes = serde_json::to_string(&self.variables)?.len();
        let largest = self.variables.iter().max_by_key(|(_, value)| value.len());
        match largest.filter(|_| bytes > MAX_ENVIRONMENT_BYTES) {
            None => Ok(()),
            Some((name, _)) => Err(Failure::usage(format!(
                "the exported variables have {} KiB, and tasks can get {} KiB; the largest is {name}",
                bytes.div_ceil(1 << 10),
                MAX_ENVIRONMENT_BYTES >> 10
            ))
            .with_hint(format!("leave some out: env -u {name} flockwork parallel ..."))),
        }
    }
}

/// Whether the variable of a task with this name can be an exported function.
pub(super) fn may_hold_function(name: &str) -> bool {
    name.starts_with("BASH_FUNC_") || name.starts_with(ESCAPED)
}

fn is_of_machine(name: &str) -> bool {
    is_among(&OF_MACHINE, name)
}

fn is_among(names: &[&str], name: &str) -> bool {
    names.iter().any(|known| known.strip_suffix('*').map_or(name == *known, |start| name.starts_with(start)))
}

/// Whether the command names a variable whose value it may expect. Nodes set their own variables for each task.
fn is_surprising(name: &str, command: &str) -> bool {
    uses(command, name) && !name.starts_with("FLOCKWORK_") && !name.starts_with("PARALLEL_")
}

fn uses(command: &str, variable: &str) -> bool {
    ["$", "${"].iter().any(|sign| command.contains(&format!("{sign}{variable}")))
}

/// Returns a value as `printf %b` reads it, without an opening brace.
fn escaped(value: &[u8]) -> String {
    let is_plain = |byte: u8| byte.is_ascii() && byte != b'{' && byte != b'\\';
    let text_of = |byte: &u8| if is_plain(*byte) { char::from(*byte).to_string() } else { format!("\\0{byte:03o}") };
    value.iter().map(text_of).collect()
}

/// Returns `PARALLEL_SHELL`, else the shell that has started this process, else `SHELL`.
fn shell() -> String {
    variable("PARALLEL_SHELL").or_else(parent_shell).or_else(|| variable("SHELL")).unwrap_or_else(|| "/bin/sh".into())
}

/// Finds the nearest shell among the ancestors of this process, and returns the program with its name in `PATH`.
fn parent_shell() -> Option<String> {
    let name = procfs::ancestors(rustix::process::getppid()?).find_map(|process| {
        let words = procfs::read(process, "cmdline")?;
        let program = words.split('\0').next()?;
        // The name of a login shell begins with a dash.
        let name = name_of(program).trim_start_matches('-');
        ShellKind::of(name).and(Some(name.to_owned()))
    })?;
    let path = std::env::var("PATH").ok()?;
    path.split(':').map(|dir| format!("{dir}/{name}")).find(|file| file.starts_with('/') && Path::new(file).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_restores_values_that_nodes_would_change() {
        let value = b"{} {#} {braces} \\n \xff %s;\n\n";
        let mut environment = Environment { shell: "/bin/sh".into(), ..Environment::default() };
        environment.add("ODD".into(), value.to_vec());
        assert!(!environment.variables.values().chain([&environment.prelude]).any(|text| has_placeholder(text)));
        let mut shell = std::process::Command::new("/bin/sh");
        shell.envs(&environment.variables).args(["-c", &format!("{}printf %s \"$ODD\"", environment.prelude)]);
        assert_eq!(shell.output().unwrap().stdout, value);
    }
}
