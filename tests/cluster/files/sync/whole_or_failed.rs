//! Tests the rule for exit codes with random work, which runs locally and through each command. `SYNC_SEEDS=300` tries more.
//!
//! With the exit code 0, the output and the directory equal those of the local run. With any other, the user has lost no file.
//! A warning excuses nothing, so standard error is not read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::like_local::{Entry, list, script};
use crate::cluster::Cluster;
use crate::files::Desk;
use crate::program::{CommandResult, Running};
use crate::{eventually, seconds};

/// Each is a file of the user, and the input of one task. As code, most of them would harm `reads`.
const NAMES: [&str; 8] = ["reads", "reads copy", "it's", "$(rm reads)", "a;rm reads", "\"q\"", "r*", "ü\\n"];

/// What a task does with its input. GNU parallel takes no placeholder within quotes, so those come last.
const TASK_STEPS: [&str; 9] = [
    "sort <./{} >./{}.sorted",
    "cat ./{}",
    "echo more >>./{}",
    "rm ./{}",
    "mv ./{} ./{}.done",
    "mkdir -p out; cp ./{} out/{}",
    r"printf '%s\n' {}",
    r#"printf '%s\n' "<{}>""#,
    r#"wc -c "./{}""#,
];
const STEPS_OF_PARALLEL: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Run,
    Array,
    Parallel,
    Retry,
}

const WAYS: [Way; 4] = [Way::Run, Way::Array, Way::Parallel, Way::Retry];

/// The same work as two lines of a shell, which run in `local` and in `here`.
#[derive(Debug)]
struct Work {
    local: String,
    remote: String,
}

impl Work {
    /// `pause` is a step that stands between two others.
    fn random(way: Way, random: &mut StdRng, desk: &Desk<'_>, pause: &str) -> Self {
        if matches!(way, Way::Array | Way::Parallel) {
            let steps = if way == Way::Parallel { &TASK_STEPS[..STEPS_OF_PARALLEL] } else { &TASK_STEPS };
            let [first, second, third] = [(); 3].map(|()| *steps.choose(random).unwrap());
            let task = format!("umask 022; {first}; {second}; {pause}; {third}; true");
            fs::write(desk.path("task"), &task).unwrap();
            fs::write(
                desk.path("local-task"),
                task.replace("\"<{}>\"", "\"<$1>\"").replace("\"./{}\"", "./{}").replace("{}", "\"$1\""),
            )
            .unwrap();
            let remote = match way {
                Way::Array => {
                    r#"flockwork submit --sync --wait -a ../names -- sh -c "$(cat ../task)" >/dev/null; flockwork logs last"#
                }
                Way::Parallel | Way::Run | Way::Retry => {
                    r#"flockwork parallel --sync -k "$(cat ../task)" :::: ../names"#
                }
            };
            let local = r#"while read -r name; do sh ../local-task "$name"; done <../names"#;
            return Self { local: local.to_owned(), remote: remote.to_owned() };
        }
        let (before, after) = (script(random, 6), script(random, 6));
        let job = format!("wc -c\n{before}\nls -A\n{pause}\n{after}\ncat a 'b c'\necho end");
        fs::write(desk.path("job"), job).unwrap();
        let input = ["</dev/null", "<../names", "seq 5000 |"].choose(random).unwrap();
        let job = desk.path("job").display().to_string();
        let remote = match way {
            Way::Retry => format!(
                "if {input} flockwork run --sync -- sh -c 'echo half; mkdir {job}.failed && exit 3; sh {job}' >/dev/null; then exit 99; fi
                 flockwork retry last --sync --wait >/dev/null; flockwork logs last --tail 99 | sed 1d"
            ),
            Way::Run | Way::Array | Way::Parallel => format!("{input} flockwork run --sync -- sh {job}"),
        };
        Self { local: format!("{input} sh {job}"), remote }
    }
}

/// Returns the entries of a directory, and the contents of the files in its trash.
fn entries_and_trash(desk: &Desk<'_>, dir: &str) -> (BTreeMap<String, Entry>, Vec<Entry>) {
    let mut all: BTreeMap<_, _> = list(&desk.path(dir)).into_iter().map(|(path, (entry, _))| (path, entry)).collect();
    let trash = all.extract_if(.., |path, _| path.starts_with(".flockwork-trash")).map(|(_, entry)| entry).collect();
    (all, trash)
}

/// Runs the line through all nodes, and kills the node whose name appears in the file `victim`, if there is to be one.
async fn run(
    cluster: &mut Cluster,
    mut shell: tokio::process::Command,
    line: &str,
    victim: Option<&Path>,
) -> CommandResult {
    let addresses: Vec<&str> = cluster.live().into_iter().map(|node| cluster.node(node).http_addr()).collect();
    shell.env("FLOCKWORK_ADDR", addresses.join(","));
    let running = Running::start(shell, ["-ec", line]);
    let Some(victim) = victim else { return running.finish().await };
    let name =
        eventually("the work pauses", seconds(60), async || victim.read_link().map_err(|error| error.to_string()))
            .await;
    let node = cluster.place_of(&name.to_str().unwrap().into());
    cluster.kill(node).await;
    let result = running.finish().await;
    cluster.restart(&[node]).await;
    cluster.converge().await;
    result
}

/// Returns whether the command has exited with 0.
async fn check(cluster: &mut Cluster, seed: u64, way: Way, node_dies: bool) -> bool {
    let random = &mut StdRng::seed_from_u64(seed);
    let desk = Desk::at(cluster);
    let victim = desk.path("victim");
    // Only the first process that comes here can make the link. It waits for the death of its node.
    let pause = format!("ln -s \"$FLOCKWORK_NODE\" {} 2>/dev/null && sleep 600", victim.display());
    let work = Work::random(way, random, &desk, if node_dies { &pause } else { "true" });
    fs::write(desk.path("setup"), script(random, 25)).unwrap();
    fs::write(desk.path("names"), NAMES.join("\n") + "\n").unwrap();
    fs::create_dir_all(desk.path("here/d/e")).unwrap();
    for name in NAMES {
        fs::write(desk.path("here").join(name), format!("{}\n{name}\n", random.random::<u32>())).unwrap();
    }
    let prepare = "cd here; sh ../setup; cp -a . ../local; cd ../local; umask 022; touch ../victim";
    let expected = desk.shell(&format!("{prepare}; {}; rm ../victim", work.local)).await.success();
    let (before, _) = entries_and_trash(&desk, "here");
    let (local, _) = entries_and_trash(&desk, "local");

    // A file and a pipe take the output in different ways.
    let target = if random.random() { ">../output; cat ../output" } else { "" };
    let line = format!("umask 022; cd here; {{ {}; }} {target}", work.remote);
    let shell = desk.command("sh");
    let Desk { dir, .. } = desk;
    let result = run(cluster, shell, &line, node_dies.then_some(victim.as_path())).await;

    let desk = Desk { cluster, dir };
    let (here, trash) = entries_and_trash(&desk, "here");
    let scripts = ["job", "task"].map(|name| fs::read_to_string(desk.path(name)).unwrap_or_default()).concat();
    let context = format!("seed {seed}, {line}\n{scripts}\n{result:?}");
    assert_ne!(result.code, Some(99), "the first run must fail: {context}");
    if result.code == Some(0) {
        assert_eq!(result.out, expected, "{context}");
        assert_eq!(here, local, "{context}");
    }
    for (path, entry) in before.iter().filter(|(_, entry)| matches!(entry, Entry::File { .. })) {
        let is_replaced = local.get(path).is_some_and(|new| here.get(path) == Some(new));
        let is_in_trash = !matches!(local.get(path), Some(Entry::File { .. })) && trash.contains(entry);
        assert!(here.get(path) == Some(entry) || is_replaced || is_in_trash, "{path:?} is lost: {context}");
    }
    result.code == Some(0)
}

async fn check_each_way(mut cluster: Cluster, default_seeds: u64, node_dies: bool) {
    let mut succeeded = BTreeSet::new();
    let seeds = std::env::var("SYNC_SEEDS").map_or(default_seeds, |seeds| seeds.parse().unwrap());
    for (seed, way) in (0..seeds).zip(WAYS.into_iter().cycle()) {
        if check(&mut cluster, seed, way, node_dies).await {
            succeeded.insert(way);
        }
    }
    assert_eq!(succeeded, BTreeSet::from(WAYS), "a command that always fails would keep the rule too");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_command_gives_the_local_result_or_fails() {
    check_each_way(Cluster::of(2).await, 16, false).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn each_command_gives_the_local_result_or_fails_when_its_node_dies() {
    check_each_way(Cluster::of(3).await, 12, true).await;
}
