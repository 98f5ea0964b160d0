//! Limits the connections of isolated jobs for each person, by tracking the owner of each isolated OS user.
//!
//! Each attempt has a new user. A socket keeps the user who created it, and a job can pass sockets to another job. So with
//! limits for each OS user alone, one person could hold any number of connections.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedSemaphorePermit;

use super::per_client::Semaphores;

/// The user ids of isolated attempts: the first one, and their number. As many ids follow for the helpers that kill
/// the processes of an attempt. systemd lists this range as unused (<https://systemd.io/UIDS-GIDS>).
pub const ISOLATED_USERS: (u32, u32) = (0x7000_0000, 1 << 27);

/// The same for a container in which the first range does not exist. systemd uses this range for services with
/// `DynamicUser=`.
pub const FEW_ISOLATED_USERS: (u32, u32) = (61_184, 2_168);

/// The owners of the running attempts, by user id. User ids belong to the machine, so all nodes of a process share this.
static OWNERS: Mutex<BTreeMap<u32, Owner>> = Mutex::new(BTreeMap::new());

/// Returns the range of isolated users that contains this user id.
pub fn range_of(uid: u32) -> Option<(u32, u32)> {
    [ISOLATED_USERS, FEW_ISOLATED_USERS].into_iter().find(|(first, count)| (*first..first + count).contains(&uid))
}

/// Returns whether an isolated attempt can have this user id.
pub fn is_isolated_user(uid: u32) -> bool {
    range_of(uid).is_some()
}

/// The owner of the job that has an isolated user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    /// The name of a token, or `None` for jobs without one.
    Person(Option<String>),
    /// The attempt has ended, or runs on another node of this machine.
    Unknown,
}

/// An isolated user has an owner as long as this exists.
#[derive(Debug)]
pub struct RunningUser(u32);

impl RunningUser {
    /// `submitted_by` is the field of the job's spec.
    pub fn new(uid: u32, submitted_by: Option<String>) -> Self {
        owners().insert(uid, Owner::Person(submitted_by));
        Self(uid)
    }
}

impl Drop for RunningUser {
    fn drop(&mut self) {
        owners().remove(&self.0);
    }
}

/// Limits the connections that the isolated jobs of each person have to one server.
#[derive(Debug)]
pub struct JobConnections {
    max_of_person: usize,
    /// The limit for all isolated users without a running attempt.
    max_of_unknown: usize,
    free: Semaphores<Owner>,
}

impl JobConnections {
    pub fn new(max_of_person: usize, max_of_unknown: usize) -> Self {
        Self { max_of_person, max_of_unknown, free: Semaphores::default() }
    }

    /// Reserves a connection of an isolated user. Returns `None` if its owner has too many. The reservation counts for that owner
    /// also after the attempt.
    pub fn try_reserve(&self, uid: u32) -> Option<OwnedSemaphorePermit> {
        let owner = owners().get(&uid).cloned().unwrap_or(Owner::Unknown);
        let limit = if owner == Owner::Unknown { self.max_of_unknown } else { self.max_of_person };
        self.free.get(owner, limit).try_acquire_owned().ok()
    }
}

fn owners() -> MutexGuard<'static, BTreeMap<u32, Owner>> {
    OWNERS.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_of_ended_jobs_take_no_connections_from_other_people() {
        let (connections, first) = (JobConnections::new(3, 2), ISOLATED_USERS.0);
        let connect_in_job = |uid, person: &str| {
            let _running = RunningUser::new(uid, Some(person.to_owned()));
            connections.try_reserve(uid)
        };
        let while_running: Vec<_> = (first..first + 10).filter_map(|uid| connect_in_job(uid, "eve")).collect();
        let after_the_end: Vec<_> = (first..first + 10).filter_map(|uid| connections.try_reserve(uid)).collect();
        assert_eq!((while_running.len(), after_the_end.len()), (3, 2));
        assert!(connect_in_job(first + 10, "bob").is_some());
    }
}
