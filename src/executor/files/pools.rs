//! Chooses the pool from which a job gets its work directory.

use super::keep::{Keep, When};
use super::work_dirs::{self, WorkDir, WorkDirPool};
use crate::launch::failure::node_cannot_start;
use crate::layout::Layout;
use crate::reaping::pod_marker::NodeRunMarker;
use flockwork_model::pod::PodEnd;
use flockwork_model::spec::Spec;

#[derive(Debug)]
pub(crate) struct WorkDirPools {
    /// The work directories below the directory of the executor.
    pub(crate) private: WorkDirPool,
    /// The work directories of jobs that run as other users, if these cannot enter `private`.
    public: Option<WorkDirPool>,
}

impl WorkDirPools {
    pub(crate) fn new(layout: &Layout, origin: &NodeRunMarker) -> Self {
        Self {
            private: WorkDirPool::new(layout.work_dirs()),
            public: work_dirs::public_dir(&layout.dir, origin.directory, origin.start).map(WorkDirPool::new),
        }
    }

    /// Whether the jobs of other users can pass through the directory of the executor.
    pub(crate) fn is_data_dir_reachable(&self) -> bool {
        self.public.is_none()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &WorkDirPool> {
        [&self.private].into_iter().chain(&self.public)
    }

    pub(crate) fn pool_for(&self, spec: &Spec) -> &WorkDirPool {
        self.public.as_ref().filter(|_| spec.user.is_some()).unwrap_or(&self.private)
    }

    /// Returns an empty work directory for this job. Blocks.
    pub(crate) fn take(&self, spec: &Spec) -> Result<WorkDir, PodEnd> {
        let pool = self.pool_for(spec);
        // A directory with files of `files_out` may have to outlast this start of the node.
        // A program that resumes may still write to the path of an earlier attempt, so no other job must get that path.
        let taken =
            if spec.user.is_some() || Keep::of(spec).when != When::Never { pool.take_unique() } else { pool.take() };
        taken.map_err(|error| {
            let dir = pool.dir().display();
            node_cannot_start(&format!("cannot create a work directory for the job in {dir}: {error}"))
        })
    }

    /// Removes the directories that no pod uses. Blocks.
    pub(crate) fn remove_spare(&self) {
        self.private.remove_spare();
        self.public.iter().for_each(WorkDirPool::remove_spare);
    }
}
