use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::file_version::STAMP_TICK;

const PATHS: [&str; 8] = ["a", "b", "d", "d.txt", "d/a", "d/e", "d/e/a", "a/b"];

fn scan_all(root: &Path) -> Index {
    scan(root, &BTreeMap::new(), |_, _| true).unwrap()
}

/// The index with the mode and the bytes of each file, which no time stamp can deceive.
fn read_all(root: &Path) -> Index<(u32, Vec<u8>)> {
    let Index { files, links, directories } = scan_all(root);
    let files = files.into_iter().map(|(path, entry)| (path.clone(), (entry.mode, fs::read(root.join(path)).unwrap())));
    Index { files: files.collect(), links, directories }
}

/// Writes as many bytes as the file has, and sets its mtime back, as `cp -p` can.
fn write_in_secret(path: &Path, byte: u8) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let before = file.metadata()?;
    file.write_all(&vec![byte; before.len() as usize])?;
    file.set_modified(before.modified()?)
}

/// Many of these changes are impossible, and do nothing then. No link leads anywhere.
fn change_at_random(root: &Path, rng: &mut StdRng) {
    let path = root.join(PATHS.choose(rng).unwrap());
    let other = root.join(PATHS.choose(rng).unwrap());
    let _ = match rng.random_range(0..10) {
        0 | 1 => fs::write(path, rng.random::<[u8; 4]>()),
        2 | 3 => fs::create_dir_all(path),
        4 => File::options().append(true).open(path).and_then(|mut file| file.write_all(b"more")),
        5 => write_in_secret(&path, rng.random()),
        6 => fs::rename(path, other),
        7 => symlink(format!("missing/{}", rng.random_range(0..2)), path),
        8 if path.is_file() => fs::set_permissions(path, fs::Permissions::from_mode(0o700)),
        _ => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(path)),
    };
}

fn index_with_contents(root: &Path) -> Index {
    let mut index = scan_all(root);
    for (path, entry) in &mut index.files {
        entry.content = Some(reference_of(File::open(root.join(path)).unwrap(), entry.size()).unwrap().id);
    }
    index
}

fn changes_since(base: &Index, root: &Path) -> Changes {
    diff(base, scan_all(root), |path, earlier, now| now.has_content_of(earlier, true, || File::open(root.join(path))))
}

#[test]
fn changes_turn_the_earlier_directory_into_the_later_one() {
    let top = tempfile::tempdir().unwrap();
    let mut cases = Vec::new();
    for seed in 0..500 {
        let (root, mut rng) = (top.path().join(seed.to_string()), StdRng::seed_from_u64(seed));
        fs::create_dir(&root).unwrap();
        for _ in 0..20 {
            change_at_random(&root, &mut rng);
        }
        cases.push((index_with_contents(&root), read_all(&root), root, rng));
    }
    std::thread::sleep(STAMP_TICK);
    let (mut deletions, mut writes) = (0, 0);
    for (base, mut replayed, root, mut rng) in cases {
        let unchanged = changes_since(&base, &root);
        assert_eq!((unchanged.written, unchanged.deleted), (Index::default(), Vec::new()), "{root:?}");
        for _ in 0..rng.random_range(1..10) {
            change_at_random(&root, &mut rng);
        }
        let Changes { written, deleted } = changes_since(&base, &root);
        for path in deleted.iter().rev() {
            let name = path.trim_end_matches('/');
            assert!(base.contains(name) && path.ends_with('/') == base.directories.contains_key(name), "{root:?}");
            assert!(!replayed.paths().any(|inner| inner.starts_with(&format!("{name}/"))), "{root:?}: {deleted:?}");
            replayed.retain(|other| other != name);
        }
        let mut arriving = read_all(&root);
        arriving.retain(|path| written.contains(path));
        replayed.retain(|path| !written.contains(path));
        replayed.append(arriving);
        assert_eq!(replayed, read_all(&root), "{root:?}");
        deletions += deleted.len();
        writes += written.paths().count();
    }
    assert!(deletions > 100 && writes > 100, "{deletions} deletions and {writes} writes");
}

#[test]
fn content_decides_about_a_doubtful_change() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["linked", "rewritten", "longer", "untouched"] {
        fs::write(dir.path().join(name), "old").unwrap();
    }
    let base = index_with_contents(dir.path());
    std::thread::sleep(STAMP_TICK);
    fs::hard_link(dir.path().join("linked"), dir.path().join("new")).unwrap();
    write_in_secret(&dir.path().join("rewritten"), b'x').unwrap();
    fs::write(dir.path().join("longer"), "older").unwrap();
    let now = scan_all(dir.path());
    let changes =
        ["linked", "rewritten", "longer", "untouched"].map(|name| now.files[name].change_since(&base.files[name]));
    assert_eq!(changes, [Change::Doubtful, Change::Doubtful, Change::Grown, Change::None]);
    assert_eq!(Vec::from_iter(changes_since(&base, dir.path()).written.paths()), ["longer", "new", "rewritten"]);
}

#[test]
fn file_without_true_times_is_always_read() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("mapped"), "new").unwrap();
    let now = scan_all(dir.path()).files["mapped"];
    let earlier = Entry { content: Some(reference_of(&b"old"[..], 3).unwrap().id), ..now };
    let is_same =
        |has_true_times| now.has_content_of(&earlier, has_true_times, || File::open(dir.path().join("mapped")));
    assert_eq!([true, false].map(is_same), [true, false]);
}

#[test]
fn scan_takes_known_entries_and_leaves_out_refused_directories() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("refused")).unwrap();
    for name in ["known", "new", "refused/inner"] {
        fs::write(dir.path().join(name), name).unwrap();
    }
    let known = ["known", "gone"].map(|name| (name.to_owned(), Entry::default())).into();
    let index = scan(dir.path(), &known, |path, _| path != "refused").unwrap();
    assert_eq!(Vec::from_iter(index.paths()), ["known", "new"]);
    assert_eq!(["known", "new"].map(|name| index.files[name].size()), [0, 3]);
}
