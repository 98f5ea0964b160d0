//! Reads settings for all commands: from a flag, else an environment variable, else the settings file, else the
//! default. For a node, the options of its last start come before the default.
//!
//! The file is TOML, `~/.config/flockwork/config.toml` unless `--config` or FLOCKWORK_CONFIG names another:
//!
//! ```toml
//! addr = ["10.0.0.5:7070", "10.0.0.6:7070"]   # nodes that commands talk to
//! output = "table"
//!
//! [node]                                      # settings of `flockwork node`
//! data_dir = "/var/lib/flockwork"
//! seeds = ["10.0.0.6:7071"]
//! labels = { disk = "ssd" }
//!
//! [node.timing]                               # rarely needed: the profile sets all of them
//! probe_interval = "1s"
//! ```
//!
//! - An unknown setting is an error, because it is most likely misspelt.
//! - Every value has its source, which `flockwork config show` prints.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use flockwork_io::node_options::DEFAULT_HTTP_PORT;
use flockwork_model::config::{Profile, Timing};
use serde::{Deserialize, Serialize};

use super::login::Login;
use super::node::NodeTable;
use super::state::{StateFolder, user_folder};
use super::text::{self, one_line};
use crate::output::error::Failure;
use crate::output::render::{OutputForm, note};

/// The settings file.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SettingsFile {
    pub(crate) addr: Option<OneOrMany>,
    pub output: Option<OutputForm>,
    pub on_failure: Option<String>,
    pub on_end: Option<String>,
    pub(crate) node_software: Option<bool>,
    pub node: NodeTable,
}

/// `addr = "a,b"` or `addr = ["a", "b"]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged, expecting = "an address, or a list of addresses")]
pub(crate) enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

impl OneOrMany {
    fn into_list(self) -> Vec<String> {
        match self {
            Self::One(text) => text.split(',').map(|part| part.trim().to_owned()).collect(),
            Self::Many(list) => list,
        }
    }
}

/// The source of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    Flag,
    Environment,
    File,
    /// An earlier start of the node.
    Remembered,
    Default,
    /// The cluster that `flockwork up` runs now.
    LocalCluster,
    /// The token, which contains addresses.
    Login,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Remembered => "remembered",
            Self::Default => "default",
            Self::LocalCluster => "running local cluster",
            Self::Login => "login",
        })
    }
}

/// A value and its source.
#[derive(Debug, Clone, PartialEq)]
pub struct Setting<T> {
    pub value: T,
    pub source: Source,
}

impl<T> Setting<T> {
    /// Changes the value, and keeps the source.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Setting<U> {
        Setting { value: change(self.value), source: self.source }
    }
}

/// The command line and the settings file, from which settings are read.
#[derive(Debug)]
pub struct Sources<'a> {
    /// The arguments of the current command.
    matches: &'a ArgMatches,
    /// Content of the settings file. Empty if there is no file.
    pub file: SettingsFile,
    /// Path of the settings file.
    pub path: Option<PathBuf>,
    /// Whether the user has named the settings file.
    is_named: bool,
    /// The names of the settings in the file's table `[node]`.
    node_keys: BTreeSet<String>,
    /// The arguments in `matches` that come from an earlier start of the node.
    remembered: BTreeSet<String>,
}

impl<'a> Sources<'a> {
    /// Reads the settings file `named`, or else the user's settings file if it exists.
    pub fn read(matches: &'a ArgMatches, named: Option<&Path>) -> Result<Self, Failure> {
        let path = match named {
            Some(named) => Some(named.to_owned()),
            None => user_folder("XDG_CONFIG_HOME", ".config").map(|f| f.join("config.toml")).filter(|p| p.exists()),
        };
        let (file, node_keys) = path.as_deref().map(read_file).transpose()?.unwrap_or_default();
        Ok(Self { matches, file, path, is_named: named.is_some(), node_keys, remembered: BTreeSet::new() })
    }

    /// Returns the same sources with other arguments. Those with the ids in `remembered` come from an earlier start.
    pub fn with_remembered<'b>(&self, matches: &'b ArgMatches, remembered: BTreeSet<String>) -> Sources<'b> {
        let (file, path, node_keys) = (self.file.clone(), self.path.clone(), self.node_keys.clone());
        Sources { matches, file, path, is_named: self.is_named, node_keys, remembered }
    }

    /// Whether the table `[node]` of the settings file has this setting.
    pub fn file_has_node_setting(&self, id: &str) -> bool {
        self.node_keys.contains(id)
    }

    /// Whether the user has named a file with settings of a node.
    pub fn has_named_node_settings(&self) -> bool {
        self.is_named && !self.node_keys.is_empty()
    }

    /// Selects the value of one setting. `id` is the name of its argument in `clap`, and `given` the value from the
    /// command line or the environment.
    pub fn settle<T>(&self, id: &str, given: Option<T>, file: Option<T>, default: T) -> Setting<T> {
        match (given, file) {
            (Some(value), _) if self.remembered.contains(id) => Setting { value, source: Source::Remembered },
            (Some(value), _) => {
                let from_environment = self.matches.value_source(id) == Some(ValueSource::EnvVariable);
                Setting { value, source: if from_environment { Source::Environment } else { Source::Flag } }
            }
            (None, Some(value)) => Setting { value, source: Source::File },
            (None, None) => Setting { value: default, source: Source::Default },
        }
    }

    pub fn node_software(&self) -> Result<Setting<bool>, Failure> {
        const VARIABLE: &str = "FLOCKWORK_NODE_SOFTWARE";
        match std::env::var(VARIABLE).unwrap_or_default().as_str() {
            "" => Ok(self.settle("node_software", None, self.file.node_software, false)),
            "1" | "true" => Ok(Setting { value: true, source: Source::Environment }),
            "0" | "false" => Ok(Setting { value: false, source: Source::Environment }),
            other => Err(Failure::usage(format!("{VARIABLE} is `{other}`: write 1 or 0"))),
        }
    }

    /// Returns the addresses of the nodes to talk to. The default is those of the token. Without a token, it is this
    /// machine's default port, followed by the nodes of the local cluster that this user runs now. The first node that
    /// answers is used.
    pub fn addresses(
        &self,
        given: Option<Vec<String>>,
        login: Option<&Login>,
        state: &StateFolder,
    ) -> Setting<Vec<String>> {
        let default = vec![format!("127.0.0.1:{DEFAULT_HTTP_PORT}")];
        let mut addresses = self.settle("addr", given, self.file.addr.clone().map(OneOrMany::into_list), default);
        let known = login.map(|login| &login.token.addresses).filter(|known| !known.is_empty());
        if let Some(known) = known.filter(|_| addresses.source == Source::Default) {
            return Setting { value: known.clone(), source: Source::Login };
        }
        if addresses.source == Source::Default
            && let Some(local) = state.local_cluster()
        {
            addresses.value.extend(local.addresses);
            addresses.source = Source::LocalCluster;
        }
        addresses
    }
}

/// Returns the settings, and the names of those in the table `[node]`.
fn read_file(path: &Path) -> Result<(SettingsFile, BTreeSet<String>), Failure> {
    let wrong = |why: String| Failure::usage(format!("cannot use the settings file {}: {why}", path.display()));
    let file = std::fs::File::open(path).map_err(|error| wrong(error.to_string()))?;
    let text = text::read_from(&path.to_string_lossy(), file, text::SMALL)?.text()?;
    let invalid = |error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)?.rsplit('\n').next()?.split_once('='));
        let field = before.map(|(name, _)| format!("{}: ", name.trim())).unwrap_or_default();
        wrong(field + &one_line(&error.to_string()))
    };
    let settings = toml::from_str(&text).map_err(invalid)?;
    let table: toml::Table = toml::from_str(&text).map_err(invalid)?;
    let node = table.get("node").and_then(toml::Value::as_table);
    Ok((settings, node.into_iter().flat_map(toml::Table::keys).cloned().collect()))
}

/// Replaces `~` at the beginning of a path by the home directory. No shell does this in a file, or after `=`.
///
/// Version 0.2.0 created a directory with the name `~`. If the path exists in this sense, it stays.
pub fn with_home(path: PathBuf) -> PathBuf {
    let (Ok(rest), Some(home)) = (path.strip_prefix("~"), std::env::home_dir()) else { return path };
    if path.exists() {
        note(&format!("warning: {} is used below the current directory, because it exists there", path.display()));
        return path;
    }
    home.join(rest)
}

/// Returns the timings of `profile`, changed by those of the settings file.
pub fn timing(profile: Profile, changes: &toml::Table) -> Result<Timing, Failure> {
    let wrong = |error: &dyn fmt::Display| Failure::usage(format!("[node.timing]: {}", one_line(&error.to_string())));
    let mut table = toml::Table::try_from(Timing::of(profile)).map_err(|error| wrong(&error))?;
    table.extend(changes.clone());
    table.try_into().map_err(|error| wrong(&error))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn unknown_setting_is_an_error_with_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        std::fs::write(&path, "[node]\nslotz = 3\n").unwrap();
        let failure = read_file(&path).unwrap_err();
        assert!(failure.message.contains("slotz") && failure.message.contains("line 2"), "{}", failure.message);
        assert!(!failure.message.contains('\n'));
        assert!(read_file(&folder.path().join("absent")).is_err(), "a named file must exist");
    }

    #[test]
    fn single_timing_keeps_the_rest_of_the_profile() {
        let changes = "probe_interval = \"3s\"".parse::<toml::Table>().unwrap();
        let timing = timing(Profile::Local, &changes).unwrap();
        assert_eq!(timing, Timing { probe_interval: Duration::from_secs(3), ..Timing::of(Profile::Local) });
        let misspelt = "prob_interval = \"3s\"".parse::<toml::Table>().unwrap();
        assert!(super::timing(Profile::Local, &misspelt).unwrap_err().message.contains("prob_interval"));
    }

    #[test]
    fn addresses_can_be_a_list_or_a_string() {
        let read = |text: &str| toml::from_str::<SettingsFile>(text).unwrap().addr.unwrap().into_list();
        assert_eq!(read("addr = \"a:1, b:2\""), ["a:1", "b:2"]);
        assert_eq!(read("addr = [\"a:1\", \"b:2\"]"), ["a:1", "b:2"]);
    }
}
