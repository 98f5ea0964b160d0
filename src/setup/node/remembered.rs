//! Stores the options of a node in its data directory, so that a plain `flockwork node` brings it back as it was.
//!
//! - Only options from flags and variables are stored, as they were written. So a detected address is detected again.
//! - The options in [`CLUSTER_TIES`] apply until they are given again. The others apply only to a start without options,
//!   so a script that drops an option gets the default.
//! - The settings file has precedence over a stored option.
//! - The options in [`NEVER_STORED`] are neither written nor read. Of an invite, only the addresses are stored,
//!   unless the node has failed to join with it.
//! - `--insecure` drops the addresses and seeds that were given for a secure node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command};
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::{note, quoted};
use flockwork_client::settings::config::Sources;
use flockwork_client::settings::node::NodeFlags;
use flockwork_io::private;
use flockwork_model::invite::Invite;
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "options.json";
const PENDING_INVITE_FILE: &str = "pending-invite";
const VERSION: u32 = 1;

/// The options that tie a node to its cluster.
const CLUSTER_TIES: [&str; 6] = ["listen", "advertise", "http", "seed", "name", "part-time"];
/// The options that concern only one start. A start that has no others counts as a start without options.
pub(crate) const NEVER_STORED: [&str; 4] = ["data-dir", "join", "insecure", "reset-options"];

/// The values of options by their long names. A switch has no values.
pub(crate) type Options = BTreeMap<String, Vec<String>>;

/// The difference between new options and the earlier ones, for a start or for the settings of a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OptionChange {
    pub(crate) has_options: bool,
    /// True after `--reset-options`, and for the first `--insecure`.
    pub(crate) starts_anew: bool,
    /// True if `--listen` has another value.
    pub(crate) has_moved: bool,
}

impl OptionChange {
    /// Whether an earlier option stays, if it is not given again.
    pub(crate) fn keeps(self, long: &str) -> bool {
        // The advertised host belongs to the address on which the node listened.
        let is_outdated = self.starts_anew || long == "advertise" && self.has_moved;
        !is_outdated && (CLUSTER_TIES.contains(&long) || !self.has_options)
    }
}

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    version: u32,
    options: Options,
    /// The cluster addresses in the last invite.
    invite_addresses: Vec<String>,
    was_insecure: bool,
    /// The cluster address outside loopback that a node with seeds has found. It shows that this port was open.
    #[serde(skip_serializing_if = "Option::is_none")]
    found_listen: Option<SocketAddr>,
}

/// The facts about a start that decide which stored options apply.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start<'a> {
    pub(super) data_dir: &'a Path,
    pub(super) invite_addresses: &'a [String],
    pub(super) is_insecure: bool,
    pub(super) resets: bool,
}

/// The options of this start and of the last one.
#[derive(Debug, Clone)]
pub(crate) struct Remembered {
    path: PathBuf,
    last: Stored,
    next: Stored,
    /// The stored options that this start uses.
    applied: Options,
    /// The stored options that this start neither uses nor replaces.
    dropped: Options,
    /// The names of the options that a flag, a variable or the settings file sets.
    pub(crate) replaced: BTreeSet<String>,
}

impl Remembered {
    /// Reads the stored options, and selects those that apply. Changes nothing.
    pub(super) fn read(start: Start<'_>, matches: &ArgMatches, sources: &Sources<'_>) -> Result<Self, Failure> {
        let path = start.data_dir.join(FILE_NAME);
        let last = match read_file(&path) {
            Err(_) if start.resets => Stored::default(),
            read => read?,
        };
        let (mut given, mut replaced) = (Options::new(), BTreeSet::new());
        for (long, argument) in named(&flags_command()).filter(|(long, _)| !NEVER_STORED.contains(long)) {
            let id = argument.get_id().as_str();
            let is_given = matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
            if is_given || sources.file_has_node_setting(id) {
                replaced.insert(long.to_owned());
            }
            given.extend(values_of(argument, matches).filter(|_| is_given).map(|values| (long.to_owned(), values)));
        }
        let has_options = !given.is_empty() || sources.has_named_node_settings();
        let starts_anew = start.resets || start.is_insecure && !last.was_insecure;
        let has_moved = replaced.contains("listen") && given.get("listen") != last.options.get("listen");
        let change = OptionChange { has_options, starts_anew, has_moved };
        let earlier = last.options.clone().into_iter();
        let earlier = earlier.filter(|(long, _)| !replaced.contains(long) && !NEVER_STORED.contains(&long.as_str()));
        let (applied, dropped): (Options, Options) = earlier.partition(|(long, _)| change.keeps(long));
        let keeps_invite = start.invite_addresses.is_empty() && !starts_anew;
        let next = Stored {
            version: VERSION,
            options: given.into_iter().chain(applied.clone()).collect(),
            invite_addresses: if keeps_invite { &last.invite_addresses } else { start.invite_addresses }.to_vec(),
            was_insecure: start.is_insecure,
            found_listen: None,
        };
        Ok(Self { path, last, next, applied, dropped, replaced })
    }

    /// Returns the flags in `matches` together with the stored options that apply, and the ids of the latter.
    pub(super) fn add_to(&self, matches: &ArgMatches) -> Result<(ArgMatches, BTreeSet<String>), Failure> {
        let command = flags_command();
        let (mut options, mut ids) = (self.applied.clone(), BTreeSet::new());
        for (long, argument) in named(&command) {
            let id = argument.get_id().as_str();
            if self.applied.contains_key(long) {
                ids.insert(id.to_owned());
            } else if matches.value_source(id) == Some(ValueSource::CommandLine) {
                options.extend(values_of(argument, matches).map(|values| (long.to_owned(), values)));
            }
        }
        let all = command.try_get_matches_from(words(&options)).map_err(|error| {
            unusable(&self.path, error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "))
        })?;
        Ok((all, ids))
    }

    /// The cluster addresses in the invite of this start, or else in that of an earlier one.
    pub(super) fn invite_addresses(&self) -> &[String] {
        &self.next.invite_addresses
    }

    /// Whether an earlier start has stored its options.
    pub(super) fn exists(&self) -> bool {
        self.last.version > 0
    }

    pub(super) fn was_insecure(&self) -> bool {
        self.last.was_insecure
    }

    pub(super) fn had_option(&self, long: &str) -> bool {
        self.last.options.contains_key(long)
    }

    pub(super) fn last_found_listen(&self) -> Option<SocketAddr> {
        self.last.found_listen
    }

    pub(super) fn set_found_listen(&mut self, address: Option<SocketAddr>) {
        self.next.found_listen = address;
    }

    /// Tells the user how this start differs from what its flags say, and from the last start.
    pub(crate) fn report(&self) {
        if !self.applied.is_empty() {
            note(&format!(
                "remembered from the last start (--reset-options drops this): {}",
                shell_text(&self.applied)
            ));
        }
        if !self.dropped.is_empty() {
            note(&format!("no longer used from the last start: {}", shell_text(&self.dropped)));
        }
        if self.last.was_insecure && !self.next.was_insecure {
            note("warning: the last start had --insecure, which is never remembered; insecure nodes refuse this one");
        }
    }

    /// Stores the options for the next start. Call this only while the node holds the lock of its data directory.
    pub(super) fn store(&self) {
        // Most nodes have no such file.
        let _ = std::fs::remove_file(self.path.with_file_name(PENDING_INVITE_FILE));
        if self.next == self.last {
            return;
        }
        let content = serde_json::to_vec_pretty(&self.next).map_err(std::io::Error::other);
        if let Err(error) = content.and_then(|content| private::replace(&self.path, &content)) {
            note(&format!("warning: the next start needs the same options: {}: {error}", self.path.display()));
        }
    }

    pub(super) fn store_pending(&self, invite: &Invite) {
        self.store();
        if private::replace(&self.path.with_file_name(PENDING_INVITE_FILE), invite.to_string().as_bytes()).is_ok() {
            note("the next start tries to join again; with --reset-options it founds a cluster instead");
        }
    }

    /// The options of this start and those that it remembers, as words of a command line.
    pub(crate) fn words(&self) -> Vec<String> {
        words(&self.next.options).collect()
    }

    /// Like [`words`](Self::words), without the remembered options.
    pub(crate) fn given_words(&self) -> Vec<String> {
        let mut given = self.next.options.clone();
        given.retain(|long, _| !self.applied.contains_key(long));
        words(&given).collect()
    }
}

/// The invite with which the last start has failed to join.
pub(super) fn pending_invite(data_dir: &Path) -> Option<Invite> {
    std::fs::read_to_string(data_dir.join(PENDING_INVITE_FILE)).ok()?.parse().ok()
}

fn read_file(path: &Path) -> Result<Stored, Failure> {
    let content = match std::fs::read(path) {
        Ok(content) => content,
        // If the directory is unusable or belongs to another user, the start of the node reports that.
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied) =>
        {
            return Ok(Stored::default());
        }
        Err(error) => return Err(unusable(path, &error.to_string())),
    };
    let stored: Stored = serde_json::from_slice(&content).map_err(|error| unusable(path, &error.to_string()))?;
    if stored.version > VERSION {
        return Err(unusable(path, "a newer flockwork has written them"));
    }
    Ok(stored)
}

fn unusable(path: &Path, why: &str) -> Failure {
    Failure::usage(format!("cannot use the remembered options in {}: {why}", path.display()))
        .with_hint("start the node with --reset-options and all the options that it needs")
}

/// A command that has only the settings of a node.
pub(crate) fn flags_command() -> Command {
    NodeFlags::augment_args(Command::new("node").no_binary_name(true))
}

/// Returns the arguments of `command` with their long names.
fn named(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    command.get_arguments().filter_map(|argument| Some((argument.get_long()?, argument)))
}

/// Returns the values of an option as they were written. `None` if it is missing, or a switch that is off.
fn values_of(argument: &Arg, matches: &ArgMatches) -> Option<Vec<String>> {
    let id = argument.get_id().as_str();
    if !argument.get_action().takes_values() {
        return matches.get_flag(id).then(Vec::new);
    }
    Some(matches.get_raw(id)?.map(|value| value.to_string_lossy().into_owned()).collect())
}

/// Returns the options as a user types them.
pub(crate) fn shell_text(options: &Options) -> String {
    words(options).map(|word| quoted(&word)).collect::<Vec<_>>().join(" ")
}

/// Returns the options as words of a command line.
pub(crate) fn words(options: &Options) -> impl Iterator<Item = String> {
    options.iter().flat_map(|(long, values)| {
        let switch = values.is_empty().then(|| format!("--{long}"));
        switch.into_iter().chain(values.iter().map(move |value| format!("--{long}={value}")))
    })
}
