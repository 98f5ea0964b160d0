//! Tests that the checkers of the simulation find damage.

use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;

use super::{SECOND, WAIT_TIMEOUT, cluster, cluster_of};
use flockwork_simulation::invariants;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::Options;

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

#[test]
fn each_check_of_the_invariants_finds_its_planted_bug() {
    for (bug, subject) in [
        (Bug::KeepEndedJobsOpen, "index of open jobs"),
        (Bug::KeepBlobsAfterHandoff, "references to blobs"),
        (Bug::LeakCapacity, "reserved capacity"),
        (Bug::LeaveActionsWaiting, "waiting actions"),
    ] {
        let mut world = cluster_of(Options { planted: Some(bug), ..Options::new(1, 5) });
        world.set_client_pace(Some(250_u32.into()));
        world.wait_until(subject, |world| {
            let mut own = world.findings.violations.iter().filter(|found| found.checker == invariants::CHECKER);
            own.any(|found| found.to_string().contains(subject))
        });
    }
}
