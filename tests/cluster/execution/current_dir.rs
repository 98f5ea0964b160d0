//! Tests that a job sees the directory and the input that its user sees, or does not start.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::program::CommandResult;
use crate::skip::skip;

/// Runs a script in a directory at whose path the nodes have an old clone. Its `fit.sh` prints "old" there, and "new" here.
async fn beside_old_clone(cluster: &Cluster, script: &str) -> Option<CommandResult> {
    let desk = Desk::at(cluster);
    if desk.shell("mkdir clone; echo 'echo old' >clone/fit.sh; unshare -m mount -t tmpfs own clone").await.code
        != Some(0)
    {
        skip("this user cannot mount a file system");
        return None;
    }
    let start = r#"flockwork slurm install bin >/dev/null 2>&1; PATH=$PWD/bin:$PATH
        mount -t tmpfs own clone; cd clone; echo 'echo new' >fit.sh"#;
    std::fs::write(desk.path("script"), format!("{start}\n{script}")).unwrap();
    let ran = desk.shell("unshare -m sh -e script").await;
    assert_eq!(
        std::fs::read_dir(desk.path("clone")).unwrap().count(),
        1,
        "a job has written to the old clone: {ran:?}"
    );
    Some(ran)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn command_that_names_a_file_is_refused_if_no_node_shares_the_directory() {
    let cluster = Cluster::of(2).await;
    for (command, word, cure) in [
        ("flockwork run -- sh fit.sh", "`fit.sh`", "--own-dir"),
        ("flockwork run -- sh -c 'cat *.sh | wc -l'", "`*.sh`", "--sync"),
        ("echo fit.sh | flockwork submit -a - -- sh", "`fit.sh`", "--sync"),
        ("printf 'a\\nfit.sh\\n' | flockwork submit -a - --job-per-line -- sh", "`fit.sh`", "--sync"),
        ("{ seq 5000; echo fit.sh; } | flockwork submit -a - -- sh", "`fit.sh`", "--sync"),
        ("mkdir d; touch d/5000; flockwork submit --array 1-5000 -- cat ./d/{}", "`./d/5000`", "--sync"),
        ("flockwork submit --array 1-100000 -- sh fit.sh", "`fit.sh`", "--sync"),
        ("flockwork parallel sh ::: $(seq 1500) fit.sh", "`fit.sh`", "--wd ..."),
        ("flockwork submit --every 1h -- find .", "`.`", "--project"),
        ("flockwork parallel sh ::: fit.sh", "`fit.sh`", "--wd ..."),
        ("seq 30000 | flockwork parallel --pipe sh fit.sh", "`fit.sh`", "--wd ..."),
        ("srun sh fit.sh", "`fit.sh`", "--chdir"),
        ("flockwork run -- ls -l", "`.`", "--sync"),
        ("flockwork run -- sh $PWD/fit.sh", "/fit.sh`", "--sync"),
        ("sbatch -o $PWD/out --wrap hostname", "/out`", "--chdir"),
        ("echo $PWD/fit.sh | flockwork submit --sync -a - -- sh", "./fit.sh", "two slashes"),
        ("flockwork parallel --sync sh ::: $PWD/fit.sh", "./fit.sh", "two slashes"),
        ("HOME=${PWD%/*} flockwork run --sync -- sh -c 'cd ~/clone; sh fit.sh'", "~/clone//", "two slashes"),
        ("sbatch --wrap hostname", "`slurm-%j.out`", "--chdir"),
    ] {
        let Some(ran) = beside_old_clone(&cluster, command).await else { return };
        assert!(ran.code != Some(0) && ran.err.contains(word) && ran.err.contains(cure), "{command}: {ran:?}");
    }
    assert_eq!(Desk::at(&cluster).shell("flockwork ps -a -o id").await.success(), "");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn only_an_explicit_directory_means_the_copy_of_the_node() {
    let cluster = Cluster::of(1).await;
    let script = "flockwork run -- env ls; flockwork parallel 'ls; echo' ::: 1; srun env ls
        seq 30000 | flockwork parallel --pipe 'ls; wc -l'
        flockwork run --cwd . -- sh fit.sh; flockwork parallel --wd . sh ::: fit.sh; srun --chdir . sh fit.sh
        flockwork run --sync -- sh fit.sh";
    let Some(ran) = beside_old_clone(&cluster, script).await else { return };
    assert_eq!(ran.success(), "1\n30000\nold\nold\nold\nnew\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_needs_its_directory_tries_each_node_once_and_starts_in_no_other() {
    let cluster = Cluster::of(4).await;
    cluster.converge().await;
    let origin = json!({"directory": {"inode": 1}, "needed_for": "fit.sh"});
    let spec = json!({"command": ["true"], "cwd": "/no/such/project", "cwd_optional": true, "cwd_origin": origin});
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    let mut nodes: Vec<&str> =
        job["attempts"].as_array().unwrap().iter().flat_map(|attempt| attempt["node_name"].as_str()).collect();
    nodes.sort_unstable();
    assert!(job["exit_code"] == 126 && nodes == ["node-0", "node-1", "node-2", "node-3"], "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn shared_directory_works_without_a_word_and_does_not_enter_keys() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let ran = desk
        .shell("mkdir a b; echo 'echo fit' | tee a/fit.sh >b/fit.sh; cd a; flockwork run --key k -- sh fit.sh")
        .await;
    assert_eq!((ran.out.as_str(), ran.err.as_str(), ran.code), ("fit\n", "", Some(0)));
    let job: Value = serde_json::from_str(&desk.shell("flockwork job last -o json").await.success()).unwrap();
    assert_eq!(job["spec"]["cwd_origin"]["needed_for"], "fit.sh");
    let again = desk.shell("cd b; flockwork submit --key k -- sh fit.sh").await.success();
    assert_eq!(job["id"], again.trim());
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_is_refused_for_the_current_directory_unless_it_is_named() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let refused = desk.shell("echo 'echo one' >fit.sh; flockwork run --cache -- sh fit.sh").await;
    assert!(refused.code == Some(2) && refused.err.contains("--sync") && refused.err.contains("--cwd"), "{refused:?}");
    assert_eq!(desk.shell("flockwork run --cache --cwd . -- sh fit.sh").await.success(), "one\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn after_is_refused_until_the_files_of_a_synced_job_have_returned() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("echo old >data; flockwork submit --name first --sync -- sh -c 'echo new >data'").await.success();
    for options in ["--sync", "--in data", ""] {
        let refused = desk.shell(&format!("flockwork run {options} --after first -- cat data")).await;
        assert!(
            refused.code == Some(2) && refused.err.contains("&&") && refused.err.contains("--project"),
            "{refused:?}"
        );
        desk.shell("flockwork wait first").await.success();
    }
    let script = "flockwork run --project --after first -- cat data
        flockwork fetch first >&2; flockwork run --sync --after first -- cat data
        flockwork run --sync -- sh -c 'echo half >data; exit 1' || flockwork run --sync --after last:failed -- cat data";
    assert_eq!(desk.shell(script).await.success(), "old\nnew\nhalf\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn input_that_was_given_to_the_command_reaches_the_job() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "seq 5 | flockwork run -- wc -l; seq 4 >rows; flockwork run -- wc -l <rows
        seq 3 | timeout 60 flockwork run -- wc -l; { sleep 1; seq 2; } | flockwork run -- wc -l
        seq 1 | flockwork submit --wait -- wc -l >&2; flockwork logs last";
    assert_eq!(desk.shell(script).await.success(), "5\n4\n3\n2\n1\n");
    let refused = desk.shell("seq 2 | flockwork submit --array 1-2 -- cat").await;
    assert!(refused.code == Some(2) && refused.err.contains("-a -"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn loop_keeps_its_lines_and_a_silent_pipe_delays_nothing() {
    let cluster = Cluster::of(1).await;
    let script = "seq 2 | while read n; do flockwork run -- echo $n; done
        seq 3 4 >rows; while read n; do timeout 60 flockwork run -- echo $n; done <rows
        { flockwork run -- true; cat; } <rows
        mkfifo pipe; bash -c 'exec 3<>pipe; flockwork run -- echo silent <pipe || exit'";
    let ran = Desk::at(&cluster).shell(script).await;
    assert_eq!((ran.out.as_str(), ran.err.as_str(), ran.code), ("1\n2\n3\n4\n3\n4\nsilent\n", "", Some(0)));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn input_of_a_script_reaches_the_job_or_is_refused() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "flockwork run \\\n -- cat <<END || exit\nrow\nEND\n";
    std::fs::write(desk.path("script"), script).unwrap();
    for line in [script, "sh script", "bash script"] {
        let ran = desk.shell(line).await;
        assert!(ran.out == "row\n" || ran.code == Some(2) && ran.err.contains("add -i"), "{line}: {ran:?}");
    }
    let wrapper = "echo 'flockwork run -- wc -l' >wrapper; seq 3 >rows";
    for shell in ["sh", "bash"] {
        assert_eq!(desk.shell(&format!("{wrapper}; {shell} wrapper <rows")).await.success(), "3\n");
        let piped = desk.shell(&format!("seq 3 | {shell} wrapper")).await;
        assert!(piped.code != Some(0) && piped.err.contains("-i"), "{shell}: {piped:?}");
        let each = format!("seq 2 | while read n; do {shell} wrapper; done");
        assert_eq!(desk.shell(&each).await.success(), "0\n0\n");
    }
    assert_eq!(desk.shell("seq 3 | grep $(flockwork run -- echo 2)").await.success(), "2\n");
    let in_loop = "while read n; do flockwork run -- echo $n; done <<END\n1\n2\nEND\n";
    assert_eq!(desk.shell(in_loop).await.success(), "1\n2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn input_that_arrives_after_the_submit_fails_the_command() {
    let cluster = Cluster::of(1).await;
    let ran = Desk::at(&cluster)
        .shell(r#"mkfifo pipe; bash -c "exec 3<>pipe; flockwork run -- sh -c 'echo late >pipe' <pipe || exit""#)
        .await;
    assert!(ran.code == Some(125) && ran.err.contains("-i waits"), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn sbatch_reads_the_excluded_nodes_from_a_file() {
    let cluster = Cluster::of(3).await;
    let desk = Desk::at(&cluster);
    let script = r"flockwork slurm install bin >&2; printf '# slow\nnode-0*2\n\nnode-[2]  # broken\n' >bad
        bin/sbatch --wait --array=1-6 --exclude=./bad -o ran.%a --wrap 'echo $FLOCKWORK_NODE' >&2; sort -u ran.*";
    assert_eq!(desk.shell(script).await.success(), "node-1\n");
    let refused = desk.shell("bin/sbatch --exclude=./absent --wrap true").await;
    assert!(refused.code != Some(0) && refused.err.contains("./absent"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn directory_behind_sshfs_or_from_another_boot_counts_only_with_proof() {
    let mut cluster = Cluster::of(1).await;
    let dir = tempfile::tempdir().unwrap();
    let user = serde_json::to_value(flockwork_io::directory_id::read(dir.path()).unwrap()).unwrap();
    let of_boot = |boot: u32| {
        let mut directory = user.clone();
        directory["boot"] = boot.into();
        directory
    };
    cluster.leave(0).await;
    std::fs::write(cluster.node(0).data_dir().join("pods/boots"), "1\n").unwrap();
    cluster.restart(&[0]).await;
    for (case, directory, code) in [
        ("the node exports the directory", json!({"file_system": "opaque", "address": user["address"]}), 0),
        ("another server does", json!({"file_system": "opaque", "address": 1}), 126),
        ("a mount without a server", json!({"file_system": "opaque"}), 126),
        ("a reboot since the submit", of_boot(1), 0),
        ("a cloned machine", of_boot(2), 126),
    ] {
        let origin = json!({"directory": directory, "needed_for": "fit.sh"});
        let id = cluster.submit(0, json!({"command": ["true"], "cwd": dir.path(), "cwd_origin": origin})).await;
        assert_eq!(cluster.ended(0, &id).await["exit_code"], code, "{case}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn pipe_into_a_function_or_a_wrapper_is_refused_unless_a_loop_reads_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let wrapper = "# read this first\n. /dev/null\nfor n in 1; do :; done\nread x </dev/null\nflockwork run -- wc -l\n";
    std::fs::write(desk.path("wrapper"), wrapper).unwrap();
    for shell in ["sh", "bash"] {
        // A shell that reads its commands from its input has no script, as at the prompt.
        let typed = async |line: &str| {
            std::fs::write(desk.path("typed"), format!("g() {{ flockwork run -- wc -l; }}\n{line}\n")).unwrap();
            desk.shell(&format!("{shell} <typed")).await
        };
        for line in ["seq 3 | g", "seq 3 | g | cat", &format!("seq 3 | {shell} wrapper")] {
            let ran = typed(line).await;
            assert!(ran.out == "3\n" || ran.out.is_empty() && ran.err.contains("add -i"), "{shell}: {line}: {ran:?}");
        }
        assert_eq!(typed("seq 2 | while read n; do (g); done").await.success(), "0\n0\n");
        assert_eq!(typed("seq 0 2 | grep $(g)").await.success(), "0\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn loop_with_its_own_input_does_not_hide_a_pipe_into_its_script() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let each = "while read n; do flockwork run -- echo $n; done";
    let loops =
        [("sh", format!("seq 2 |\n {each}")), ("sh", format!("{each} <rows")), ("bash", format!("{each} < <(seq 2)"))];
    std::fs::write(desk.path("rows"), "1\n2\n").unwrap();
    for (shell, own_loop) in loops {
        std::fs::write(desk.path("wrapper"), format!("{own_loop}\nflockwork run -- wc -l\n")).unwrap();
        let ran = desk.shell(&format!("seq 3 | {shell} wrapper")).await;
        assert!(ran.out.starts_with("1\n2\n") && ran.code != Some(0) && ran.err.contains("-i"), "{own_loop}: {ran:?}");
    }
}
