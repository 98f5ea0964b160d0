//! Names a better `--tasks-per-job` if the default leaves a large array with fewer jobs than the cluster can run.
//!
//! The default itself cannot follow the size of the cluster, because a repeated submit with a key must send the same spec.

use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::render::warn;
use flockwork_model::array::{Array, MAX_TASKS};
use flockwork_model::member::Status;
use flockwork_model::spec::Spec;
use flockwork_views::NodeView;

/// With several jobs for each slot, few slots idle while the last jobs run.
const JOBS_PER_SLOT: usize = 4;

/// Asks for the nodes only if a spec has a large array. Without their answer, the submit goes on without advice.
pub(super) async fn advise(client: &Client, specs: &[Spec]) {
    let steps = specs.iter().flat_map(|spec| &spec.steps);
    for spec in specs.iter().chain(steps.map(|step| &step.spec)) {
        let Some(array) = spec.array.as_deref().and_then(with_default_grouping) else { continue };
        let Ok(nodes) = members(client).await else { return };
        let serving = nodes.iter().filter(|node| node.is_live() && node.status != Status::Draining);
        let fitting: usize = serving.map(|node| jobs_at_once(spec, node)).sum();
        let at_once = spec.parallel.map_or(fitting, |parallel| fitting.min(parallel as usize));
        if let Some(text) = advice(&array, at_once) {
            warn(text);
        }
    }
}

/// Returns the array as the node stores it, if it has the default of large arrays.
fn with_default_grouping(array: &Array) -> Option<Array> {
    let mut chosen = Array::of_range(array.range.clone()?);
    chosen.choose_tasks_per_job();
    let default = chosen.tasks_per_job?;
    array.tasks_per_job.is_none_or(|given| given == default).then_some(chosen)
}

/// Counts slots, CPUs and memory. Other needs can lower the number further.
pub fn jobs_at_once(spec: &Spec, node: &NodeView) -> usize {
    let limits = [
        u64::from(node.slots.total).checked_div(spec.slots.into()),
        ((node.capacity.cpus * 1_000.0) as u64).checked_div(spec.cpus.millis.into()),
        node.capacity.memory.bytes.checked_div(spec.memory.bytes),
    ];
    limits.into_iter().flatten().min().unwrap_or(0) as usize
}

fn advice(array: &Array, at_once: usize) -> Option<String> {
    let jobs = array.numbers().ok()?.len();
    if jobs >= at_once {
        return None;
    }
    let per_job = array.tasks_per_job() as usize;
    let most_tasks = jobs * per_job;
    let better = (most_tasks / (at_once * JOBS_PER_SLOT)).max(most_tasks.div_ceil(MAX_TASKS));
    (better < per_job).then(|| {
        format!(
            "the array has {jobs} jobs of {per_job} tasks, but the nodes have slots for {at_once} jobs; unless the tasks \
             are very short, use --tasks-per-job {better}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_fills_the_slots_within_the_limit_of_jobs() {
        let array = with_default_grouping(&Array::of_range("1-100000")).unwrap();
        assert_eq!(advice(&array, 1_000), None);
        assert!(advice(&array, 6_400).unwrap().ends_with("--tasks-per-job 3"));
        assert!(advice(&array, 90_000).unwrap().ends_with("--tasks-per-job 2"));
    }

    #[test]
    fn small_array_and_chosen_number_get_no_advice() {
        assert!(with_default_grouping(&Array::of_range("1-65536")).is_none());
        assert!(with_default_grouping(&Array { tasks_per_job: Some(500), ..Array::of_range("1-100000") }).is_none());
    }
}
