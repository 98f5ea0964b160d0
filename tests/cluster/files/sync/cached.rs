//! `--sync --cache` runs only what is new, and a command that does run finds its earlier outputs.

use crate::cluster::Cluster;
use crate::files::Desk;

/// Runs a script. Returns the words that its tasks have added to `$RUNS`, sorted, and its messages.
async fn runs(desk: &Desk<'_>, script: &str) -> (String, String) {
    let run = desk.shell(&format!("export RUNS=$HOME/runs; : >$RUNS; {{ {script}; }} >&2; sort $RUNS | xargs")).await;
    let messages = run.err.clone();
    (run.success().trim_end().to_owned(), messages)
}

fn sweep(tasks: &str, script: &str) -> String {
    format!("flockwork submit --sync --cache --wait -e RUNS {tasks} -- sh -c '{script}'")
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_kind_of_array_runs_only_its_new_task() {
    let cluster = Cluster::of(1).await;
    for (first, second, cell) in [
        ("--array 1-2", "--array 1-3", "{}"),
        ("-a list", "-a list", "{}"),
        ("-a list --in {}", "-a list --in {}", "{}"),
        ("--table table", "--table table", "{k}"),
    ] {
        let desk = Desk::at(&cluster);
        let script = format!("echo {cell} >>$RUNS; mkdir -p out; echo $$ >out/{cell}; ln -s {cell} out/to-{cell}");
        runs(&desk, "touch 1 2; seq 2 >list; printf 'k\\n1\\n2\\n' >table").await;
        assert_eq!(runs(&desk, &sweep(first, &script)).await.0, "1 2");
        let grow = match second {
            "-a list" => "echo 3 >>list",
            "-a list --in {}" => "echo 3 >>list; touch 3",
            "--table table" => "echo 3 >>table",
            _ => "true",
        };
        let again = format!("flockwork results last >results.csv; rm out/2; {grow}; {}", sweep(second, &script));
        let (ran, messages) = runs(&desk, &again).await;
        assert_eq!(ran, "3", "{second}: {messages}");
        desk.shell("test -s out/1; test -s out/2; test -s out/3").await.success();
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn changed_script_finds_the_old_results_and_the_sweep_grows_afterwards() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = sweep("-a list", "echo {} >>$RUNS; cat version >>log-{}");
    runs(&desk, &format!("seq 2 >list; echo old >version; {submit}")).await;
    let (ran, messages) = runs(&desk, &format!("echo new >version; {submit}")).await;
    assert!(ran == "1 2" && messages.contains("these files differ: version;"), "{ran}: {messages}");
    assert_eq!(desk.shell("cat log-1 .flockwork-trash/*/log-1").await.success(), "old\nnew\nold\n");
    // This row needs quotes, so the command of the array changes.
    assert_eq!(runs(&desk, &format!("echo 'x y' >>list; {submit}")).await.0, "x y");
    let (ran, messages) = runs(&desk, &format!("echo mine >>log-1; {submit}")).await;
    assert!(ran == "1 2 x y" && messages.contains("these files differ: log-1;"), "{ran}: {messages}");
    assert_eq!(desk.shell("cat log-1").await.success(), "old\nnew\nmine\nnew\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn edited_row_replaces_its_result_but_not_a_file_of_another_row() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = sweep("-a list", "echo {} >>$RUNS; echo {} >result-{#}");
    runs(&desk, &format!("printf 'a\\nb\\n' >list; {submit}")).await;
    assert_eq!(runs(&desk, &format!("printf 'a\\nc\\n' >list; {submit}")).await.0, "c");
    assert_eq!(desk.shell("cat result-* .flockwork-trash/*/result-2").await.success(), "a\nc\nb\n");

    let submit = sweep("-a list", "echo {} >>log");
    runs(&desk, &format!("echo a >list; {submit}")).await;
    let shared = desk.shell(&format!("export RUNS=$HOME/runs; printf 'b\\na\\n' >list; {submit}")).await;
    assert!(shared.code == Some(1) && shared.err.contains("conflict: `log`"), "{shared:?}");
    assert_eq!(desk.shell("cat log log.*").await.success(), "a\nb\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn state_and_the_files_of_other_commands_are_inputs() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let run = |script: &str| format!("flockwork run --sync --cache -e RUNS -- sh -c 'echo ran >>$RUNS; {script}'");
    let create = run("echo 0 >made");
    assert_eq!(runs(&desk, &format!("touch mine; {create}; {create}")).await.0, "ran");
    for (file, lines) in [("mine", "2\n"), ("made", "3\n")] {
        let append = run(&format!("echo 1 >>{file}"));
        assert_eq!(runs(&desk, &format!("{append}; {append}")).await.0, "ran ran");
        assert_eq!(desk.shell(&format!("wc -l <{file}")).await.success(), lines);
    }
    let resume = run("test -e half || { touch half; exit 1; }");
    assert_eq!(runs(&desk, &format!("{resume} || {resume}")).await.0, "ran ran");

    let saves = sweep("--array 1-2 --checkpoint state-{}", "echo {} >>$RUNS; echo step >>state-{}");
    assert_eq!(runs(&desk, &format!("{saves}; {saves}")).await.0, "1 1 2 2");
    let stage = "echo stage-* >>$RUNS; touch stage-{}";
    let stages = format!("{}; : >$RUNS; {}", sweep("--array 1-1", stage), sweep("--array 2-2", stage));
    assert_eq!(runs(&desk, &stages).await.0, "stage-1");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_refuses_a_row_that_is_gone_from_its_list() {
    let cluster = Cluster::of(1).await;
    for (tasks, header, cell) in [("--table list", "k\\n", "{k}"), ("-a list", "", "{}")] {
        let desk = Desk::at(&cluster);
        let submit = sweep(tasks, &format!("echo {cell} >>$RUNS; test {cell} != bad"));
        runs(&desk, &format!("printf '{header}good\\nbad\\n' >list; {submit} || true")).await;
        let retry = "flockwork retry last --sync --wait || echo code $?";
        let (ran, messages) = runs(&desk, &format!("sed -i s/good/new/ list; {retry}")).await;
        assert!(ran == "bad" && messages.contains("a retry runs no new rows"), "{ran}: {messages}");
        let (ran, messages) = runs(&desk, &format!("sed -i s/bad/fixed/ list; {retry}")).await;
        assert!(ran.is_empty() && messages.contains("no longer in list"), "{ran}: {messages}");
        assert!(messages.contains("\ncode "), "{messages}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_appends_to_an_ignored_result_does_not_replace_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let append = |text: &str| format!("flockwork run --sync -- sh -c 'echo {text} >>log'");
    runs(&desk, &format!("echo log >.flockworkignore; {}", append("one"))).await;
    let run = desk.shell(&append("two")).await;
    assert!(run.code == Some(1) && run.err.contains("conflict: `log`"), "{run:?}");
    assert_eq!(desk.shell("cat log").await.success(), "one\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ignore_rules_count_only_through_the_files_that_they_leave_out() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = sweep("--array 1-2", "echo {} >>$RUNS; touch out-{}");
    runs(&desk, &format!("touch data; {submit}")).await;
    assert_eq!(runs(&desk, &format!("touch plot; echo plot >.flockworkignore; {submit}")).await.0, "");
    assert_eq!(runs(&desk, &format!("echo data >>.flockworkignore; {submit}")).await.0, "1 2");
}
