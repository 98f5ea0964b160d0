//! Sends random directory trees through `--in`, `--out`, `--files-from` and `fetch`, and expects them back equal.
//!
//! `FLOCKWORK_TEST_TREES=N` tries the random seeds below N.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Desk;
use crate::cluster::Cluster;

const NAMES: [&str; 20] = [
    "a",
    "a.part",
    "song [live].txt",
    "*",
    "?",
    "{}",
    "{#}",
    "{a,b}",
    "back\\slash",
    "day=7",
    "-rf",
    " ",
    "line\nend",
    "größe 日本",
    ".hidden",
    "...",
    "%2F",
    "$(x)'\"",
    "#?&",
    "attributes",
];

#[derive(Debug, PartialEq, Eq)]
enum Entry {
    File(Vec<u8>, u32),
    Directory(u32),
    Link(PathBuf),
}

/// Fills `dir`, which is `depth` directories below the top of the tree.
fn fill(dir: &Path, depth: usize, rng: &mut StdRng) {
    fs::create_dir(dir).unwrap();
    let long = "n".repeat(255);
    let names: Vec<&str> = NAMES.into_iter().chain([long.as_str()]).collect();
    let count = if depth == 0 { 8 } else { rng.random_range(0..5) };
    for name in names.sample(rng, count) {
        let path = dir.join(name);
        match rng.random_range(0..4) {
            0 if depth < 2 => fill(&path, depth + 1, rng),
            1 => symlink("../".repeat(rng.random_range(0..=depth)) + NAMES.choose(rng).unwrap(), path).unwrap(),
            _ => {
                fs::write(&path, (0..rng.random_range(0..3) * 50).map(|_| rng.random()).collect::<Vec<u8>>()).unwrap();
                set_mode(&path, *[0o644, 0o755, 0o600, 0o700, 0o444, 0o664, 0o750].choose(rng).unwrap());
            }
        }
    }
    set_mode(dir, *[0o755, 0o700, 0o775, 0o555].choose(rng).unwrap());
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn entries(top: &Path) -> BTreeMap<PathBuf, Entry> {
    let (mut all, mut unread) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = unread.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        let mode = found.permissions().mode() & 0o777;
        let entry = if found.is_symlink() {
            Entry::Link(fs::read_link(&path).unwrap())
        } else if found.is_dir() {
            unread.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            // Only root can delete a directory without this right.
            set_mode(&path, mode | 0o700);
            Entry::Directory(mode)
        } else {
            Entry::File(fs::read(&path).unwrap(), mode)
        };
        all.insert(path.strip_prefix(top).unwrap().to_owned(), entry);
    }
    all
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn random_trees_come_back_equal() {
    let cluster = Cluster::of(2).await;
    let seeds = std::env::var("FLOCKWORK_TEST_TREES").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let (desk, rng) = (Desk::at(&cluster), &mut StdRng::seed_from_u64(seed));
        fs::create_dir(desk.path("sent")).unwrap();
        // The directory of an array's task gets its name from a line.
        let name =
            *NAMES.iter().filter(|name| !name.contains('\n') && **name != " ").collect::<Vec<_>>().choose(rng).unwrap();
        fill(&desk.path("sent").join(name), 0, rng);
        fs::write(desk.path("lines"), format!("./{name}\n")).unwrap();
        let first = match seed % 3 {
            0 => r#"flockwork submit --wait --in "$(cat ../lines)" --out '*' -- true"#,
            1 => "flockwork submit --wait -a ../lines --in {} --out {} -- true",
            _ => "flockwork submit --wait --in ../sent --out sent -- true",
        };
        let below = if seed % 3 == 2 { "/sent" } else { "" };
        let script = format!(
            "umask 0 && cd sent && {first} && flockwork run --files-from first=last --out first -- true && \
             flockwork fetch last first --to ../fetched"
        );
        let run = desk.shell(&script).await;
        assert!(run.code == Some(0) && !run.err.contains("warning"), "random seed {seed}: {run:?}");
        let back = desk.path(&format!("fetched/first{below}")).join(name);
        assert_eq!(entries(&back), entries(&desk.path("sent").join(name)), "random seed {seed}");
    }
}
