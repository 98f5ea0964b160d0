//! Tests that wrong clocks, long outages and old disks neither delete results nor run jobs again.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::schedule::Schedule;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

const DAY_MS: i64 = 86_400_000;
const HOUR: Duration = Duration::from_hours(1);

fn sealed_jobs(world: &mut World) -> Vec<ObjectId> {
    let jobs: Vec<_> = (0..12).map(|_| world.submit(0, work(10, 0))).collect();
    assert!(world.run_until(HOUR, |world| jobs.iter().all(|job| world.is_sealed(*job))));
    jobs
}

fn every(interval: Duration) -> Spec {
    Spec { schedule: Some(Schedule { every: Some(interval), ..Schedule::default() }.into()), ..work(10, 0) }
}

#[test]
fn wrong_clock_deletes_no_copy() {
    for (nodes, days, reboots) in
        (1..=3).flat_map(|n| [(n, -30, false), (n, 365, false), (n, -20_000, true), (n, 365, true)])
    {
        let mut world = cluster_of(Options::new(1, nodes));
        let mut jobs = sealed_jobs(&mut world);
        world.nodes[0].skew_ms += days * DAY_MS;
        if reboots {
            world.restart_as(0, false);
            world.run_for(SECOND * 5);
        }
        jobs.extend(sealed_jobs(&mut world));
        for correction in [0, days * DAY_MS] {
            world.nodes[0].skew_ms -= correction;
            world.run_for(SECOND * 30);
            assert!(jobs.iter().all(|job| world.disks_with(*job).len() == nodes), "{nodes} nodes, {days} days");
        }
    }
}

#[test]
fn owner_that_boots_a_year_ahead_ends_no_job_and_stalls_no_schedule() {
    for nodes in 2..=3 {
        let mut world = cluster_of(Options::new(1, nodes));
        let limited = Spec { total_timeout: Some(HOUR), hold: true, ..work(10, 0) };
        let jobs: Vec<_> = (0..12).map(|_| world.submit(0, limited.clone())).collect();
        let schedule = world.submit(0, every(SECOND * 5));
        let owner = world.owner(schedule);
        world.run_for(SECOND * 10);
        for jump in [365 * DAY_MS, -365 * DAY_MS] {
            let runs = world.ledger.runs.len();
            world.nodes[owner].skew_ms += jump;
            world.restart_as(owner, false);
            world.run_for(SECOND * 30);
            assert!((5..=8).contains(&(world.ledger.runs.len() - runs)));
        }
        assert!(jobs.iter().all(|job| world.state(*job) == Some(JobState::Pending)));
    }
}

#[test]
fn weeks_without_power_do_not_count_for_the_retention() {
    let mut world = cluster_of(Options { retention: HOUR * 6, is_leisurely: true, ..Options::new(1, 3) });
    let (jobs, long) = (sealed_jobs(&mut world), world.submit(0, work(600_000, 0)));
    (0..3).for_each(|node| world.power_off(node));
    world.add_machine();
    world.nodes.iter_mut().for_each(|node| node.skew_ms += 21 * DAY_MS);
    (0..4).for_each(|node| world.start(node));
    world.run_for(HOUR * 5);
    assert!(jobs.iter().all(|job| world.disks_with(*job).len() >= 3));
    assert_eq!(world.state(long), Some(JobState::Succeeded));
    world.run_for(HOUR * 21);
    assert_eq!(world.jobs_held().len(), 0);
}

#[test]
fn disk_from_a_snapshot_pauses_only_the_jobs_that_have_expired() {
    for nodes in 2..=3 {
        let mut world = cluster_of(Options { retention: HOUR, is_leisurely: true, ..Options::new(1, nodes) });
        world.run_for(HOUR / 4);
        let (job, schedule) = (world.submit(0, work(30_000, 0)), world.submit(0, every(HOUR / 6)));
        let later = world.submit(0, Spec { delay: Some(HOUR * 4), ..work(10, 0) });
        world.run_for(SECOND * 10);
        let disk = &world.nodes[1].disk;
        let snapshot = (disk.records.clone(), disk.known_at.clone(), disk.blobs.clone(), disk.members.clone());
        world.cancel(0, schedule).unwrap();
        world.run_for(HOUR * 3);
        assert_eq!(world.jobs_held(), [later].into());
        world.kill(1);
        let disk = &mut world.nodes[1].disk;
        (disk.records, disk.known_at, disk.blobs, disk.members) = snapshot;
        world.start(1);
        world.run_for(HOUR * 2);
        assert_eq!((world.pods(job), world.pods(later), world.ledger.runs.len()), (1, 1, 2));
        let warnings = world.peer(1).unwrap().snapshot(world.local_now(1)).complaints.concat();
        assert!(warnings.contains(&job.to_string()) && warnings.contains(&schedule.to_string()), "{warnings}");
    }
}
