//! Removes what an isolated attempt leaves outside of its directories.
//!
//! No later attempt has the same OS user. So these files and shared memory would be of no use, and would take space until
//! an administrator deletes them. systemd does the same for services with `DynamicUser=`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::launch::account::Identity;
use crate::reaping::by_user;
use flockwork_io::isolated_users::is_isolated_user;
use flockwork_io::log::{debug, warn};
use flockwork_io::removal::Removal;

/// Directories in which every user may create files.
const OPEN_DIRS: [&str; 6] = ["/dev/shm", "/dev/mqueue", "/run/lock", "/tmp", "/var/crash", "/var/tmp"];

/// How long the end of an attempt waits for the deletion of its leftovers. A process of another user can delay this for as
/// long as it lives, because all users share these directories.
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);

/// Deletes the leftovers of isolated attempts on a thread of its own, one attempt after the other.
#[derive(Debug, Default)]
pub(crate) struct Leftovers(OnceLock<Sender<Ended>>);

/// The user of an ended attempt, and who waits for the deletion.
type Ended = (Identity, oneshot::Sender<()>);

impl Leftovers {
    /// Kills all processes of an isolated user whose attempt has ended, and deletes everything that belongs to the user.
    /// Does nothing for other users. After [`DELETE_TIMEOUT`], the deletion continues alone.
    pub(crate) async fn remove(&self, user: Identity) {
        if is_isolated_user(user.uid) {
            let _ = tokio::task::spawn_blocking(move || by_user::kill_all_processes(user)).await;
            let _ = tokio::time::timeout(DELETE_TIMEOUT, self.delete(user)).await;
        }
    }

    /// Does the same as [`remove`](Self::remove) for a user of an earlier start of the node, but does not wait for the
    /// deletion. Blocks.
    pub(crate) fn remove_earlier(&self, user: Identity) {
        if is_isolated_user(user.uid) {
            by_user::kill_all_processes(user);
            drop(self.delete(user));
        }
    }

    /// Lets the thread delete the leftovers of a user. Returns its answer.
    fn delete(&self, user: Identity) -> oneshot::Receiver<()> {
        let (done, deleted) = oneshot::channel();
        let ended = self.0.get_or_init(|| {
            let (ended, all) = channel::<Ended>();
            let delete_all = move || {
                for (user, done) in all {
                    delete_all_of(user);
                    // Sending fails if the caller has stopped waiting.
                    let _ = done.send(());
                }
            };
            if let Err(error) = std::thread::Builder::new().name("leftovers".to_owned()).spawn(delete_all) {
                warn!(%error, "files of ended jobs may be left in {}", OPEN_DIRS.join(", "));
            }
            ended
        });
        // This fails if there is no thread. Then `deleted` ends at once, too.
        let _ = ended.send((user, done));
        deleted
    }
}

fn delete_all_of(user: Identity) {
    OPEN_DIRS.iter().for_each(|dir| delete_files(Path::new(dir), user.uid));
    if let Err(error) = user.look_up(|| delete_shared_objects(user.uid)) {
        warn!(user = user.uid, %error, "shared memory of an ended job may be left");
    }
}

fn delete_files(dir: &Path, user: u32) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // This call does not follow links.
        let Some(found) = entry.metadata().ok().filter(|found| found.uid() == user) else { continue };
        let path = entry.path();
        // The directory can contain private ones of other isolated jobs.
        let deleted =
            if found.is_dir() { Removal::of_owners(is_isolated_user).remove(&path) } else { fs::remove_file(&path) };
        if let Err(error) = deleted {
            debug!(path = %path.display(), %error, "cannot delete a file of an ended job");
        }
    }
}

/// Deletes the shared memory, semaphores and message queues that `ipcs` shows for this user.
fn delete_shared_objects(user: u32) {
    for id in ids_in("/proc/sysvipc/shm", user) {
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: this command uses no buffer.
        unsafe {
            libc::shmctl(id, libc::IPC_RMID, std::ptr::null_mut());
        }
    }
    for id in ids_in("/proc/sysvipc/sem", user) {
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: this command has no further argument.
        unsafe {
            libc::semctl(id, 0, libc::IPC_RMID);
        }
    }
    for id in ids_in("/proc/sysvipc/msg", user) {
        #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
        // SAFETY: this command uses no buffer.
        unsafe {
            libc::msgctl(id, libc::IPC_RMID, std::ptr::null_mut());
        }
    }
}

/// Returns the ids of the objects in this table that the user has created.
fn ids_in(table: &str, user: u32) -> Vec<i32> {
    let table = fs::read_to_string(table).unwrap_or_default();
    let mut rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    let creator = rows.next().and_then(|names| names.iter().position(|name| *name == "cuid"));
    let is_users = |row: &Vec<&str>| creator.and_then(|at| row.get(at)?.parse().ok()) == Some(user);
    rows.filter(is_users).filter_map(|row| row.get(1)?.parse().ok()).collect()
}
