//! Builds the options of `flockwork node` from flags, the environment, the settings file and the last start.
//!
//! - All settings are checked before the node opens a file or a port.
//! - Without `--insecure`, other nodes need an invite, and clients on other machines a token.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use clap::{ArgMatches, Args, FromArgMatches};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::settings::config::{Setting, Source, Sources, timing};
use flockwork_client::settings::node::{NodeFlags, NodeSettings};
use flockwork_client::settings::state::user_folder;
use flockwork_client::settings::values::of_memory;
use flockwork_client::settings::{config, shared_home};
use flockwork_io::node_options::NodeOptions;
use flockwork_io::telemetry::LogFormat;
use flockwork_model::config::{Config, UNCOLLECTED_RETENTION};
use flockwork_model::gpu::Gpu;
use flockwork_model::invite::Invite;
use flockwork_model::member::ClusterSettings;
use flockwork_model::part_time::PART_TIME_WEIGHT;
use flockwork_model::resources::{Cpus, Resources};

use super::addresses::{self, Findings};
use super::remembered::{self, Remembered, Start};

/// The name of the default data directory.
const DATA_DIR_NAME: &str = "node";

/// `flockwork node`.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// Run the node as a service with these options, also after a reboot, and return when it is ready
    #[arg(long)]
    pub install: bool,
    /// Stop the service of this machine's node, and do not start it again. Its data stays
    #[arg(long, conflicts_with = "install")]
    pub uninstall: bool,
    /// Only say whether this binary can take over from a node with these facts
    #[arg(long, hide = true, value_name = "JSON")]
    pub check_restart: Option<String>,
    #[command(flatten)]
    pub settings: NodeFlags,
    /// Format of the log on standard error; FLOCKWORK_LOG sets its level
    #[arg(long, value_enum, value_name = "FORMAT", env = "FLOCKWORK_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Leave the cluster when standard input is closed, for programs that start nodes
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
    /// Let clients simulate faults with POST /debug/faults, for tests
    #[arg(long, hide = true)]
    pub enable_fault_injection: bool,
}

/// The settings of a node with their sources. `None` values are filled in from the machine by [`NodePlan::options`].
#[derive(Debug, Clone)]
pub struct NodePlan {
    pub settings: NodeSettings,
    /// The addresses for which the texts in `settings` stand.
    pub listen: Setting<SocketAddr>,
    pub http: Setting<SocketAddr>,
    /// Not shown by `config show`, because it is secret.
    pub(crate) join: Option<Invite>,
    /// The hosts in `listen` and `http` as the user wrote them, before they were resolved.
    own_hosts: [String; 2],
    /// Their ports, if the user wrote no host.
    pub(super) ports_alone: [Option<u16>; 2],
    pub(super) findings: Findings,
    pub(crate) remembered: Remembered,
    timing: flockwork_model::config::Timing,
}

impl NodePlan {
    /// Selects the value of every setting, and checks all that can be checked without opening a file or a port.
    pub fn settle(flags: &NodeFlags, matches: &ArgMatches, sources: &Sources<'_>) -> Result<Self, Failure> {
        let mut plan = Self::read(flags, matches, sources)?;
        addresses::preview(&mut plan)?;
        Ok(plan)
    }

    /// Like [`settle`](Self::settle), but an address without a host is still on loopback.
    fn read(flags: &NodeFlags, matches: &ArgMatches, sources: &Sources<'_>) -> Result<Self, Failure> {
        let given = NodeSettings::settle(flags.clone(), sources);
        let mut data_dir = given.data_dir;
        if data_dir.source == Source::Default
            && let Some(folder) = data_folder()
        {
            data_dir.value = shared_home::own_path(&folder, DATA_DIR_NAME);
        }
        let data_dir = data_dir.map(config::with_home);
        let join = flags.join.as_deref().filter(|text| !text.is_empty()).map(str::parse::<Invite>).transpose();
        let join = join.map_err(|error| Failure::usage(format!("--join: {error}")))?;
        let join = join.or_else(|| {
            remembered::pending_invite(&data_dir.value).filter(|_| !flags.reset_options && !flags.insecure)
        });
        let start = Start {
            data_dir: &data_dir.value,
            invite_addresses: join.as_ref().map_or(&[], |invite| &invite.addresses),
            is_insecure: given.insecure.value,
            resets: flags.reset_options,
        };
        let remembered = Remembered::read(start, matches, sources)?;
        let (matches, ids) = remembered.add_to(matches)?;
        let flags = NodeFlags::from_arg_matches(&matches).map_err(|error| Failure::usage(error.to_string()))?;
        Self::from_all(flags, &sources.with_remembered(&matches, ids), data_dir, join, remembered)
    }

    /// Returns the plan for a node that starts now, and tells the user what comes from its data directory.
    pub async fn for_start(args: &NodeArgs, matches: &ArgMatches, sources: &Sources<'_>) -> Result<Self, Failure> {
        let plan = Self::read(&args.settings, matches, sources)?;
        let expected_dir = plan.settings.data_dir.value.clone();
        let mut plan = plan.claim_data_dir()?;
        if plan.settings.data_dir.value != expected_dir {
            plan = Self::read(&args.settings, matches, sources)?;
        }
        plan.remembered.report();
        addresses::choose(&mut plan, args.until_stdin_closes).await?;
        Ok(plan)
    }

    /// Whether a new node must not start before a seed has answered.
    pub fn waits_for_seed(&self) -> bool {
        self.findings.waits_for_seed
    }

    /// Stores the options for the next start. Call this when the node has started.
    pub fn remember(&self) {
        self.remembered.store();
    }

    /// Lets the next start try the invite again, instead of founding a cluster.
    pub fn remember_failed_join(&self) {
        self.join.iter().for_each(|invite| self.remembered.store_pending(invite));
    }

    /// The settings that a node with running pods cannot change. An address counts only if it was given.
    pub fn fixed_settings(&self) -> BTreeMap<String, serde_json::Value> {
        const ADDRESSES: [&str; 3] = ["listen", "http", "advertise"];
        const OTHERS: [&str; 8] =
            ["name", "data_dir", "insecure", "cluster", "replicas", "partitions", "forget_after", "gpus"];
        let fixed = self.entries().into_iter().filter(|(name, ..)| ADDRESSES.contains(name) || OTHERS.contains(name));
        let value_of = |(name, value, source): (&str, Option<serde_json::Value>, Source)| {
            let is_found = ADDRESSES.contains(&name) && matches!(source, Source::Default | Source::Remembered);
            // Without a host, the node finds its address by its routes.
            let port = [("listen", &self.ports_alone[0]), ("http", &self.ports_alone[1])]
                .into_iter()
                .find(|(of, _)| *of == name);
            let value = port.and_then(|(_, port)| Some(format!(":{}", (*port)?).into())).or(value);
            (name.to_owned(), value.filter(|_| !is_found).unwrap_or_default())
        };
        fixed.map(value_of).collect()
    }

    /// Like [`read`](Self::read), for `flags` that include the remembered options.
    fn from_all(
        flags: NodeFlags,
        sources: &Sources<'_>,
        data_dir: Setting<PathBuf>,
        join: Option<Invite>,
        remembered: Remembered,
    ) -> Result<Self, Failure> {
        let settings = NodeSettings { data_dir, ..NodeSettings::settle(flags, sources) };
        let (listen, http) = (settings.listen.clone(), settings.http.clone());
        let ports_alone = [&listen, &http].map(|setting| port_alone(&setting.value));
        let with_host = |text: String| {
            port_alone(&text).map_or(text, |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)).to_string())
        };
        let (listen, http) = (listen.map(with_host), http.map(with_host));
        let plan = Self {
            findings: Findings::default(),
            ports_alone,
            remembered,
            own_hosts: [&listen, &http].map(|setting| host_in(&setting.value).to_owned()),
            listen: address("listen", listen)?,
            http: address("http", http)?,
            join,
            timing: timing(settings.profile.value, &sources.file.node.timing)?,
            settings,
        };
        plan.check()?;
        of_memory("memory", plan.settings.memory.value.unwrap_or_default());
        of_memory("log_limit", plan.settings.log_limit.value);
        of_memory("cache_limit", plan.settings.cache_limit.value);
        Ok(plan)
    }

    /// Reserves the default data directory for this machine, if the node uses it.
    fn claim_data_dir(mut self) -> Result<Self, Failure> {
        let Some(folder) = data_folder().filter(|_| self.settings.data_dir.source == Source::Default) else {
            return Ok(self);
        };
        shared_home::claim(&folder).map_err(|error| {
            Failure::new(Kind::Failed, format!("cannot write to the directory {}: {error}", folder.display()))
        })?;
        // Another machine may have been faster.
        self.settings.data_dir.value = shared_home::own_path(&folder, DATA_DIR_NAME);
        let existing = shared_home::all_paths(&folder, DATA_DIR_NAME);
        if let Some(other) = existing.first().filter(|_| !existing.contains(&self.settings.data_dir.value)) {
            note(&format!(
                "warning: this node is new, with its data in {}, because {} belongs to another machine. If this machine \
                 had another host name before, stop the node, and name its earlier directory with --data-dir",
                self.settings.data_dir.value.display(),
                other.display(),
            ));
        }
        Ok(self)
    }

    fn check(&self) -> Result<(), Failure> {
        if !self.settings.data_dir.value.is_absolute() && self.settings.data_dir.value.as_os_str().is_empty() {
            return Err(Failure::usage("no data directory: neither HOME nor XDG_DATA_HOME is set")
                .with_hint("set one with --data-dir"));
        }
        if let Some(wrong) = self.settings.allow_hosts.value.iter().find(|name| name.contains([':', '/', '*', ' '])) {
            return Err(Failure::usage(format!(
                "--allow-host {wrong}: write a host name alone, for instance build.example"
            )));
        }
        let is_name = |name: &str| {
            !name.is_empty()
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
                && !name.starts_with("FLOCKWORK_")
        };
        let is_set_by_node =
            |name: &str| ["PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "CUDA_VISIBLE_DEVICES"].contains(&name);
        if let Some(wrong) = self.settings.inherit_env.value.iter().find(|name| !is_name(name) || is_set_by_node(name))
        {
            return Err(Failure::usage(format!(
                "--inherit-env {wrong}: name a variable that the node does not set, such as HTTPS_PROXY"
            )));
        }
        if self.settings.only_when.value.as_ref().is_some_and(|command| command.trim().is_empty()) {
            return Err(Failure::usage("--only-when: write a shell command, such as 'test ! -e /tmp/busy'"));
        }
        // The capacity and the host are placeholders. All other options are final, so errors are found before a port is opened.
        let machine = Resources { cpus: Cpus::whole(1), slots: 1, ..Resources::default() };
        let mut options = self.options(machine, None, self.http.value)?;
        options.listen.set_ip(Ipv4Addr::LOCALHOST.into());
        options.validate().map_err(|invalid| Failure::usage(invalid.to_string()))
    }

    /// Returns all host names from the settings that clients may use for this node.
    pub fn host_names(&self) -> Vec<String> {
        let mut own_hosts = self.own_hosts.clone();
        // The certificate names the host of an invite, and clients may have stored the certificate.
        if self.ports_alone[0].is_some() && !self.remembered.invite_addresses().is_empty() {
            own_hosts[0] = self.listen.value.ip().to_string();
        }
        self.settings
            .allow_hosts
            .value
            .iter()
            .chain(&own_hosts)
            .chain(&self.settings.advertise.value)
            .cloned()
            .collect()
    }

    /// Returns the options to start the node. `machine` is the capacity of the machine, `gpus` are the GPUs that the node
    /// offers, and `http_addr` is the address on which the HTTP server listens.
    pub fn options(
        &self,
        machine: Resources,
        gpus: Option<Vec<Gpu>>,
        http_addr: SocketAddr,
    ) -> Result<NodeOptions, Failure> {
        let capacity = Resources {
            cpus: self.settings.cpus.value.unwrap_or(machine.cpus),
            memory: self.settings.memory.value.unwrap_or(machine.memory),
            slots: self.settings.slots.value.unwrap_or(machine.slots),
            named: self.settings.resources.value.clone(),
            ..machine
        };
        let usual = Config::new(self.settings.profile.value, capacity);
        let advertise = self.settings.advertise.value.clone();
        let seeds = self.settings.seeds.value.iter().chain(self.remembered.invite_addresses());
        let seeds = seeds.map(|seed| {
            if self.findings.own_names.contains(seed) { self.listen.value.to_string() } else { seed.clone() }
        });
        Ok(NodeOptions {
            name: self.settings.name.value.clone(),
            data_dir: self.settings.data_dir.value.clone(),
            listen: self.listen.value,
            http_addr: advertised(http_addr, advertise.as_deref())?,
            advertise: advertise.or(self.findings.announced.map(|ip| ip.to_string())),
            seeds: seeds.collect(),
            invite: self.join.clone(),
            config: Config {
                retention: self.settings.retention.value,
                uncollected_retention: (self.settings.retention.source == Source::Default)
                    .then_some(UNCOLLECTED_RETENTION),
                uncollected_limit: (self.settings.max_ttl.source != Source::Default)
                    .then_some(self.settings.max_ttl.value),
                cluster: ClusterSettings {
                    name: self.settings.cluster.value.clone(),
                    partitions: self.settings.partitions.value,
                    replicas: self.settings.replicas.value,
                    forget_after: self.settings.forget_after.value,
                },
                timing: self.timing.clone(),
                labels: self.settings.labels.value.clone(),
                leaves_when_idle: self.settings.idle_exit.value.is_some(),
                gpus,
                weight: if self.settings.part_time.value { PART_TIME_WEIGHT } else { usual.weight },
                ..usual
            },
            insecure: self.settings.insecure.value,
            log_limit_bytes: self.settings.log_limit.value.bytes,
            cache_limit_bytes: self.settings.cache_limit.value.bytes,
            docker: docker_socket(&self.settings.docker)?,
            faults: flockwork_io::faults::Faults::disarmed(),
            starts_open: self.settings.only_when.value.is_none(),
            store_timeout: self.settings.store_timeout.value,
            max_ttl: self.settings.max_ttl.value,
            ignores_gpu_state: self.settings.ignore_gpu_state.value,
            inherited_env: self.settings.inherit_env.value.clone(),
            waits_for_seed: self.waits_for_seed(),
        })
    }

    /// Returns every setting with its name in the settings file, its value and its source.
    pub(crate) fn entries(&self) -> Vec<(&'static str, Option<serde_json::Value>, Source)> {
        let [listen, http] = [&self.listen, &self.http].map(|setting| setting.clone().map(|addr| addr.to_string()));
        NodeSettings { listen, http, ..self.settings.clone() }.into_entries()
    }
}

/// Returns the directory that contains the default data directory.
fn data_folder() -> Option<PathBuf> {
    user_folder("XDG_DATA_HOME", ".local/share")
}

/// Returns the port of `:PORT`.
fn port_alone(text: &str) -> Option<u16> {
    text.strip_prefix(':')?.parse().ok()
}

/// Returns the path of the Docker socket, or `None` if the node does not run containers.
pub fn docker_socket(setting: &Setting<String>) -> Result<Option<PathBuf>, Failure> {
    let text = setting.value.as_str();
    match text.strip_prefix("unix://") {
        _ if text == "off" => Ok(None),
        Some(path) if path.starts_with('/') && !path.contains(char::is_control) => Ok(Some(path.into())),
        // DOCKER_HOST names a daemon on another machine, which cannot run the pods of this node.
        _ if setting.source == Source::Default => Ok(None),
        _ => Err(Failure::usage(format!("--docker {text}: write unix:///PATH, or off"))
            .with_hint("Docker must run on this machine: containers share its network and directories")),
    }
}

/// Returns the address for others: the bound one, with the host of `--advertise` if it is set.
fn advertised(bound: SocketAddr, host: Option<&str>) -> Result<SocketAddr, Failure> {
    match host {
        None => Ok(bound),
        Some(host) => resolve("advertise", host.trim_matches(['[', ']']), bound.port()),
    }
}

/// Returns the host of `HOST:PORT`.
fn host_in(text: &str) -> &str {
    text.rsplit_once(':').map_or(text, |(host, _)| host)
}

fn address(name: &str, setting: Setting<String>) -> Result<Setting<SocketAddr>, Failure> {
    let text = setting.value.clone();
    let wrong = || Failure::usage(format!("--{name} {text}: write HOST:PORT, for instance 127.0.0.1:7071"));
    let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
    let port: u16 = port.parse().map_err(|_| wrong())?;
    let addr = resolve(name, host.trim_matches(['[', ']']), port)?;
    Ok(setting.map(|_| addr))
}

fn resolve(name: &str, host: &str, port: u16) -> Result<SocketAddr, Failure> {
    let is_ip = host.split('%').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok());
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if !is_ip && !is_name {
        return Err(Failure::usage(format!("--{name} {host}: the host must be a name or an IP address")));
    }
    let wrong = |why: String| unresolved(format!("--{name} {host}: {why}"));
    let mut found = (host, port).to_socket_addrs().map_err(|error| wrong(error.to_string()))?;
    found.next().ok_or_else(|| wrong("the name has no address".to_owned()))
}

/// The failure for a name without an address. It is no usage error, after which systemd would never start the node again.
/// Even the answer that a name does not exist can pass: a new machine can start before its DNS record is made.
pub(super) fn unresolved(message: String) -> Failure {
    Failure::new(Kind::Failed, message).with_hint("check the name; if it is right, try again when DNS answers")
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;
    use flockwork_model::resources::Memory;

    fn plan(arguments: &[&str]) -> Result<NodePlan, Failure> {
        let all = ["node", "--data-dir", "/tmp/x"].iter().chain(arguments);
        let matches = &NodeArgs::augment_args(Command::new("node")).try_get_matches_from(all).unwrap();
        let flags = NodeFlags::from_arg_matches(matches).unwrap();
        let sources = Sources::read(matches, Some("/dev/null".as_ref())).unwrap();
        NodePlan::settle(&flags, matches, &sources)
    }

    #[test]
    fn addresses_are_on_loopback_unless_others_are_given() {
        let default = plan(&[]).unwrap();
        assert!(default.listen.value.ip().is_loopback() && default.http.value.ip().is_loopback());
        assert!(plan(&["--listen", "10.0.0.1:7071", "--http", "10.0.0.1:7070"]).is_ok());
        let open = plan(&["--listen", "0.0.0.0:7071", "--advertise", "10.0.0.1"]).unwrap();
        let options = open.options(Resources { slots: 4, ..Resources::default() }, None, open.http.value).unwrap();
        assert_eq!(options.http_addr, "10.0.0.1:7070".parse().unwrap());
        assert!(plan(&["--listen", "0.0.0.0:7071"]).is_ok());
    }

    #[test]
    fn invite_names_the_members_to_call_and_the_address_to_listen_on() {
        let invite = flockwork_io::keys::found_cluster(vec!["127.0.0.1:9".to_owned()]);
        let joining = plan(&["--join", &invite.to_string(), "--seed", "127.0.0.1:8"]).unwrap();
        assert_eq!(joining.listen.value, "127.0.0.1:7071".parse().unwrap());
        let options =
            joining.options(Resources { slots: 4, ..Resources::default() }, None, joining.http.value).unwrap();
        assert_eq!(
            (options.seeds, options.invite),
            (vec!["127.0.0.1:8".to_owned(), "127.0.0.1:9".to_owned()], Some(invite.clone()))
        );
        let free_ports = plan(&["--join", &invite.to_string(), "--listen", ":0", "--http", ":0"]).unwrap();
        assert_eq!([free_ports.listen.value, free_ports.http.value], ["127.0.0.1:0".parse().unwrap(); 2]);
        let damaged = plan(&["--join", "fwi_abc@127.0.0.1:9"]).unwrap_err();
        assert!(damaged.kind == Kind::Usage && damaged.message.contains("damaged"), "{}", damaged.message);
    }

    #[test]
    fn host_names_come_from_all_address_options() {
        // `localhost` is an example of a name that this machine can resolve.
        let plan =
            plan(&["--listen", "localhost:7071", "--advertise", "localhost", "--allow-host", "build,ci"]).unwrap();
        assert_eq!(plan.host_names(), ["build", "ci", "localhost", "127.0.0.1", "localhost"]);
    }

    #[test]
    fn missing_resources_are_taken_from_the_machine() {
        let machine =
            Resources { cpus: Cpus::whole(96), memory: Memory { bytes: 1 << 30 }, slots: 96, ..Resources::default() };
        let options = |arguments: &[&str]| {
            plan(arguments).unwrap().options(machine.clone(), None, "127.0.0.1:1".parse().unwrap()).unwrap()
        };
        let config = options(&["--slots", "3", "--label", "disk=ssd", "--resource", "license=3"]).config;
        assert_eq!(
            (config.capacity.slots, config.capacity.memory.bytes, config.weight),
            (3, 1 << 30, flockwork_model::config::MAX_WEIGHT)
        );
        assert_eq!((config.labels["disk"].as_str(), config.capacity.named["license"]), ("ssd", 3));
        let half = options(&["--cpus", "0.5"]).config;
        assert_eq!(half.weight, 1);
    }

    #[test]
    fn invalid_settings_are_usage_errors_with_their_name() {
        for (arguments, named) in [
            (&["--partitions", "1000"][..], "partitions"),
            (&["--replicas", "0"], "replicas"),
            (&["--slots", "0"], "slots"),
            (&["--resource", "License=1"], "License"),
            (&["--name", ""], "name"),
            (&["--listen", "7071"], "--listen"),
            (&["--advertise", "a.example:7071"], "--advertise"),
            (&["--allow-host", "build:7070"], "--allow-host"),
            (&["--docker", "tcp://10.0.0.1:2375"], "--docker"),
            (&["--listen", "127.0.0.1:99999"], "--listen"),
        ] {
            let failure = plan(arguments).unwrap_err();
            assert_eq!(failure.kind, Kind::Usage);
            assert!(failure.message.contains(named), "{arguments:?}: {}", failure.message);
        }
    }
}
