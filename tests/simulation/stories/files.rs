//! Tests how long stored files are kept.

use std::time::Duration;

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::AttemptKey;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_model::stored::Purpose;
use flockwork_protocol::sabotage::Bug;

use super::cluster_of;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

const HOUR: Duration = Duration::from_secs(3_600);

fn cluster_that_keeps_files_for(file_retention: Duration) -> World {
    cluster_of(Options { file_retention, ..Options::new(1, 3) })
}

/// Stores a file of two pieces, and returns it with the pieces.
fn store(world: &mut World, text: &str) -> [FileRef; 3] {
    let pieces = ["first", "second"].map(|part| Blob::new(format!("{text}: {part}").into_bytes()));
    let contents = pieces.clone().map(|piece| FileContent::Piece(piece.reference()));
    let stored = contents.clone().map(|content| content.reference());
    let list = FileContent::Pieces(stored.to_vec());
    for (content, piece) in contents.into_iter().zip(pieces) {
        world.store_file(0, content, Some(piece));
    }
    world.store_file(1, list.clone(), None);
    let all = [list.reference(), stored[0], stored[1]];
    world.wait_until("the file is stored", |world| all.iter().all(|file| world.clients.files.contains_key(&file.id)));
    all
}

fn exist(world: &World, files: &[FileRef]) -> bool {
    files.iter().all(|file| !world.disks_with(file.id).is_empty())
}

#[test]
fn file_is_kept_as_long_as_a_job_needs_it() {
    let mut world = cluster_that_keeps_files_for(HOUR);
    let (needed, unused) = (store(&mut world, "needed"), store(&mut world, "unused"));
    let files_in = [("data".to_owned(), needed[0])].into();
    let job = world.submit(0, Spec { files_in, ..work(100, 0) });
    world.wait_for(job, JobState::Succeeded);
    world.run_for(3 * HOUR);
    assert!(exist(&world, &needed), "the job still exists");
    assert!(!unused.iter().any(|file| exist(&world, &[*file])), "no job needs these files");
    world.clients.files.retain(|id, _| needed.iter().any(|file| file.id == *id));
    world.assert_recovers();
}

#[test]
fn directories_in_directories_are_not_followed() {
    let mut world = cluster_that_keeps_files_for(HOUR);
    let mut nested = vec![store(&mut world, "inner")[0]];
    for _ in 0..3 {
        let content = FileContent::Directory([("inner".to_owned(), *nested.last().unwrap())].into());
        nested.push(content.reference());
        world.store_file(0, content, None);
        world.run_for(Duration::from_secs(1));
    }
    let files_in = [("data".to_owned(), nested[3])].into();
    let job = world.submit(0, Spec { files_in, ..work(100, 0) });
    world.wait_for(job, JobState::Succeeded);
    world.run_for(3 * HOUR);
    assert!(exist(&world, &nested[2..]) && !exist(&world, &nested[..2]));
    world.clients.files.retain(|id, _| nested[2..].iter().any(|file| file.id == *id));
    world.assert_recovers();
}

#[test]
fn long_power_cut_loses_no_file() {
    let mut world = cluster_that_keeps_files_for(HOUR);
    let files = store(&mut world, "needed");
    let files_in = [("data".to_owned(), files[0])].into();
    world.submit(0, Spec { files_in, delay: Some(48 * HOUR), ..work(100, 0) });
    let nodes = world.up();
    nodes.iter().for_each(|node| world.power_off(*node));
    world.run_for(5 * HOUR);
    nodes.iter().for_each(|node| world.start(*node));
    world.run_for(HOUR);
    assert!(exist(&world, &files));
}

#[test]
fn each_new_job_does_not_write_its_files_again() {
    let mut world = cluster_that_keeps_files_for(24 * HOUR);
    let [file, ..] = store(&mut world, "shared");
    let mut kept_until_after_job = || {
        world.submit(0, Spec { files_in: [("data".to_owned(), file)].into(), ..work(100, 0) });
        world.run_for(Duration::from_secs(20));
        world.peer(0).unwrap().records().get(file.id).unwrap().record().kept_until
    };
    assert_eq!(kept_until_after_job(), kept_until_after_job());
}

const SECOND: Duration = Duration::from_secs(1);

/// Starts a job of a minute, and returns its node and its attempt.
fn attempt(world: &mut World) -> (usize, AttemptKey) {
    let job = world.submit(0, work(60_000, 0));
    let node = world.wait_for_pod(job);
    (node, AttemptKey { job, claim: world.ledger.runs_of(job).next().unwrap().claim })
}

fn copies(world: &World, content: &'static str) -> usize {
    world.nodes.iter().filter(|node| node.disk.blobs.contains_key(&Blob::new(content).id())).count()
}

fn save(world: &mut World, (node, key): (usize, AttemptKey), content: &str) -> FileRef {
    let file = world.save_file(node, key, content);
    world.run_for(3 * SECOND);
    file
}

fn first_violation(mut world: World) -> String {
    world.judge_files();
    world.findings.violations.first().map(ToString::to_string).unwrap_or_default()
}

#[test]
fn replaced_save_is_freed_while_a_node_is_off_and_there_after_its_return() {
    let mut world = cluster_of(Options::new(1, 3));
    let saver = attempt(&mut world);
    save(&mut world, saver, "first");
    let off = world.others(&[saver.0])[0];
    world.power_off(off);
    world.wait_until_down(off);
    save(&mut world, saver, "second");
    assert_eq!((copies(&world, "first"), copies(&world, "second")), (1, 2));
    world.start(off);
    world.wait_until("it has caught up", |world| (copies(world, "first"), copies(world, "second")) == (0, 3));
    world.assert_recovers();
}

#[test]
fn replaced_save_stays_if_another_job_names_it() {
    let violation_with = |planted| {
        let mut world = cluster_of(Options { planted, ..Options::new(1, 3) });
        let saver = attempt(&mut world);
        world.use_file(0, "first", Purpose::Read(5));
        save(&mut world, saver, "first");
        save(&mut world, saver, "second");
        world.run_for(200 * SECOND);
        first_violation(world)
    };
    assert_eq!(violation_with(None), "");
    assert!(violation_with(Some(Bug::FreeSharedWithSave)).contains("no needed piece is deleted"));
}

#[test]
fn removal_frees_within_a_minute_what_no_client_and_no_other_job_needs() {
    let mut world = cluster_of(Options::new(1, 4));
    let savers = ["own", "uploaded", "named"].map(|content| {
        let saver = attempt(&mut world);
        save(&mut world, saver, content);
        saver.1.job
    });
    world.use_file(0, "uploaded", Purpose::Upload);
    world.use_file(0, "named", Purpose::Read(5));
    world.run_for(90 * SECOND);
    savers.iter().for_each(|job| world.remove_job(0, *job));
    world.run_for(60 * SECOND);
    assert_eq!(["own", "uploaded", "named"].map(|content| copies(&world, content)), [0, 3, 3]);
    assert!(savers.iter().all(|job| world.is_sealed(*job) && world.merged(*job).unwrap().is_removed()));
    world.assert_recovers();
}

#[test]
fn removal_waits_for_the_other_side_of_a_network_partition() {
    let violation_with = |planted| {
        let mut world = cluster_of(Options { planted, ..Options::new(1, 5) });
        let saver = attempt(&mut world);
        let file = save(&mut world, saver, "model");
        world.run_for(90 * SECOND);
        let holders = world.disks_with(file.id);
        let far = world.others(&holders)[0];
        world.partition_network(&[far]);
        world.run_for(30 * SECOND);
        world.submit(far, Spec { files_in: [("model".to_owned(), file)].into(), ..work(100, 0) });
        world.remove_job(holders[0], saver.1.job);
        world.run_for(120 * SECOND);
        world.heal();
        world.run_for(200 * SECOND);
        first_violation(world)
    };
    assert_eq!(violation_with(None), "");
    assert!(violation_with(Some(Bug::IgnoreAbsentMembers)).contains("no needed piece is deleted"));
}

#[test]
fn machines_that_run_for_minutes_an_hour_free_expired_files() {
    let mut world = cluster_that_keeps_files_for(HOUR);
    let (needed, unused) = (store(&mut world, "needed"), store(&mut world, "unused"));
    world.submit(0, Spec { files_in: [("data".to_owned(), needed[0])].into(), hold: true, ..work(100, 0) });
    for _ in 0..5 {
        (0..3).for_each(|node| world.power_off(node));
        world.run_for(3_300 * SECOND);
        (0..3).for_each(|node| world.start(node));
        world.run_for(300 * SECOND);
    }
    assert!(exist(&world, &needed) && !unused.iter().any(|file| exist(&world, &[*file])));
}

#[test]
fn files_of_a_short_lived_job_go_with_it_unless_another_job_names_them() {
    let mut world = cluster_of(Options { is_leisurely: true, ..Options::new(1, 3) });
    let input = store(&mut world, "input")[0];
    let [own, named] = ["own", "named"].map(|content| {
        let files_in = [("input".to_owned(), input)].into();
        let job = world.submit(0, Spec { ttl: Some(600 * SECOND), files_in, ..work(60_000, 0) });
        let node = world.wait_for_pod(job);
        let claim = world.ledger.runs_of(job).next().unwrap().claim;
        save(&mut world, (node, AttemptKey { job, claim }), content)
    });
    world.submit(0, Spec { files_in: [("model".to_owned(), named)].into(), ..work(100, 0) });
    world.run_for(HOUR / 2);
    assert!(world.has_file(own.id));
    world.run_for(2 * HOUR);
    assert!(!exist(&world, &[own]) && world.has_file(named.id) && exist(&world, &[input]));
}
