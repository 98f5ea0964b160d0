//! `Indexes` reads the settings of pip and uv, and `uv.lock`, to say from which index a node must take each package.
//!
//! No URL that leaves this module has a credential.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flockwork_model::spec::software::normalized;
use regex::Regex;
use reqwest::Url;

use super::python::Distribution;
use super::shell::{Shell, entries_of, field_of, name_of, text_of};

const PYPI: &str = "https://pypi.org/simple";

/// The indexes of one tool, each as `URL` or `NAME=URL`.
#[derive(Debug, Default)]
struct Settings {
    /// The index in the place of PyPI.
    default: Option<String>,
    /// The indexes that come before it.
    extra: Vec<String>,
    /// Directories or pages with wheels.
    links: Vec<String>,
}

/// The source of a package in `uv.lock`, such as `registry` and a URL, or `editable` and a path.
#[derive(Debug)]
pub(super) struct Locked {
    pub(super) name: String,
    version: String,
    kind: String,
    pub(super) place: String,
}

#[derive(Debug)]
pub(super) struct Indexes {
    uv: Settings,
    pip: Settings,
    locked: Vec<Locked>,
    /// The hosts for which the user has a password.
    hosts_with_login: BTreeSet<String>,
}

impl Indexes {
    pub(super) fn read(shell: &Shell, prefix: Option<&Path>) -> Self {
        let projects = prefix.and_then(Path::parent).into_iter().chain(shell.dir.ancestors());
        let locked = projects.map(|dir| dir.join("uv.lock")).find(|lock| lock.exists()).map(|lock| read_lock(&lock));
        let (uv, pip) = (settings_of_uv(shell), settings_of_pip(shell, prefix));
        let netrc = text_of(&shell.path_in("NETRC").or_else(|| shell.at_home(".netrc")).unwrap_or_default());
        let mut hosts_with_login: BTreeSet<String> = BTreeSet::new();
        for (before, word) in netrc.split_whitespace().zip(netrc.split_whitespace().skip(1)) {
            if before == "machine" {
                hosts_with_login.insert(word.to_owned());
            }
        }
        for entry in uv.all().chain(pip.all()) {
            let (name, Some(url)) = parse(entry) else { continue };
            let variable = format!("UV_INDEX_{}PASSWORD", name.to_uppercase().replace(['-', '.', '='], "_"));
            if !url.username().is_empty() || url.password().is_some() || shell.variables.contains_key(&variable) {
                hosts_with_login.extend(url.host_str().map(str::to_owned));
            }
        }
        Self { uv, pip, locked: locked.unwrap_or_default(), hosts_with_login }
    }

    /// Returns all indexes in the order in which a node asks them. PyPI is among them only if no setting replaces it.
    pub(super) fn configured(&self, prefers_uv: bool) -> Vec<String> {
        let [first, second] = if prefers_uv { [&self.uv, &self.pip] } else { [&self.pip, &self.uv] };
        let entries = first.extra.iter().chain(&second.extra).chain(&first.default).chain(&second.default);
        let mut urls: Vec<String> = Vec::new();
        for url in entries.filter_map(|entry| parse(entry).1).map(without_credentials) {
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        if !urls.is_empty() && first.default.is_none() && second.default.is_none() {
            urls.push(PYPI.to_owned());
        }
        urls.sort_by_key(|url| url == PYPI);
        urls
    }

    /// Returns the indexes for a package. Returns `None` if its source is on this machine, so that it must be sent.
    pub(super) fn of_package(&self, package: &Distribution) -> Option<Vec<String>> {
        let configured = self.configured(package.text("INSTALLER").trim() == "uv");
        let is_same = |locked: &&Locked| locked.name == package.name && locked.version == package.version;
        if let Some(locked) = self.locked.iter().find(is_same).filter(|locked| locked.kind == "registry") {
            let url = without_credentials(parse(&locked.place).1?);
            return Some(if url == PYPI && configured.is_empty() { Vec::new() } else { vec![url] });
        }
        let release = format!("{}-", normalized(&format!("{}-{}", package.name, package.version)));
        for entry in [&self.uv, &self.pip].into_iter().flat_map(|settings| settings.all().chain(&settings.links)) {
            let dir = Path::new(entry.split_once("file://").map_or(entry.as_str(), |(_, path)| path));
            let has_release =
                |dir: &Path| entries_of(dir).iter().any(|file| normalized(name_of(file)).starts_with(&release));
            if parse(entry).1.is_none() && (has_release(dir) || has_release(&dir.join(&package.name))) {
                return None;
            }
        }
        // PyTorch's instructions name its index on the command line, of which only a version such as 2.5.1+cu124 remains.
        match package.version.split_once('+').filter(|_| package.name.starts_with("torch") && configured.is_empty()) {
            Some((_, build)) => Some(vec![format!("https://download.pytorch.org/whl/{build}")]),
            None => Some(configured),
        }
    }

    /// Returns the settings as variables, for the uv and pip that the job starts itself.
    pub(super) fn variables(&self) -> BTreeMap<String, String> {
        let clean = |entry: &String| {
            let (name, url) = parse(entry);
            Some(format!("{name}{}", without_credentials(url?)))
        };
        let joined = |entries: &[String]| entries.iter().filter_map(clean).collect::<Vec<_>>().join(" ");
        let variables = [
            ("UV_DEFAULT_INDEX", joined(self.uv.default.as_slice())),
            ("UV_INDEX", joined(&self.uv.extra)),
            ("PIP_INDEX_URL", joined(self.pip.default.as_slice())),
            ("PIP_EXTRA_INDEX_URL", joined(&self.pip.extra)),
        ];
        variables
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// The indexes that `uv run` asks.
    pub(super) fn of_uv(&self) -> impl Iterator<Item = &String> {
        self.uv.all().chain(self.locked.iter().map(|locked| &locked.place))
    }

    /// Returns the host of the URL, if the user has a password for it.
    pub(super) fn host_with_login(&self, url: &str) -> Option<String> {
        self.hosts_with_login.get(parse(url).1?.host_str()?).cloned()
    }
}

impl Settings {
    fn all(&self) -> impl Iterator<Item = &String> {
        self.extra.iter().chain(&self.default)
    }

    /// Adds a setting, whose name is spelled as in the files of pip and uv. The first default wins.
    fn add(&mut self, key: &str, value: &str) {
        let mut values = value.split_whitespace().map(str::to_owned);
        match key.trim_start_matches('-').replace('_', "-").to_lowercase().as_str() {
            "default-index" | "index-url" | "i" => self.default = self.default.take().or(values.next()),
            "index" | "extra-index-url" => self.extra.extend(values),
            "find-links" | "f" => self.links.extend(values),
            _ => {}
        }
    }

    fn of_variables(shell: &Shell, tool: &str) -> Self {
        let mut settings = Self::default();
        for (name, value) in &shell.variables {
            settings.add(name.strip_prefix(tool).unwrap_or_default(), value);
        }
        settings
    }

    fn add_table_of_uv(&mut self, table: &toml::Value) {
        for (key, value) in table.as_table().into_iter().flatten() {
            for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
                let is_set = |flag: &str| item.get(flag).and_then(toml::Value::as_bool) == Some(true);
                let text = |field: &str| item.get(field).and_then(toml::Value::as_str);
                match (item.as_str(), text("url")) {
                    (Some(value), _) => self.add(key, value),
                    // An explicit index serves only the packages that `uv.lock` gives to it.
                    (None, Some(url)) if !is_set("explicit") => {
                        let name = text("name").map(|name| format!("{name}=")).unwrap_or_default();
                        self.add(if is_set("default") { "default-index" } else { key }, &format!("{name}{url}"));
                    }
                    (None, Some(_) | None) => {}
                }
            }
        }
    }
}

/// Whether a variable names an index.
pub fn is_index_variable(name: &str) -> bool {
    let names_index = name.ends_with("_INDEX") || name.ends_with("_INDEX_URL");
    (name.starts_with("UV_") || name.starts_with("PIP_")) && names_index && !name.contains("_NO_")
}

/// Returns the value of a variable without the logins of indexes, or `None` if it is only a login.
pub fn without_index_logins(name: &str, value: &str) -> Option<String> {
    if name.starts_with("UV_INDEX_") && (name.ends_with("_USERNAME") || name.ends_with("_PASSWORD")) {
        return None;
    }
    let mut clean = value.to_owned();
    if is_index_variable(name) || ["PIP_FIND_LINKS", "UV_FIND_LINKS"].contains(&name) {
        // Only this variable is a list with commas.
        for entry in value.split(|letter: char| letter.is_whitespace() || letter == ',' && name == "UV_FIND_LINKS") {
            if let (index, Some(url)) = parse(entry)
                && (entry.contains(['@', '?']) || url.path().starts_with("/t/"))
            {
                clean = clean.replace(entry, &format!("{index}{}", without_credentials(url)));
            }
        }
    }
    Some(clean)
}

fn config_dirs(shell: &Shell) -> impl Iterator<Item = PathBuf> {
    let own = shell.path_in("XDG_CONFIG_HOME").or_else(|| shell.at_home(".config"));
    own.into_iter().chain(["/etc/xdg", "/etc"].map(PathBuf::from))
}

fn settings_of_uv(shell: &Shell) -> Settings {
    let mut settings = Settings::of_variables(shell, "UV_");
    let read = |file: PathBuf| {
        let all = toml::Value::Table(text_of(&file).parse().ok().filter(|_| file.exists())?);
        if file.ends_with("pyproject.toml") { all.get("tool")?.get("uv").cloned() } else { Some(all) }
    };
    let of_project =
        shell.dir.ancestors().flat_map(|dir| [dir.join("uv.toml"), dir.join("pyproject.toml")]).find_map(read);
    let tables: Vec<toml::Value> = match shell.path_in("UV_CONFIG_FILE") {
        Some(file) => read(file).into_iter().collect(),
        None => {
            of_project.into_iter().chain(config_dirs(shell).filter_map(|dir| read(dir.join("uv/uv.toml")))).collect()
        }
    };
    for table in tables.iter().chain(tables.iter().filter_map(|table| table.get("pip"))) {
        settings.add_table_of_uv(table);
    }
    settings
}

fn settings_of_pip(shell: &Shell, prefix: Option<&Path>) -> Settings {
    let mut settings = Settings::of_variables(shell, "PIP_");
    for line in text_of(&shell.dir.join("requirements.txt")).lines().filter(|line| line.starts_with('-')) {
        let (option, value) = line.split_once([' ', '=']).unwrap_or_default();
        settings.add(option, value.split_whitespace().next().unwrap_or_default());
    }
    let own = [shell.path_in("PIP_CONFIG_FILE"), prefix.map(|prefix| prefix.join("pip.conf"))];
    let usual = config_dirs(shell).map(|dir| dir.join("pip/pip.conf")).chain(shell.at_home(".pip/pip.conf"));
    for file in own.into_iter().flatten().chain(usual).chain(["/etc/pip.conf".into()]) {
        let text = text_of(&file);
        let is_key = |key: &str| key.chars().all(|letter| letter.is_ascii_alphabetic() || "-_ ".contains(letter));
        let mut key = "";
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';', '['])) {
            // A line without a key continues the value before it.
            let start = line.split_once(['=', ':']).filter(|(key, value)| is_key(key) && !value.starts_with("//"));
            key = start.map_or(key, |(key, _)| key.trim());
            // Here, `index` is a setting of `pip search`.
            if key != "index" {
                settings.add(key, start.map_or(line, |(_, value)| value));
            }
        }
    }
    settings
}

/// Reads only the first lines of each package, because a TOML parser would delay each command for a large lock.
pub(super) fn read_lock(file: &Path) -> Vec<Locked> {
    let source = Regex::new(r#"^\{ ([a-z]+) = "([^"]*)""#).expect("the expression is a valid constant");
    let read = |package: &str| {
        let head = &package[..package.find("\nsource = ")?];
        let text = |key| field_of(head, key).unwrap_or_default().trim_matches('"').to_owned();
        let found = source.captures(field_of(package, "source")?)?;
        Some(Locked {
            name: text("name"),
            version: text("version"),
            kind: found[1].to_owned(),
            place: found[2].to_owned(),
        })
    };
    text_of(file).split("[[package]]").filter_map(read).collect()
}

/// Splits `NAME=URL` after the `=`. The URL is `None` unless it has a host.
fn parse(entry: &str) -> (&str, Option<Url>) {
    let before_scheme = entry.split(':').next().unwrap_or_default();
    let (name, url) = entry.split_at(before_scheme.find('=').map_or(0, |at| at + 1));
    (name, Url::parse(url).ok().filter(Url::has_host))
}

/// Removes the user, the password, the query, and the token `/t/TOKEN` of a conda channel.
pub(super) fn without_credentials(mut url: Url) -> String {
    let _ = (url.set_username(""), url.set_password(None));
    url.set_query(None);
    if let Some((_, rest)) = url.path().to_owned().strip_prefix("/t/").and_then(|path| path.split_once('/')) {
        url.set_path(rest);
    }
    let text = url.to_string();
    if text.trim_end_matches('/') == PYPI { PYPI.to_owned() } else { text }
}
