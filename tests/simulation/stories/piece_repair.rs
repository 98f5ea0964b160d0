//! Tests when large pieces are copied after nodes have gone or come.

use std::ops::Range;
use std::time::Duration;

use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::file::FileContent;
use flockwork_model::request::{Request, Response};
use flockwork_model::verdict::ClusterState;

use super::{SECOND, cluster_of};
use flockwork_simulation::world::{Options, World};

const MINUTE: Duration = Duration::from_mins(1);
const PIECE_BYTES: usize = 80 << 10;

/// Four nodes with the `repair_after` of the profile `lan`, and three copies of each piece.
fn cluster_with_pieces(count: u32) -> (World, Vec<BlobId>) {
    let mut world = cluster_of(Options { repair_after: MINUTE, ..Options::new(1, 4) });
    let pieces = store(&mut world, 0..count);
    world.wait_until("all copies exist", |world| fewest_copies(world, &pieces) == 3);
    world.run_for(SECOND * 2);
    (world, pieces)
}

fn store(world: &mut World, numbers: Range<u32>) -> Vec<BlobId> {
    let mut pieces = Vec::new();
    for number in numbers {
        let piece = Blob::new(number.to_be_bytes().repeat(PIECE_BYTES / 4));
        let content = FileContent::Piece(piece.reference());
        pieces.push(piece.id());
        world.store_file(0, content.clone(), Some(piece));
        world.wait_until("the piece is stored", |world| world.clients.files.contains_key(&content.id()));
    }
    pieces
}

fn fewest_copies(world: &World, pieces: &[BlobId]) -> usize {
    let copies =
        |piece| world.up().into_iter().filter(|node| world.nodes[*node].disk.blobs.contains_key(piece)).count();
    pieces.iter().map(copies).min().unwrap()
}

fn copies_on_disks(world: &World) -> usize {
    world.nodes.iter().map(|node| node.disk.blobs.len()).sum()
}

fn deferred_bytes(world: &World) -> u64 {
    let reports = world.peer(0).unwrap().assess(world.local_now(0)).reports;
    reports.values().map(|report| report.backlog.deferred_bytes).sum()
}

#[test]
fn reboot_of_five_minutes_copies_no_piece() {
    for shut_down in [World::power_off, World::kill, World::stop] {
        let (mut world, pieces) = cluster_with_pieces(30);
        let has_copied = |world: &World| copies_on_disks(world) != 3 * pieces.len();
        shut_down(&mut world, 3);
        assert!(!world.run_until(5 * MINUTE, has_copied));
        assert_eq!(deferred_bytes(&world), (world.nodes[3].disk.blobs.len() * PIECE_BYTES) as u64);
        assert_ne!(world.verdict(0).state, ClusterState::Stuck);
        world.start(3);
        assert!(!world.run_until(SECOND * 30, has_copied));
        assert_eq!(deferred_bytes(&world), 0);
        world.assert_recovers();
    }
}

#[test]
fn cluster_converges_soon_after_a_stop_and_names_the_missing_copies() {
    let (mut world, _) = cluster_with_pieces(30);
    let is_converged = |world: &World| (0..3).all(|node| world.verdict(node).state == ClusterState::Converged);
    world.stop(3);
    world.run_for(SECOND * 20);
    assert!(!world.run_until(MINUTE, |world| !is_converged(world)), "{:?}", world.verdict(0));
    assert!(world.verdict(0).reason.ends_with("of files lack a copy"), "{:?}", world.verdict(0));
}

#[test]
fn new_pieces_get_their_third_copy_at_once_and_old_ones_after_ten_minutes() {
    let (mut world, old) = cluster_with_pieces(30);
    world.power_off(3);
    world.run_for(2 * MINUTE);
    let new = store(&mut world, 30..40);
    world.run_for(SECOND);
    assert_eq!((fewest_copies(&world, &new), fewest_copies(&world, &old)), (3, 2));
    world.run_for(8 * MINUTE + SECOND * 30);
    assert_eq!(fewest_copies(&world, &old), 3);
    world.assert_recovers();
}

#[test]
fn impact_counts_bytes_and_a_last_copy_is_repaired_at_once() {
    let (mut world, pieces) = cluster_with_pieces(30);
    world.power_off(3);
    world.run_for(2 * MINUTE);
    let is_on_both = |piece: &&BlobId| [2, 3].iter().all(|node| world.nodes[*node].disk.blobs.contains_key(piece));
    let on_both = pieces.iter().filter(is_on_both).count() as u64;
    let ask = world.ask(0, Request::NodeImpact(world.nodes[2].id)).unwrap();
    let Ok(Response::NodeImpact(impact)) = world.answer(ask) else { panic!("no impact") };
    assert!(on_both > 0 && impact.thin == on_both, "{on_both} pieces, but {impact:?}");
    world.power_off(2);
    assert!(world.run_until(SECOND * 20, |world| fewest_copies(world, &pieces) == 2));
    world.assert_recovers();
}

#[test]
fn drain_and_forget_do_not_wait() {
    let (mut world, pieces) = cluster_with_pieces(30);
    world.drain(3, true);
    assert!(world.run_until(SECOND * 20, |world| world.nodes[3].disk.blobs.is_empty()));
    assert_eq!(fewest_copies(&world, &pieces), 3);

    let (mut world, pieces) = cluster_with_pieces(30);
    world.power_off(3);
    world.wait_until_down(3);
    world.forget(0, 3).unwrap();
    assert!(world.run_until(SECOND * 20, |world| fewest_copies(world, &pieces) == 3));
}

#[test]
fn repair_does_not_wait_for_the_disk_of_a_replaced_node() {
    let (mut world, pieces) = cluster_with_pieces(30);
    world.power_off(3);
    world.wait_until_down(3);
    let successor = world.add_machine();
    world.start(successor);
    world.call(successor, |peer| peer.rename("n3".to_owned()));
    assert!(world.run_until(SECOND * 20, |world| fewest_copies(world, &pieces) == 3));
}

#[test]
fn new_pieces_overtake_the_filling_of_a_new_node() {
    let (mut world, old) = cluster_with_pieces(800);
    let added = world.add_machine();
    world.start(added);
    world.wait_until("the node fills its disk", |world| !world.nodes[added].disk.blobs.is_empty());
    let new = store(&mut world, 800..805);
    world.wait_until("the new pieces have their copies", |world| fewest_copies(world, &new) == 3);
    assert!(new.iter().any(|piece| world.nodes[added].disk.blobs.contains_key(piece)));
    assert!(old.iter().any(|piece| world.peer(added).unwrap().blobs().is_missing(*piece)));
    world.assert_recovers();
}
