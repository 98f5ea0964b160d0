//! Tests that the checkers of the simulation find damage.

use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

use super::{SECOND, WAIT_TIMEOUT, cluster};
use flockwork_simulation::pods::work;

#[test]
fn checkers_find_a_job_that_is_lost_on_all_disks() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { delay: Some(WAIT_TIMEOUT), ..work(50, 0) });
    for node in 0..3 {
        world.kill(node);
        world.nodes[node].disk.records.remove(&job);
    }
    world.heal_and_check();
    assert!(world.findings.violations.iter().any(|violation| violation.checker == "acknowledged jobs are known"));
}

#[test]
fn checkers_find_a_copy_that_was_deleted_from_disk() {
    let mut world = cluster(3);
    let job = world.submit(0, work(50, 0));
    world.wait_for(job, JobState::Succeeded);
    world.run_for(SECOND);
    world.nodes[1].disk.records.remove(&job);
    world.heal_and_check();
    let found: Vec<&str> = world.findings.violations.iter().map(|violation| violation.checker).collect();
    assert!(found.contains(&"records in memory are on disk"), "{found:?}");
}
