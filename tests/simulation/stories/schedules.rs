//! Tests that every planned time of a schedule is handled once, whatever happens to its owner.

use std::time::Duration;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::request::{Request, Response};
use flockwork_model::schedule::{Missed, Overlap, Schedule, ScheduleAction};
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// A schedule whose runs take `ms` milliseconds each.
fn every(seconds: u32, ms: u64, overlap: Overlap, missed: Missed) -> Spec {
    let schedule = Schedule { every: Some(SECOND * seconds), overlap, missed, ..Schedule::default() };
    Spec { schedule: Some(Box::new(schedule)), ..work(ms, 0) }
}

/// The runs of the schedule that any node holds, by their planned times.
fn runs(world: &World, schedule: ObjectId) -> Vec<Job> {
    let peers = world.up().into_iter().filter_map(|node| world.peer(node));
    let held = peers.flat_map(|peer| peer.records().iter().map(|(job, _)| job).collect::<Vec<_>>());
    let of_schedule = |job: &ObjectId| job.without_task_number() == schedule.of_task(0).without_task_number();
    let ids: std::collections::BTreeSet<ObjectId> = held.filter(of_schedule).collect();
    ids.into_iter().filter_map(|id| world.merged(id)).collect()
}

fn planned_seconds(world: &World, schedule: ObjectId) -> Vec<u32> {
    runs(world, schedule).iter().map(|run| run.submission.task_of.unwrap().number).collect()
}

/// Checks that the planned times follow each other without a gap.
#[track_caller]
fn assert_complete(times: &[u32], interval: u32) {
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] == interval), "{times:?}");
}

/// Checks that each run started after the end of the one before.
#[track_caller]
fn assert_no_overlap(runs: &[Job]) {
    let attempts: Vec<_> =
        runs.iter().flat_map(|run| run.attempts.values()).filter(|run| run.started_at.is_some()).collect();
    assert!(attempts.len() >= 2, "{} runs have started", attempts.len());
    for pair in attempts.windows(2) {
        assert!(!pair[0].is_live() && Some(pair[0].outcome.at) <= pair[1].started_at, "{pair:?}");
    }
}

fn act(world: &mut World, job: ObjectId, action: ScheduleAction) -> Result<ObjectId, String> {
    let request = world.ask(0, Request::Schedule { job: job.into(), action }).unwrap();
    let Response::Job(answer) = world.answer(request).map_err(|refusal| refusal.message)? else { panic!("no job") };
    Ok(answer.record.id)
}

fn trigger(world: &mut World, schedule: ObjectId) -> Result<ObjectId, String> {
    act(world, schedule, ScheduleAction::Trigger { at: world.local_now(0).wall })
}

#[test]
fn all_missed_runs_follow_each_other() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let id = world.submit(0, every(10, 700, Overlap::Skip, Missed::All));
    world.run_for(SECOND * 5);
    (0..3).for_each(|node| world.kill(node));
    world.run_for(SECOND * 100);
    (0..3).for_each(|node| world.start(node));
    world.run_for(SECOND * 60);
    let times = planned_seconds(&world, id);
    assert!(times.len() >= 15, "{times:?}");
    assert_complete(&times[..11], 10);
    assert_no_overlap(&runs(&world, id));
    world.cancel(0, id).unwrap();
    world.assert_recovers();
}

#[test]
fn triggered_and_planned_runs_keep_the_rule_for_overlaps() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let [skip, replace] =
        [Overlap::Skip, Overlap::Replace].map(|rule| world.submit(0, every(20, 60_000, rule, Missed::Last)));
    for schedule in [skip, replace] {
        trigger(&mut world, schedule).unwrap();
    }
    world.run_for(SECOND * 5);
    assert!(trigger(&mut world, skip).unwrap_err().contains("has not ended"));
    trigger(&mut world, replace).unwrap();
    world.run_for(SECOND * 25);
    assert_eq!([skip, replace].map(|schedule| runs(&world, schedule).len()), [1, 3]);
    assert_no_overlap(&runs(&world, replace));
    for id in [skip, replace] {
        world.cancel(0, id).unwrap();
    }
    world.assert_recovers();
}

#[test]
fn successor_of_a_retired_schedule_begins_after_its_last_run() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let old = world.submit(0, every(5, 20_000, Overlap::Skip, Missed::Last));
    world.run_for(SECOND * 7);
    let after = vec![Dependency { job: old, condition: Condition::Ended }];
    let new = world.submit(0, Spec { after, ..every(2, 100, Overlap::Skip, Missed::All) });
    act(&mut world, old, ScheduleAction::Retire { reason: "replaced".into() }).unwrap();
    world.wait_for(old, JobState::Cancelled);
    world.run_for(SECOND * 5);
    let (of_old, of_new) = (runs(&world, old), runs(&world, new));
    assert_eq!(of_old.iter().map(Job::state).collect::<Vec<_>>(), [JobState::Succeeded]);
    assert!((2..=3).contains(&of_new.len()), "{} runs", of_new.len());
    assert_no_overlap(&[of_old, of_new].concat());
    world.cancel(0, new).unwrap();
    world.assert_recovers();
}

#[test]
fn no_run_is_left_out_or_repeated_while_owners_die() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 5) });
    let id = world.submit(0, every(2, 100, Overlap::Allow, Missed::Last));
    for _ in 0..4 {
        world.run_for(SECOND * 10);
        let owner = world.owner(id);
        world.kill(owner);
        world.run_for(SECOND * 15);
        world.start(owner);
    }
    let times = planned_seconds(&world, id);
    assert!(times.len() >= 48, "{} runs in 100 s", times.len());
    assert_complete(&times, 2);
    world.cancel(world.up()[0], id).unwrap();
    world.wait_for(id, JobState::Cancelled);
    world.assert_recovers();
}

#[test]
fn both_sides_of_a_network_partition_begin_the_same_runs() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 5) });
    let id = world.submit(0, every(5, 100, Overlap::Allow, Missed::Last));
    world.run_for(SECOND * 12);
    let owner = world.owner(id);
    let minority = [owner, world.others(&[owner])[0]];
    world.partition_network(&minority);
    world.run_for(SECOND * 40);
    world.heal();
    world.run_for(SECOND * 10);
    assert_complete(&planned_seconds(&world, id), 5);
    world.cancel(0, id).unwrap();
    world.assert_recovers();
}

#[test]
fn missed_runs_begin_as_the_schedule_says() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let last = world.submit(0, every(10, 100, Overlap::Skip, Missed::Last));
    let all = world.submit(0, every(10, 100, Overlap::Allow, Missed::All));
    world.run_for(SECOND * 5);
    (0..3).for_each(|node| world.kill(node));
    world.run_for(SECOND * 300);
    (0..3).for_each(|node| world.start(node));
    world.run_for(SECOND * 9);
    let (after_last, after_all) = (runs(&world, last).len(), runs(&world, all).len());
    assert!((1..=2).contains(&after_last) && (30..=31).contains(&after_all), "{after_last} and {after_all} runs");
    for id in [last, all] {
        world.cancel(0, id).unwrap();
    }
    world.assert_recovers();
}

#[test]
fn unfinished_run_is_followed_as_the_schedule_says() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let skip = world.submit(0, every(5, 12_000, Overlap::Skip, Missed::Last));
    let replace = world.submit(0, every(5, 12_000, Overlap::Replace, Missed::Last));
    world.run_for(SECOND * 34);
    // Each run takes 12 s, so it ends in the third interval.
    assert_eq!(runs(&world, skip).len(), 2);
    let replaced = runs(&world, replace);
    let cancelled = replaced.iter().filter(|run| run.state() == JobState::Cancelled).count();
    assert!(
        (6..=7).contains(&replaced.len()) && cancelled == replaced.len() - 1,
        "{cancelled} of {} runs were cancelled",
        replaced.len()
    );
    for id in [skip, replace] {
        world.cancel(0, id).unwrap();
    }
    world.assert_recovers();
}

#[test]
fn runs_expire_while_their_schedule_goes_on() {
    let mut world = cluster(3);
    let spec = Spec { ttl: Some(Duration::from_secs(3_600)), ..every(600, 100, Overlap::Skip, Missed::Last) };
    let id = world.submit(0, spec);
    world.run_for(SECOND * 3 * 3_600);
    let held = runs(&world, id).len();
    assert!((6..=14).contains(&held), "{held} of 18 runs are held");
    assert_eq!(world.state(id), Some(JobState::Pending));
    world.cancel(0, id).unwrap();
    world.assert_recovers();
}

#[test]
fn paused_schedule_begins_no_runs_and_leaves_out_the_times_of_the_pause() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 4) });
    let id = world.submit(0, every(10, 100, Overlap::Allow, Missed::All));
    let pause = |world: &mut World, is_paused| {
        let via = world.up()[0];
        let request = world.ask(via, Request::Pause { job: id.into(), is_paused }).unwrap();
        assert!(matches!(world.answer(request), Ok(Response::Job(_))));
    };
    world.run_for(SECOND * 15);
    pause(&mut world, true);
    let before = runs(&world, id).len();
    let owner = world.owner(id);
    world.kill(owner);
    world.run_for(SECOND * 45);
    pause(&mut world, false);
    world.run_for(SECOND);
    assert_eq!(runs(&world, id).len(), before, "nothing runs at once");
    world.run_for(SECOND * 20);
    assert_eq!(runs(&world, id).len(), before + 2);
    let (via, other) = (world.up()[0], world.submit(world.up()[0], work(100, 0)));
    let request = world.ask(via, Request::Pause { job: other.into(), is_paused: true }).unwrap();
    assert!(world.answer(request).unwrap_err().message.contains("is no schedule"));
    world.cancel(via, id).unwrap();
    world.assert_recovers();
}

#[test]
fn schedule_misses_no_run_while_a_link_of_its_owner_is_broken() {
    let mut world = cluster(3);
    let schedule = world.submit(0, every(10, 100, Overlap::default(), Missed::default()));
    let owner = world.owner(schedule);
    world.run_for(SECOND * 15);
    world.break_link(owner, (owner + 1) % 3);
    world.run_for(SECOND * 120);
    assert_complete(&planned_seconds(&world, schedule), 10);
    assert!(runs(&world, schedule).iter().filter(|run| run.state() == JobState::Succeeded).count() >= 13);
    world.cancel(0, schedule).unwrap();
    world.assert_recovers();
}
