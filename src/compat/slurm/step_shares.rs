//! Numbers the steps of a job, and divides the job's processors, memory and GPUs among them.
//!
//! - Each running `srun` holds the lock of a file that states its share. So a killed `srun` frees its share, too.
//! - A step looks at these files only while it holds the lock of the counter.
//! - These files are on rank 0, for all nodes of the job. Each node has the same share, with the names of rank 0 for its GPUs.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_io::locked_file::LockedFile;
use serde::{Deserialize, Serialize};

/// The shortest and the longest wait before a step looks for free resources again.
const RETRY_INTERVALS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(500)];

/// The resources of a job, or the part of them that a step uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Share {
    pub(super) cpus: u32,
    pub(super) memory_bytes: u64,
    /// The GPUs, as `CUDA_VISIBLE_DEVICES` names them.
    pub(super) gpus: Vec<String>,
}

/// The amounts that a step asks for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Need {
    pub(super) cpus: u32,
    pub(super) memory_bytes: u64,
    pub(super) gpus: usize,
}

impl Share {
    /// Returns a part of this share with the needed amounts. `None` if the share is too small.
    pub(super) fn part(&self, need: Need) -> Option<Self> {
        let gpus = self.gpus.get(..need.gpus)?.to_vec();
        let fits = need.cpus <= self.cpus && need.memory_bytes <= self.memory_bytes;
        fits.then_some(Self { cpus: need.cpus, memory_bytes: need.memory_bytes, gpus })
    }

    fn subtract(&mut self, used: &Self) {
        self.cpus = self.cpus.saturating_sub(used.cpus);
        self.memory_bytes = self.memory_bytes.saturating_sub(used.memory_bytes);
        self.gpus.retain(|gpu| !used.gpus.contains(gpu));
    }
}

/// A step that may run. Its share is free again when the value is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) number: u32,
    /// The ranks on which the step runs, with its share of each.
    pub(super) shares: Vec<(usize, Share)>,
    _lock: LockedFile,
}

impl Reservation {
    /// Lets the step use `share` on each of its nodes without keeping other steps from it.
    pub(super) fn with_share(self, share: &Share) -> Self {
        Self { shares: self.shares.iter().map(|(rank, _)| (*rank, share.clone())).collect(), ..self }
    }
}

/// The steps of one attempt.
pub(super) struct Steps {
    counter: PathBuf,
    running: PathBuf,
    job: Share,
}

impl Steps {
    /// `dir` belongs to the attempt, and `job` is all that the job has reserved.
    pub(super) fn open(dir: &Path, job: Share) -> io::Result<Self> {
        let running = dir.join("steps");
        std::fs::create_dir_all(&running)?;
        Ok(Self { counter: dir.join("next-step"), running, job })
    }

    /// Waits until the other steps leave enough for `need` on as many `nodes` of `ranks`.
    pub(super) async fn reserve(&self, need: Need, nodes: usize, ranks: &[usize]) -> io::Result<Reservation> {
        let [mut interval, longest] = RETRY_INTERVALS;
        loop {
            if let Some(reservation) = self.try_reserve(need, nodes, ranks)? {
                return Ok(reservation);
            }
            tokio::time::sleep(interval).await;
            interval = longest.min(interval * 2);
        }
    }

    fn try_reserve(&self, need: Need, nodes: usize, ranks: &[usize]) -> io::Result<Option<Reservation>> {
        let counter = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&self.counter)?;
        let mut counter = LockedFile::lock(counter)?;
        let mut used: Vec<(usize, Share)> = Vec::new();
        for entry in std::fs::read_dir(&self.running)? {
            let path = entry?.path();
            match File::open(&path)?.try_lock_shared() {
                Ok(()) => std::fs::remove_file(path)?,
                Err(TryLockError::WouldBlock) => used.append(&mut serde_json::from_slice(&std::fs::read(path)?)?),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        let part_of = |rank: &usize| {
            let mut free = self.job.clone();
            used.iter().filter(|(on, _)| on == rank).for_each(|(_, share)| free.subtract(share));
            Some((*rank, free.part(need)?))
        };
        let shares: Vec<(usize, Share)> = ranks.iter().filter_map(part_of).take(nodes).collect();
        if shares.len() < nodes {
            return Ok(None);
        }
        let mut text = String::new();
        counter.read_to_string(&mut text)?;
        let number: u32 = text.parse().unwrap_or(0);
        counter.rewind()?;
        counter.write_all((number + 1).to_string().as_bytes())?;
        let mut lock = LockedFile::lock(File::create(self.running.join(number.to_string()))?)?;
        lock.write_all(&serde_json::to_vec(&shares)?)?;
        Ok(Some(Reservation { number, shares, _lock: lock }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn steps_get_different_gpus_and_wait_for_free_ones() {
        let dir = tempfile::tempdir().unwrap();
        let job = Share { cpus: 4, memory_bytes: 10, gpus: vec!["2".into(), "5".into()] };
        let steps = Steps::open(dir.path(), job).unwrap();
        let need = Need { cpus: 1, memory_bytes: 4, gpus: 1 };
        let (first, second) =
            (steps.reserve(need, 1, &[0]).await.unwrap(), steps.reserve(need, 1, &[0]).await.unwrap());
        assert_eq!((first.number, second.number, &second.shares[0].1.gpus[..]), (0, 1, &["5".to_owned()][..]));
        for too_much in [need, Need { cpus: 3, ..Need::default() }, Need { memory_bytes: 3, ..Need::default() }] {
            assert!(steps.try_reserve(too_much, 1, &[0]).unwrap().is_none(), "{too_much:?}");
        }
        drop(first);
        let third = steps.reserve(need, 1, &[0]).await.unwrap();
        assert_eq!((third.number, &third.shares[0].1.gpus[..]), (2, &["2".to_owned()][..]));
        assert!(steps.try_reserve(need, 2, &[0, 1]).unwrap().is_none());
        assert_eq!(steps.try_reserve(need, 1, &[0, 1]).unwrap().unwrap().shares[0].0, 1, "another node is free");
    }
}
