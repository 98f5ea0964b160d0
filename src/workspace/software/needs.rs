//! `Needs` decides from a job's command which environment and which tools travel with it.
//!
//! This is a heuristic. In a doubt, the environment travels: a needless build costs time, but the node's own packages
//! could give another result. So each word counts that names a program, as in `find -exec python`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_model::file::{check_path, plain_path};
use flockwork_model::shell::{ShellKind, possible_commands, possible_words};

use super::shell::{Shell, head_of, name_of, text_of};

/// Later words of one command are data.
const MAX_WORDS: usize = 200;

/// Words after which the program of a command is still to come.
const PREFIXES: &str = "! { do elif else if then until while command env exec nice nohup stdbuf time timeout xargs";

/// Words that run scripts or other programs, which the command need not name. A version may follow, as in `lua5.4`.
const RUNNERS: &str = "-exec -execdir R Rscript awk bun cargo cmake ctest cwltool deno gawk gmake go java julia just lua make \
    matlab mawk nawk nextflow ninja node npm npx octave parallel perl php python rake ruby snakemake tclsh xargs";

/// The beginnings of the options with which `uv run` takes other packages than usual.
const UV_CHOICES: [&str; 6] = ["--all-", "--extra", "--group", "--no-group", "--only-", "--with"];

const SCRIPT_EXTENSIONS: [&str; 9] = ["R", "bash", "jl", "nf", "pl", "py", "rb", "sh", "smk"];

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Needs {
    /// The directory of the environment.
    pub(super) prefix: Option<PathBuf>,
    pub(super) is_active: bool,
    /// Whether the command names a program of the environment by its path.
    pub(super) names_path: bool,
    /// The environment in that path, if it is relative.
    pub(super) link: Option<String>,
    /// The programs that the command takes from the environment through `PATH`.
    pub(super) programs: BTreeSet<String>,
    pub(super) tools: BTreeSet<&'static str>,
    /// Whether the command has `uv run` for the project in the current directory.
    pub(super) runs_uv_project: bool,
    /// Whether it has an option such as `--extra`, so that `.venv` does not show its packages.
    pub(super) chooses_uv_packages: bool,
    /// Whether it has `--active`, so that uv does not build the venv of the project.
    pub(super) runs_uv_active: bool,
    /// The number of words of `micromamba run -n NAME`, which the job leaves out.
    pub(super) launcher_words: usize,
    /// Whether the job comes from flockrun, which sends its own modules along.
    pub(super) brings_flockrun: bool,
}

/// What the words of a command have shown so far.
#[derive(Debug, Default)]
struct Findings {
    /// Words that name a program in an environment: the word, the environment, and whether a command begins with it.
    programs: Vec<(String, PathBuf, bool)>,
    /// Whether the command starts programs that it does not name.
    has_script: bool,
    /// Whether `uv run` has no project, and so takes an existing venv.
    runs_uv_in_venv: bool,
    /// Words such as `conda run`, which would look for an environment on the node.
    conda_switch: Option<String>,
    needs: Needs,
}

impl Needs {
    pub(super) fn of_command(shell: &Shell, command: &[String]) -> Result<Self, Failure> {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        if let Some((prefix, launcher_words)) = named_conda_environment(shell, &words) {
            return Ok(Self { prefix: Some(prefix), is_active: true, launcher_words, ..Self::default() });
        }
        let mut found = Findings::default();
        found.add_command(shell, &words);
        let Findings { programs, has_script, runs_uv_in_venv, conda_switch, mut needs } = found;
        if let Some(words) = conda_switch {
            return Err(Failure::usage(format!(
                "here, `{words}` would take an environment of the node, and not yours"
            ))
            .with_hint(format!(
                "activate your environment first and leave out `{words}`, or add --node-software if the nodes have it"
            )));
        }
        let of_variables = ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().filter_map(|name| shell.path_in(name));
        let mut active = of_variables.filter(|prefix| is_environment(prefix) && !is_conda_base(prefix));
        let started: Vec<_> = programs.iter().filter(|(_, prefix, starts)| *starts && !is_conda_base(prefix)).collect();
        if let Some(other) = started.iter().find(|other| other.1 != started[0].1) {
            let [first, second] =
                [started[0], *other].map(|(word, prefix, _)| format!("{word} from {}", prefix.display()));
            return Err(Failure::usage(format!(
                "the job needs {first} and {second}, but only one environment can travel"
            ))
            .with_hint("install both in one environment, or add --node-software if the nodes have them"));
        }
        needs.prefix = started.first().map(|(_, prefix, _)| prefix.clone());
        if needs.prefix.is_none() && (has_script || runs_uv_in_venv) {
            needs.prefix = active.next();
        }
        if needs.prefix.is_none() && runs_uv_in_venv {
            needs.prefix = Some(shell.dir.join(".venv")).filter(|prefix| is_environment(prefix));
        }
        if needs.prefix.is_none() {
            needs.prefix =
                programs.iter().map(|(_, prefix, _)| prefix).min_by_key(|prefix| is_conda_base(prefix)).cloned();
        }
        for (word, ..) in programs.iter().filter(|(_, prefix, _)| Some(prefix) == needs.prefix.as_ref()) {
            if let Some((dir, _)) = word.rsplit_once("/bin/") {
                needs.names_path = true;
                needs.link = needs.link.or(Some(plain_path(dir)).filter(|dir| check_path("", dir).is_ok()));
            } else {
                needs.programs.insert(word.clone());
            }
        }
        needs.is_active = runs_uv_in_venv || needs.prefix.as_deref().is_some_and(|prefix| is_on_path(shell, prefix));
        if has_script || needs.prefix.is_some() {
            needs
                .tools
                .extend(["uv", "pixi"].into_iter().filter(|tool| shell.dir.join(format!("{tool}.lock")).exists()));
        }
        Ok(needs)
    }

    /// The needs of a job that this Python runs.
    pub(super) fn of_interpreter(shell: &Shell, python: &Path) -> Self {
        let prefix = environment_of(&shell.dir.join(python));
        let is_active = prefix.as_deref().is_some_and(|prefix| is_on_path(shell, prefix));
        Self { prefix, is_active, names_path: true, brings_flockrun: true, ..Self::default() }
    }
}

impl Findings {
    fn add_line(&mut self, shell: &Shell, line: &str) {
        for command in line.split(['(', ')', '`']).flat_map(possible_commands) {
            self.add_command(shell, &Vec::from_iter(possible_words(command)));
        }
    }

    fn add_command(&mut self, shell: &Shell, words: &[&str]) {
        let is_prefix = |word: &&str| {
            PREFIXES.split(' ').any(|prefix| prefix == name_of(Path::new(word)))
                || word.contains('=')
                || word.starts_with(|first: char| first == '-' || first.is_ascii_digit())
        };
        let start = words.iter().position(|word| !is_prefix(word));
        for (at, word) in words.iter().copied().enumerate().take(MAX_WORDS) {
            let (name, rest) = (name_of(Path::new(word)), &words[at + 1..]);
            let starts = Some(at) == start;
            if ShellKind::of(name).is_some() {
                let mut options = rest.iter().take_while(|word| word.starts_with('-'));
                // The arguments of a line may be a further command, as with `exec "$@"`.
                if let Some(at) = options.position(|option| !option.starts_with("--") && option.contains('c')) {
                    return self.add_line(shell, &rest[at + 1..].join(" "));
                }
                self.has_script = true;
                continue;
            }
            if ["conda", "mamba", "micromamba", "$CONDA_EXE", "$MAMBA_EXE"].contains(&name)
                && let Some(verb) = rest.iter().find(|word| ["run", "activate"].contains(word))
            {
                self.conda_switch = Some(format!("{name} {verb}"));
            }
            if let Some(tool) = ["uv", "uvx", "pixi"].into_iter().find(|tool| *tool == name) {
                self.needs.tools.insert(if tool == "uvx" { "uv" } else { tool });
                if tool == "uv" && rest.contains(&"run") {
                    let has_project = shell.dir.join("pyproject.toml").exists() && !rest.contains(&"--no-project");
                    self.needs.runs_uv_project |= has_project;
                    let chooses = |word: &&str| UV_CHOICES.iter().any(|option| word.starts_with(option));
                    self.needs.chooses_uv_packages |= rest.iter().any(chooses);
                    self.needs.runs_uv_active |= rest.contains(&"--active");
                    self.runs_uv_in_venv |= !has_project || self.needs.runs_uv_active;
                }
                if tool == "uvx" || rest.contains(&"run") {
                    // The tool finds the program in an environment of its own.
                    return;
                }
                continue;
            }
            let is_unknown = word.contains('$') || word.contains('{') && word.contains('}');
            let is_function = shell.variables.contains_key(&format!("BASH_FUNC_{word}%%"));
            let stem = name.trim_end_matches(|last: char| last == '.' || last.is_ascii_digit());
            self.has_script |= is_function || RUNNERS.split(' ').any(|runner| runner == stem);
            self.has_script |= starts && (is_unknown || ["source", ".", "eval"].contains(&word));
            self.add_file(shell, word, starts);
        }
    }

    fn add_file(&mut self, shell: &Shell, word: &str, starts: bool) {
        let local = shell.dir.join(word);
        let program = if word.ends_with("/bin/activate") { Some(local.clone()) } else { shell.find_program(word) };
        // A job gets the program `flockwork` from its node.
        if let Some(prefix) = program.as_deref().and_then(environment_of).filter(|_| word != "flockwork") {
            self.programs.push((word.to_owned(), prefix, starts));
            return;
        }
        let has_extension = local.extension().is_some_and(|own| SCRIPT_EXTENSIONS.iter().any(|known| own == *known));
        self.has_script |= has_extension && local.is_file();
        let Some(program) = program.filter(|_| starts || word.contains('/')) else { return };
        let head = head_of(&program);
        let Some(line) = head.strip_prefix("#!").and_then(|script| script.lines().next()) else { return };
        let interpreter: Vec<&str> = line.split_whitespace().collect();
        // Scripts of the system, such as `gunzip`, need nothing of the user.
        let is_of_system = ["/bin", "/usr/bin", "/usr/sbin"].iter().any(|dir| program.starts_with(dir));
        self.has_script |= !is_of_system;
        self.needs.tools.extend(["uv", "pixi"].into_iter().filter(|tool| interpreter.contains(tool)));
        for word in interpreter.into_iter().skip(1).filter(|word| !["uv", "pixi"].contains(word)) {
            if let Some(prefix) = shell.find_program(word).as_deref().and_then(environment_of) {
                self.programs.push((word.to_owned(), prefix, starts));
            }
        }
    }
}

fn is_environment(dir: &Path) -> bool {
    dir.join("pyvenv.cfg").is_file() || dir.join("conda-meta").is_dir()
}

/// The environment `base` is the installation of conda itself, which keeps its downloads and the other environments.
pub(super) fn is_conda_base(prefix: &Path) -> bool {
    prefix.join("conda-meta").is_dir() && ["pkgs", "envs"].iter().any(|dir| prefix.join(dir).is_dir())
}

fn environment_of(program: &Path) -> Option<PathBuf> {
    let prefix = program.parent().filter(|dir| dir.ends_with("bin"))?.parent()?;
    is_environment(prefix).then(|| prefix.components().collect())
}

fn is_on_path(shell: &Shell, prefix: &Path) -> bool {
    shell.search_path().any(|dir| dir.canonicalize().ok() == prefix.join("bin").canonicalize().ok() && dir.exists())
}

/// Reads `micromamba run -n NAME` and its relatives. Returns the environment, and the number of these words.
fn named_conda_environment(shell: &Shell, words: &[&str]) -> Option<(PathBuf, usize)> {
    let [tool @ ("micromamba" | "mamba" | "conda"), "run", ..] = *words else { return None };
    let (mut at, mut named) = (2, None);
    while words.get(at)?.starts_with('-') {
        let (option, inline) =
            words[at].split_once('=').map_or((words[at], None), |(option, value)| (option, Some(value)));
        if ["-n", "--name", "-p", "--prefix"].contains(&option) {
            at += usize::from(inline.is_none());
            named = Some((option.contains('p'), inline.or(words.get(at).copied())?));
        } else if !["--", "--no-capture-output", "--live-stream"].contains(&option) {
            return None;
        }
        at += 1;
    }
    let (is_path, value) = named?;
    if is_path {
        let path = shell.dir.join(value);
        return is_environment(&path).then(|| (path.components().collect(), at));
    }
    let of_conda =
        shell.path_in("CONDA_EXE").and_then(|program| environment_of(&program)).filter(|_| tool != "micromamba");
    let usual = ["micromamba", ".local/share/mamba", ".conda"].map(|dir| shell.at_home(dir));
    let roots = [of_conda, shell.path_in("MAMBA_ROOT_PREFIX")].into_iter().chain(usual).flatten();
    let listed = text_of(&shell.at_home(".conda/environments.txt").unwrap_or_default());
    let relative = Path::new("envs").join(value);
    let mut candidates = roots.map(|root| root.join(&relative)).chain(listed.lines().map(PathBuf::from));
    candidates.find(|prefix| prefix.ends_with(&relative) && is_environment(prefix)).map(|prefix| (prefix, at))
}
