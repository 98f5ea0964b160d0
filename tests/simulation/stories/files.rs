//! Tests how long stored files are kept.

use std::time::Duration;

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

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
