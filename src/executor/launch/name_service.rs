//! Asks the system's name service for accounts and their groups, also for those from LDAP.
//!
//! - The static program cannot load the modules of the name service (NSS). So the node runs `getent` and `id`.
//! - Without these programs, only `/etc/passwd` and `/etc/group` count.
//! - The programs start on the runtime, because the thread that asks may have the rights of a job.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::process::{Output, Stdio};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

use crate::reaping::children::Children;

/// How long a program may take. It hangs if the directory server does not answer. In unit tests it may wait for a disk
/// that other tests keep busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 300 } else { 10 });

/// How long an answer is used again. A higher value saves processes, but jobs get a changed group later.
const CACHE_TIME: Duration = Duration::from_secs(10);

/// Exit code of `getent` for an unknown key.
const NOT_FOUND_EXIT_CODE: i32 = 2;

/// A line of the database `passwd`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PasswdEntry {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) home: String,
    pub(super) shell: String,
}

/// The output of a program, or why it gave none. `None` if the program is not installed.
type Answer = Result<Option<Output>, String>;

/// An answer with its time. It is empty while the program runs, so that all threads with one question share one process.
type CachedAnswer = Arc<OnceLock<(Instant, Answer)>>;

/// The client for the name service. All methods block, and their errors are texts for people.
#[derive(Debug)]
pub(crate) struct NameService {
    runtime: Handle,
    children: Arc<Children>,
    /// The recent answers, by their command.
    answers: Mutex<BTreeMap<[String; 3], CachedAnswer>>,
}

impl NameService {
    pub(crate) fn new(runtime: Handle, children: Arc<Children>) -> Self {
        Self { runtime, children, answers: Mutex::default() }
    }

    pub(super) fn user_by_name(&self, name: &str) -> Result<Option<PasswdEntry>, String> {
        // `getent` would read such a name as an option or as a number.
        if name.starts_with(|first: char| "+-".contains(first) || first.is_whitespace()) {
            return Ok(None);
        }
        self.user(name, |entry| entry.name == name)
    }

    pub(super) fn user_by_id(&self, uid: u32) -> Result<Option<PasswdEntry>, String> {
        self.user(&uid.to_string(), |entry| entry.uid == uid)
    }

    fn user(&self, key: &str, is_meant: impl Fn(&PasswdEntry) -> bool) -> Result<Option<PasswdEntry>, String> {
        if let Some(local) = read_database("/etc/passwd")?.lines().filter_map(parse_passwd).find(is_meant) {
            return Ok(Some(local));
        }
        let output = self.ask(["getent", "passwd", key])?;
        let Some(output) = output.filter(|output| output.status.code() != Some(NOT_FOUND_EXIT_CODE)) else {
            return Ok(None);
        };
        read_output("getent", &output, parse_passwd).map(Some)
    }

    /// The ids of all groups of the account, with its primary group.
    pub(super) fn groups_of(&self, user: &PasswdEntry) -> Result<Vec<u32>, String> {
        match self.ask(["id", "-G", &user.name])? {
            Some(output) => read_output("id", &output, |line| line.split_whitespace().map(parse_id).collect()),
            None => Ok(groups_in_file(&read_database("/etc/group")?, user)),
        }
    }

    fn ask(&self, command: [&str; 3]) -> Answer {
        let command = command.map(str::to_owned);
        let cached = {
            let mut answers = self.answers.lock();
            answers.retain(|_, cached| cached.get().is_none_or(|(at, _)| at.elapsed() < CACHE_TIME));
            Arc::clone(answers.entry(command.clone()).or_default())
        };
        let (_, answer) = cached.get_or_init(|| {
            let (children, (done, answer)) = (Arc::clone(&self.children), mpsc::channel());
            self.runtime.spawn(async move { done.send(run(&children, &command).await).is_ok() });
            let answer = answer.recv().unwrap_or_else(|_| Err("this node is shutting down".to_owned()));
            (Instant::now(), answer)
        });
        answer.clone()
    }

    #[cfg(test)]
    pub(crate) fn for_tests() -> &'static Self {
        use std::sync::LazyLock;
        use tokio::runtime::Runtime;
        static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
        static NAMES: LazyLock<NameService> =
            LazyLock::new(|| NameService::new(RUNTIME.handle().clone(), Children::new(false)));
        &NAMES
    }
}

async fn run(children: &Children, [program, arguments @ ..]: &[String; 3]) -> Answer {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let child = match children.start(|| command.spawn(), Child::id) {
        Ok(child) => child,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("`{program}` cannot start: {error}")),
    };
    let process = child.id();
    let output = tokio::time::timeout(ANSWER_TIMEOUT, child.wait_with_output()).await;
    if let Some(process) = process {
        children.forget(process);
    }
    match output {
        Ok(output) => output.map(Some).map_err(|error| format!("the output of `{program}` cannot be read: {error}")),
        Err(_) => Err(format!("`{program}` has not answered within {} seconds", ANSWER_TIMEOUT.as_secs())),
    }
}

/// Parses the first line that a successful program has printed.
fn read_output<T>(program: &str, output: &Output, parse: impl Fn(&str) -> Option<T>) -> Result<T, String> {
    let first_line = |bytes: &[u8]| String::from_utf8_lossy(bytes).lines().next().unwrap_or_default().to_owned();
    if !output.status.success() {
        return Err(format!("`{program}` ended with {}: {}", output.status, first_line(&output.stderr)));
    }
    // The line can contain the hash of a password, so the error does not quote it.
    parse(&first_line(&output.stdout)).ok_or_else(|| format!("the output of `{program}` has an unknown format"))
}

/// Reads a file of the name service. A missing file has no entries.
fn read_database(path: &str) -> Result<String, String> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(format!("{path} cannot be read: {error}")),
    }
}

/// Parses the id of a user or a group. System calls take the highest number as "no change".
pub(super) fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

fn parse_passwd(line: &str) -> Option<PasswdEntry> {
    let [name, _, uid, gid, _, home, ref rest @ ..] = line.split(':').collect::<Vec<_>>()[..] else { return None };
    let home = if home.is_empty() { "/" } else { home };
    // Programs run commands with this shell, also for an account that may not log in.
    let shell = rest.first().filter(|path| !matches!(path.rsplit('/').next(), Some("" | "nologin" | "false")));
    let shell = shell.copied().unwrap_or("/bin/sh").to_owned();
    Some(PasswdEntry { name: name.to_owned(), uid: parse_id(uid)?, gid: parse_id(gid)?, home: home.to_owned(), shell })
}

fn groups_in_file(groups: &str, user: &PasswdEntry) -> Vec<u32> {
    let further = groups.lines().filter_map(|line| {
        let [_, _, gid, members] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        parse_id(gid).filter(|gid| *gid != user.gid && members.split(',').any(|member| member == user.name))
    });
    [user.gid].into_iter().chain(further).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_give_the_account_and_its_groups() {
        let ann = parse_passwd("ann:x:12:13:::/sbin/nologin").unwrap();
        assert_eq!(
            ann,
            PasswdEntry { name: "ann".to_owned(), uid: 12, gid: 13, home: "/".to_owned(), shell: "/bin/sh".to_owned() }
        );
        assert_eq!([parse_passwd("broken:x"), parse_passwd("ann:x:4294967295:13::/:")], [None, None]);
        let groups = "own:x:13:ann\nrender:x:107:bob,ann\ndocker:x:999:anna\nbroken\n";
        assert_eq!(groups_in_file(groups, &ann), [13, 107]);
    }

    #[test]
    fn name_is_neither_an_option_nor_a_number() {
        for name in ["+0", " 0", "--help"] {
            assert_eq!(NameService::for_tests().user_by_name(name), Ok(None), "{name}");
        }
    }
}
