//! Runs random scripts with `--sync` and locally, and compares the two directories. `SYNC_SEEDS=300` tries more.
//!
//! Each difference from the local run must be named in the command's output, or be on the manual's list of what stays behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::Cluster;
use crate::files::Desk;

const FILES: [&str; 10] = ["a", "b c", "-n", "ü*[1]", "two\nlines", ".hidden", "{}%2F?#", "d/a", "d/e/\\$x", "new/f"];
const LINKS: [&str; 2] = ["link", "d/link"];

/// The files that exist before a script have this time, in seconds since 1970.
const OLD: i64 = 1_600_000_000;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Entry {
    File { content: String, mode: u32 },
    Link(String),
    Directory,
}

type Listing = BTreeMap<String, (Entry, SystemTime)>;

pub(super) fn list(dir: &Path) -> Listing {
    let mut all = Listing::new();
    for entry in dir.read_dir().unwrap().map(Result::unwrap) {
        let (name, found) = (entry.file_name().into_string().unwrap(), entry.metadata().unwrap());
        let described = if found.is_dir() {
            all.extend(list(&entry.path()).into_iter().map(|(inner, entry)| (format!("{name}/{inner}"), entry)));
            Entry::Directory
        } else if found.is_symlink() {
            Entry::Link(entry.path().read_link().unwrap().display().to_string())
        } else {
            Entry::File { content: fs::read_to_string(entry.path()).unwrap(), mode: found.mode() & 0o777 }
        };
        all.insert(name, (described, found.modified().unwrap()));
    }
    all
}

fn pick<'a>(random: &mut StdRng, all: &[&'a str]) -> &'a str {
    all[random.random_range(0..all.len())]
}

/// A step may fail, such as the move of a missing file. All lines of content have one length.
pub(super) fn script(random: &mut StdRng, steps: usize) -> String {
    let step = |_| {
        let [file, other] = [(); 2].map(|()| format!("'./{}'", pick(random, &FILES)));
        let text = random.random_range(100..1_000);
        match random.random_range(0..13) {
            0..=2 => format!("echo {text} >{file}"),
            3 => format!("echo {text} >>{file}"),
            4 => format!("touch {file}"),
            5 => format!("rm {file}"),
            6 => format!("mv {file} {other}"),
            7 => format!("chmod {} {file}", pick(random, &["600", "640", "644", "700", "755"])),
            8 => format!("ln -sfn '{}' {}", pick(random, &["a", "e", "d", "none"]), pick(random, &LINKS)),
            9 => format!("mkdir -p {}", pick(random, &["new", "empty/inner"])),
            10 => format!("touch -r {file} time && echo {text} >{file} && touch -r time {file}; rm time"),
            11 => format!("ln {file} hard; rm hard"),
            _ => format!("rm -r {}", pick(random, &["link", "d/e"])),
        }
    };
    format!("umask 022; exec 2>/dev/null\n{}\ntrue", (0..steps).map(step).collect::<Vec<_>>().join("\n"))
}

fn content_of(entry: Option<&(Entry, SystemTime)>) -> Option<&str> {
    if let (Entry::File { content, .. }, _) = entry? { Some(content) } else { None }
}

/// Returns the number of conflicts.
async fn check(cluster: &Cluster, seed: u64) -> usize {
    let random = &mut StdRng::seed_from_u64(seed);
    let desk = Desk::at(cluster);
    let (setup, job) = (script(random, 25), script(random, 12));
    let edited: Vec<&str> = (0..seed % 3).map(|_| pick(random, &FILES[..8])).collect();
    let context = format!("seed {seed}, edits of {edited:?} during\n{job}");
    fs::write(desk.path("setup"), setup).unwrap();
    fs::write(desk.path("job"), job).unwrap();
    // So many files travel in packs.
    let padding = if seed.is_multiple_of(4) { "seq 70 | split -l 1" } else { "true" };
    let prepare =
        format!("mkdir -p here/d/e; cd here; {padding}; sh ../setup; find . -type f -exec touch -d @{OLD} {{}} +");
    desk.shell(&format!("{prepare}; cp -a . ../local; cd ../local; sh ../job")).await.success();
    let (before, local) = (list(&desk.path("here")), list(&desk.path("local")));

    // The node shares this disk, so the job itself can make the edits that happen meanwhile.
    let edits: String = edited.iter().map(|name| format!("echo mine >\"$1\"/'{name}'\n")).collect();
    fs::write(desk.path("edits"), edits).unwrap();
    let command = r#"--sync -- sh -c 'sh "$0/../edits" "$0"; sh "$0/../job"' "$PWD""#;
    let command = match seed % 2 {
        0 => format!("flockwork run {command}"),
        _ => format!("flockwork submit {command}; flockwork fetch --follow last"),
    };
    let run = desk.shell(&format!("umask 022; cd here; {command}")).await;

    let mut here = list(&desk.path("here"));
    let trash: Listing = here.extract_if(.., |path, _| path.starts_with(".flockwork-trash")).collect();
    let mut expected = before.clone();
    expected.extend(local.clone());
    let mut conflicts = 0;
    for name in FILES.into_iter().filter(|name| edited.contains(name)) {
        assert_eq!(content_of(here.remove(name).as_ref()), Some("mine\n"), "{name:?}: {context}");
        let beside = here.extract_if(.., |path, _| path.starts_with(&format!("{name}.flockwork-"))).next().unzip().1;
        let change = content_of(local.get(name)).filter(|content| Some(*content) != content_of(before.get(name)));
        assert_eq!(content_of(beside.as_ref()), change, "{name:?}: {context}");
        conflicts += usize::from(change.is_some());
        expected.remove(name);
    }
    // After a conflict, nothing is deleted.
    if conflicts == 0 {
        let holds_edit = |name: &str| edited.iter().any(|edit| Path::new(edit).starts_with(name));
        for (name, (entry, _)) in expected.extract_if(.., |name, _| !local.contains_key(name) && !holds_edit(name)) {
            let is_kept = trash.iter().any(|(path, kept)| path.ends_with(&format!("/{name}")) && kept.0 == entry);
            assert!(is_kept || entry == Entry::Directory, "{name:?} is not in the trash: {context}");
        }
        conflicts += edited.iter().filter(|name| before.contains_key(**name) && !local.contains_key(**name)).count();
    }
    assert_eq!(run.code, Some((conflicts > 0).into()), "{run:?}: {context}");
    let entries =
        |all: &Listing| all.iter().map(|(name, (entry, _))| (name.clone(), entry.clone())).collect::<Vec<_>>();
    assert_eq!(entries(&here), entries(&expected), "{context}");
    for (name, entry) in expected.iter().filter(|(_, entry)| content_of(Some(entry)).is_some()) {
        let time = desk.path("here").join(name).metadata().unwrap().mtime();
        // The files that follow a conflict get a time that is even older.
        assert!(time >= OLD || run.err.contains("got an old modification time"), "the time of {name:?}: {context}");
        let is_new = time != OLD;
        // A file may have been moved onto one that is equal, also in its time.
        let may_be_replaced = context.contains(&format!("' './{name}'"));
        let has_changed = before.get(name) != Some(entry);
        assert!(is_new == has_changed || is_new && may_be_replaced, "the time of {name:?}: {context}");
    }
    conflicts
}

/// The places to which a job may write. `closed` becomes read-only here while the job runs, and `far` becomes a link.
const PLACES: [&str; 9] = [".", "d", "..", "../results", "../../elsewhere", "ref", "closed", "far", "__pycache__"];

/// Writes five files in a random order. A note lists no more than that.
async fn check_places(cluster: &Cluster, seed: u64) -> Vec<&'static str> {
    let random = &mut StdRng::seed_from_u64(seed);
    let desk = Desk::at(cluster);
    let places: Vec<&str> = (0..5).map(|_| pick(random, &PLACES)).collect();
    let mut name_of = |(at, place)| format!("{place}/{}-{seed}-{at}", random.random_range(0..10));
    let paths: Vec<String> = places.iter().enumerate().map(&mut name_of).collect();
    let write =
        |(at, (place, path))| format!("mkdir -p {place}; echo {at} >{path} && touch -d @200000000{at} {path}\n");
    let job: String = places.iter().zip(&paths).enumerate().map(write).collect();
    fs::write(desk.path("job"), format!("{job}true")).unwrap();
    let prepare = "mkdir -p remote/src/d remote/src/ref remote/src/closed remote/src/far; touch remote/src/ref/genome";
    desk.shell(&format!("{prepare}; cp -a remote local; cd local/src; sh ../../job")).await.success();
    desk.shell("rm -rf elsewhere").await.success();

    let obstacles = r#"chmod 555 "$0/closed"; rmdir "$0/far"; ln -s d "$0/far""#;
    // Root may write everywhere, unless it gives up that right.
    let limited = "$([ $(id -u) != 0 ] || echo setpriv --bounding-set=-dac_override)";
    let command = format!(r#"flockwork run --sync --data ref -- sh -c '{obstacles}; sh "$0/../../job"' "$PWD""#);
    let run = desk.shell(&format!("cd remote/src; {limited} {command}")).await;

    let context = format!("seed {seed}: {run:?}\n{job}");
    let mut times = Vec::new();
    let mut has_gap = false;
    for (at, (place, path)) in places.iter().zip(&paths).enumerate() {
        let here = desk.path("remote/src").join(path);
        if fs::read_to_string(&here).is_ok_and(|content| content == format!("{at}\n")) {
            let modified = here.metadata().unwrap().modified().unwrap();
            let is_old = here.metadata().unwrap().mtime() < OLD;
            assert!(
                is_old == has_gap && (!is_old || run.err.contains("got an old modification time")),
                "{path}: {context}"
            );
            times.extend((!is_old).then_some(modified));
        } else {
            assert!(*place == "__pycache__" || run.err.contains(path.as_str()), "{path} is not named: {context}");
            has_gap |= ["closed", "far"].contains(place);
        }
    }
    assert!(times.is_sorted_by(|earlier, later| earlier < later), "{context}");
    let has_file_above = places.iter().any(|place| place.starts_with(".."));
    assert_eq!(run.code, Some(if has_file_above { 125 } else { has_gap.into() }), "{context}");
    places
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_file_returns_in_its_order_or_is_named() {
    let cluster = Cluster::of(1).await;
    let mut tried = BTreeSet::new();
    for seed in 0..std::env::var("SYNC_SEEDS").map_or(16, |seeds| seeds.parse().unwrap()) {
        tried.extend(check_places(&cluster, seed).await);
    }
    assert_eq!(tried, BTreeSet::from(PLACES));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn sync_gives_the_directory_of_a_local_run() {
    let cluster = Cluster::of(1).await;
    let mut conflicts = 0;
    for seed in 0..std::env::var("SYNC_SEEDS").map_or(24, |seeds| seeds.parse().unwrap()) {
        conflicts += check(&cluster, seed).await;
    }
    assert!(conflicts > 0, "no seed has tried a conflict");
}
