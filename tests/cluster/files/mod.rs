//! Tests stored files: the inputs of jobs, and what jobs leave.

mod checkpoint_path;
mod checkpoints;
mod cleanup;
mod collecting;
mod compression;
mod continued_output;
mod ends;
mod following;
mod kept_trees;
mod kept_work;
mod large_trees;
mod leases;
mod left_files;
mod leftovers;
mod links;
mod long_logs;
mod node_caches;
mod patches;
mod projects;
mod proxies;
mod retried_state;
mod returning;
mod sent_software;
pub mod space;
mod steps;
mod sync;
mod trees;

use std::fs;
use std::path::{Path, PathBuf};

use reqwest::Method;
use serde_json::json;

use crate::cluster::{Cluster, last_attempt, send_request};
use crate::faults::disks::TinyDisk;
use crate::program::{CommandResult, Running, program_at};
use crate::{eventually, seconds};

/// A directory in which a user types commands for a cluster.
pub struct Desk<'a> {
    cluster: &'a Cluster,
    dir: tempfile::TempDir,
}

impl<'a> Desk<'a> {
    pub fn at(cluster: &'a Cluster) -> Self {
        let desk = Self { cluster, dir: tempfile::tempdir().unwrap() };
        fs::create_dir(desk.path("")).unwrap();
        desk
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("desk").join(name)
    }

    /// Runs a script that finds `flockwork` in its `PATH`.
    pub async fn shell(&self, script: &str) -> CommandResult {
        Running::start(self.command("sh"), ["-ec", script]).finish().await
    }

    /// Returns a command with the directory and the environment of [`shell`](Self::shell).
    pub fn command(&self, program: &str) -> tokio::process::Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap();
        let mut command = program_at(program.as_ref(), self.dir.path());
        command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        command.env("FLOCKWORK_ADDR", self.cluster.node(0).http_addr()).current_dir(self.path(""));
        command
    }
}

/// Reads the path of this node, and returns the status and the bytes.
async fn read(cluster: &Cluster, via: usize, path: &str) -> (u16, Vec<u8>) {
    let answer = cluster.request(via, Method::GET, path).send().await.unwrap();
    (answer.status().as_u16(), answer.bytes().await.unwrap().to_vec())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn everything_that_a_job_left_survives_its_node_and_its_disk() {
    let mut cluster = Cluster::of(4).await;
    let here = tempfile::tempdir().unwrap();
    let path = |name: &str| here.path().join(name).display().to_string();
    // More than one piece, and no repeated parts.
    let data: Vec<u8> = (0..1_500_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(path("data"), &data).unwrap();
    fs::create_dir(path("tools")).unwrap();
    fs::write(path("tools/copy"), "#!/bin/sh\nmkdir out && cp \"$1\" out/copy && cp \"$1\" $FLOCKWORK_RESULT_FILE\n")
        .unwrap();
    let made_executable = std::process::Command::new("chmod").args(["+x", &path("tools/copy")]).status();
    assert!(made_executable.unwrap().success());

    let script = "tools/copy data && seq 1 60000 && echo problem >&2";
    let (data_in, tools_in) = (path("data"), path("tools"));
    let options = ["submit", "--wait", "--in", &data_in, "--in", &tools_in, "--out", "out"];
    let run = cluster.flockwork(&[0], &[&options[..], &["--", "sh", "-c", script]].concat()).await;
    assert_eq!(run.code, Some(0), "{}", run.err);
    let id = run.out.trim().to_owned();
    let executor = cluster.place_of(&last_attempt(&cluster.job(0, &id).await)["node_name"]);
    let via = (executor + 1) % 4;
    let log = read(&cluster, via, &format!("/v1/jobs/{id}/logs?stream=stdout")).await.1;
    assert!(log.starts_with(b"1\n2\n") && log.ends_with(b"\n60000\n"));

    cluster.kill_with_its_guard(executor).await;
    cluster.sees(via, executor, "down").await;
    cluster.delete_data(executor);
    let (_, files) = cluster.get(via, &format!("/v1/jobs/{id}/files")).await;
    assert_eq!((&files["files"][0]["path"], files["files"].as_array().unwrap().len()), (&json!("out/copy"), 1));
    let fetched = cluster.flockwork(&[via], &["fetch", &id, "--to", &path("fetched")]).await;
    assert_eq!(fetched.code, Some(0), "{}", fetched.err);
    assert!(fs::read(path("fetched/out/copy")).unwrap() == data);
    assert!(read(&cluster, via, &format!("/v1/jobs/{id}/result")).await == (200, data.clone()));
    assert!(read(&cluster, via, &format!("/v1/jobs/{id}/logs?stream=stdout")).await == (200, log));
    let both = cluster.flockwork(&[via], &["logs", &id]).await;
    assert!(both.code == Some(0) && both.err.contains("problem"), "{}", both.err);

    let job = cluster.job(via, &id).await;
    assert_eq!((&job["result_bytes"], &job["result_attempt"]), (&json!(6_000_000), &json!(1)));
    let end = cluster.request(via, Method::GET, &format!("/v1/jobs/{id}/result")).header("Range", "bytes=5999990-");
    let end = end.send().await.unwrap();
    assert_eq!(
        (end.status().as_u16(), end.headers()["content-range"].to_str().unwrap()),
        (206, "bytes 5999990-5999999/6000000")
    );
    assert_eq!(end.bytes().await.unwrap(), data[5_999_990..]);
}

#[tokio::test]
async fn each_task_of_an_array_gets_its_own_file() {
    let cluster = Cluster::of(3).await;
    let here = tempfile::tempdir().unwrap();
    let path = |name: &str| here.path().join(name).display().to_string();
    let names: Vec<String> = (0..20).map(|number| format!("{number}.txt")).collect();
    for name in &names {
        fs::write(path(name), format!("content of {name}\n")).unwrap();
    }
    fs::write(path("list"), names.join("\n")).unwrap();
    let (list, input) = (path("list"), format!("in/{{}}={}", path("{}")));
    let script = "test $(ls in | wc -l) = 1 && mkdir out && tr a-z A-Z < in/{} > out/{}";
    let arguments =
        ["submit", "--wait", "--arg-file", &list, "--in", &input, "--out", "out/*", "--", "sh", "-c", script];
    let run = cluster.flockwork(&[0], &arguments).await;
    assert_eq!(run.code, Some(0), "{}", run.err);
    let fetched = cluster.flockwork(&[1], &["fetch", run.out.trim(), "--to", &path("done")]).await;
    assert_eq!((fetched.code, fetched.out.lines().count()), (Some(0), 20), "{}", fetched.err);
    assert_eq!(fs::read_to_string(path("done/out/7.txt")).unwrap(), "CONTENT OF 7.TXT\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn step_of_a_flow_finds_the_files_of_another_step() {
    let cluster = Cluster::with(2, |place| format!("--slots 2 --label place={place}")).await;
    let flow = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
    let steps = r#"
        [steps.train]
        run = "mkdir -p parts && echo weights > parts/a"
        files_out = ["parts"]
        require = { place = "0" }

        [steps.test]
        run = "echo {} > {}"
        array = { range = "1-3" }
        files_out = ["*"]

        [steps.report]
        run = "cat train/parts/a && cat test/*"
        files_from = ["test", "train"]
        require = { place = "1" }
    "#;
    fs::write(flow.path(), steps).unwrap();
    let ids = cluster.flockwork(&[0], &["submit", "-f", flow.path().to_str().unwrap()]).await.success();
    let report = ids.lines().last().unwrap();
    assert_eq!(cluster.ended(0, report).await["state"], "succeeded");
    assert_eq!(cluster.flockwork(&[0], &["logs", report]).await.success(), "weights\n1\n2\n3\n");
    // A repeated step uses the same files, and so does a single job.
    let again = cluster.flockwork(&[1], &["retry", report]).await.success();
    assert_eq!(cluster.ended(0, again.trim()).await["state"], "succeeded");
    let train = cluster.list(0, 10, "&name=train").await.pop_first().unwrap().0;
    let source = format!("old={train}");
    let single = ["run", "--files-from", &source, "--", "cat", "old/parts/a"];
    assert_eq!(cluster.flockwork(&[1], &single).await.success(), "weights\n");

    let unrelated = json!({"command": ["true"], "files_from": {"old": report}});
    let (status, answer) = cluster.post(0, &unrelated).await;
    assert_eq!((status, &answer["error"]["field"]), (422, &json!("files_from")), "{answer}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_too_many_input_files_fails() {
    let cluster = Cluster::of(1).await;
    let upload = cluster.request(0, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
    let (_, file) = send_request(upload.body("x")).await;
    // 4,050 files in 2,020,950 directories.
    let files: serde_json::Map<_, _> =
        (0..4_050).map(|number| (format!("{number}{}", "/a".repeat(499)), file.clone())).collect();
    let stored = cluster.request(0, Method::POST, "/v1/directories").json(&json!({"files": files}));
    let (status, directory) = send_request(stored).await;
    assert_eq!(status, 201, "{directory}");
    // Only the node of a task finds out how many files the task selects.
    let array =
        cluster.submit(0, json!({"command": ["true"], "files_in": {"{}": directory}, "array": {"lines": ["."]}})).await;
    cluster.ended(0, &array).await;
    let job = cluster.job(0, &format!("{array}.1")).await;
    let reason = last_attempt(&job)["reason"].as_str().unwrap();
    assert!(job["state"] == "failed" && reason.contains("more than 2000000 files"), "{reason}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_fails_if_no_disk_has_space_for_its_files() {
    let mut cluster = Cluster::with(1, |_| "--store-timeout 1s".to_owned()).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "40m").await else { return };
    let script = "head -c 80000000 /dev/urandom > $OUT/large";
    let outside = tempfile::tempdir().unwrap();
    let spec = json!({
        "command": ["sh", "-c", script],
        "cwd": outside.path(),
        "env": {"OUT": outside.path()},
        "files_out": ["large"],
    });
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    let reason = last_attempt(&job)["reason"].as_str().unwrap();
    assert!(job["state"] == "failed" && reason.contains("`large` cannot be stored"), "{reason}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_succeeds_through_a_node_with_a_full_disk() {
    let mut cluster = Cluster::of(3).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 2, "40m").await else { return };
    cluster.converge().await;
    let bytes: Vec<u8> = (0..15_000_000_u32).flat_map(u32::to_be_bytes).collect();
    let upload = cluster.request(2, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
    let (status, file) = send_request(upload.body(bytes.clone())).await;
    assert_eq!((status, file["size"].as_u64()), (201, Some(60_000_000)), "{file}");
    let spec = json!({"command": ["wc", "-c", "data"], "files_in": {"data": file}});
    let id = cluster.submit(2, spec).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    assert_eq!(cluster.output(0, &id).await, "60000000 data\n");
}

/// Stores a directory without files. A job that wants a file from it is accepted, and cannot start.
async fn empty_directory(cluster: &Cluster) -> serde_json::Value {
    let (status, directory) =
        send_request(cluster.request(0, Method::POST, "/v1/directories").json(&json!({"files": {}}))).await;
    assert_eq!(status, 201, "{directory}");
    directory
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn invalid_files_are_refused_or_make_the_job_fail() {
    let cluster = Cluster::of(2).await;
    let unknown = json!({"id": "00000000000000000000000000000001", "size": 1});
    for (field, value) in [
        ("files_in", json!({"../up": unknown})),
        ("files_in", json!({"/etc/passwd": unknown})),
        ("files_out", json!(["/etc/*"])),
        ("files_out", json!(["[a"])),
        ("keep_output", json!("much")),
    ] {
        let (status, answer) = cluster.post(0, &json!({"command": ["true"], field: value})).await;
        assert_eq!((status, &answer["error"]["field"]), (422, &json!(field)), "{answer}");
    }
    // While a possible holder is suspected, a node cannot know that a file is missing, and accepts the job.
    let lacks_input = json!({"command": ["true"], "delay": "1h", "files_in": {"data": unknown}});
    let (status, answer) = eventually("a refusal", seconds(30), async || match cluster.post(0, &lacks_input).await {
        (201 | 202, answer) => Err(answer.to_string()),
        refusal => Ok(refusal),
    })
    .await;
    assert_eq!((status, &answer["error"]["field"]), (422, &json!("files_in")), "{answer}");
    let empty = empty_directory(&cluster).await;
    let id = cluster.submit(0, json!({"command": ["true"], "files_in": {"data": empty}})).await;
    let job = cluster.ended(1, &id).await;
    let reason = last_attempt(&job)["reason"].as_str().unwrap();
    assert!(job["state"] == "failed" && reason.contains("`data`") && reason.contains("has no file"), "{reason}");
    let (status, _) = cluster.get(0, &format!("/v1/jobs/{id}/files/none")).await;
    assert_eq!(status, 404);
    // A link to a file that only the node may read is not followed.
    let link = json!({"command": ["ln", "-s", "/etc/shadow", "stolen"], "files_out": ["*"]});
    let id = cluster.submit(0, link).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    let (_, files) = cluster.get(0, &format!("/v1/jobs/{id}/files")).await;
    assert_eq!(files, json!({"files": []}));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn stored_output_of_a_job_is_not_written_outside_of_another() {
    let cluster = Cluster::of(1).await;
    let bytes = cluster.request(0, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
    let file: serde_json::Value = bytes.body("data").send().await.unwrap().json().await.unwrap();
    // The directory of a job's files has such a name for the output.
    let directory = json!({"files": {"/stdout": file, "a": file}});
    let stored = cluster.request(0, Method::POST, "/v1/directories").json(&directory).send().await.unwrap();
    assert_eq!(stored.status().as_u16(), 201);
    let stored: serde_json::Value = stored.json().await.unwrap();
    let script = "test -f in/a && ! test -e /stdout";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "files_in": {"in/": stored}})).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "succeeded", "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn inputs_of_a_job_that_did_not_start_never_reach_the_next_job() {
    let cluster = Cluster::with(1, |_| "--slots 1".to_owned()).await;
    let upload = cluster.request(0, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
    let (_, file) = send_request(upload.body("x")).await;
    // The last input is missing, while the directories of the others are still being created.
    let mut inputs: serde_json::Map<_, _> =
        (0..7).map(|number| (format!("{number}{}", "/a".repeat(450)), file.clone())).collect();
    inputs.extend((0..6).map(|number| (format!("f{number}"), file.clone())));
    inputs.insert("z".to_owned(), empty_directory(&cluster).await);
    let pair = [json!({"command": ["true"], "files_in": inputs}), json!({"command": ["sh", "-c", "[ -z $(ls) ]"]})];
    // Some disks take seconds to remove these directories, so each pair has its own time limit.
    let mut jobs = Vec::new();
    for _ in 0..20 {
        jobs.extend(cluster.all_ended(0, &cluster.submit_all(0, &pair, false).await).await);
    }
    assert_eq!(jobs.iter().filter(|job| job["state"] == "succeeded").count(), 20);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn files_that_are_not_kept_are_named() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let expected = "--out `result.csv` matched no file: the working directory had `results.csv`, `x`";
    let run = desk.shell("touch x; flockwork run --in x --out result.csv -- touch results.csv").await;
    assert!(run.code == Some(0) && run.err.contains(expected), "{run:?}");
    assert!(desk.shell("flockwork job last -o json").await.success().contains(expected));
    let fetch = desk.shell("flockwork fetch last").await;
    assert!(fetch.code == Some(3) && fetch.err.contains(expected), "{fetch:?}");

    let run = desk.shell("flockwork run --in x --out '*' -- sh -c 'ln -s /etc/passwd link; mkfifo pipe'").await;
    assert!(run.err.contains("`link` (a link to `/etc/passwd`") && run.err.contains("`pipe` (a pipe"), "{run:?}");
    assert_eq!(desk.shell("flockwork run --in x -- true").await.err, "");
    let run = desk.shell("flockwork run --in x -- touch new").await;
    assert!(run.err.contains("1 file that it left stays on its node"), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_line_of_find_gets_its_file_or_directory() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir -p a/empty; echo 1 > 'a/song [live]'; echo 2 > key; chmod 600 key
        find . | flockwork submit -a - --in {} --wait -- test -e {} > /dev/null
        find . -type f | flockwork submit -a - --in {} --out '{}.gz' --wait -- gzip -k {} > /dev/null
        flockwork fetch last './a/song [live].gz' key.gz; stat -c %a key.gz
        flockwork run --in key -- stat -c %a key";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "a/song [live].gz\nkey.gz\n600\n600\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn numbered_tasks_get_their_files_and_name_missing_outputs() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir day=3 day=5; touch day=3/rows day=5/other
        flockwork submit --array 3,5 --in day={} --out ./day={}/rows --wait -- test -d day={} > /dev/null
        flockwork fetch last --to copies 2> /dev/null";
    let run = Desk::at(&cluster).shell(script).await;
    assert!(run.out == "copies/day=3/rows\n" && run.err.contains(".5: --out `day=5/rows` matched no file"), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn last_line_without_a_line_end_gets_its_time() {
    let cluster = Cluster::of(1).await;
    let script = r"flockwork submit --wait -- printf 'one\nlast' > /dev/null
        for follow in '' -f; do flockwork logs $follow --tail 1 -t last | cut -d ' ' -f 2-; done";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "last\nlast\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_may_write_its_copy_of_a_read_only_file() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir dir; touch a private data dir/b; chmod 444 a data dir/b; chmod 500 private
        flockwork run --in a --in private --data data --in dir -- stat -c %a a private data dir/b
        echo a | flockwork submit --wait -a - --in {} -- stat -c %a >/dev/null; flockwork logs last";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "644\n700\n444\n444\n644\n");
}
