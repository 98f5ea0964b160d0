//! Tests sweeps as a user runs them: a table of tasks, the cache, and the collected results and files.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::program::{CommandResult, Running, program_at};

/// A cluster, and a directory in which a user runs commands.
struct Desk {
    cluster: Cluster,
    home: TempDir,
}

impl Desk {
    async fn new(nodes: usize) -> Self {
        let home = TempDir::new().unwrap();
        std::fs::create_dir(home.path().join("work")).unwrap();
        symlink(env!("CARGO_BIN_EXE_flockwork"), home.path().join("flockwork")).unwrap();
        Self { cluster: Cluster::of(nodes).await, home }
    }

    /// Runs a script in which `f` is the program. Tasks note their runs in the file `$RUNS`.
    async fn run(&self, script: &str) -> CommandResult {
        let mut shell = program_at("sh".as_ref(), self.home.path());
        shell.env("FLOCKWORK_ADDR", self.cluster.node(0).http_addr()).env("RUNS", self.home.path().join("runs"));
        shell.current_dir(self.home.path().join("work"));
        Running::start(shell, ["-ec", &format!("f() {{ \"$HOME/flockwork\" \"$@\"; }}\n{script}")]).finish().await
    }

    async fn output(&self, script: &str) -> String {
        self.run(script).await.success()
    }

    /// The runs since the last call, sorted.
    async fn runs(&self) -> String {
        self.output("touch $RUNS; sort $RUNS | xargs; rm $RUNS").await.trim_end().to_owned()
    }

    /// Some columns of the rows that `results` prints.
    async fn results(&self, array: &str, columns: &[&str]) -> Value {
        let rows: Vec<Value> = serde_json::from_str(&self.output(&format!("f results -o json {array}")).await).unwrap();
        rows.iter().map(|row| columns.iter().map(|column| row[column].clone()).collect::<Value>()).collect()
    }
}

#[tokio::test]
async fn repeated_sweep_runs_only_new_rows_and_has_all_outputs() {
    let desk = Desk::new(4).await;
    let submit = r#"f submit --table ../params.csv --own-dir -e RUNS -e 'NOTE={the note}' --out result.json --cache --wait -- \
        sh -c 'echo {lr} >>$RUNS; seq 300000; echo "{\"loss\": {lr}, \"said\": \"$NOTE\"}" >result.json'"#;
    desk.output(&format!(
        r"printf '\357\273\277Sweep;\r\nlr;the note\r\n2;=a b\r\n;\r\n3;c\r\n' >../params.csv; {submit}"
    ))
    .await;
    assert_eq!(desk.runs().await, "2 3");
    let again = desk.run(&format!(r"printf 'lr,the note\n1,d\n2,=a b\n3,c\n' >../params.csv; {submit}")).await;
    assert!(again.err.contains("3 of 3 tasks succeeded; 2 reused"), "{again:?}");
    assert_eq!(desk.runs().await, "1");
    assert_eq!(
        desk.output("f results last | cut -d, -f1-5,7-").await,
        "task,lr,the note,state,reused,loss,said\n1,1,d,succeeded,false,1,d\n\
         2,2,'=a b,succeeded,true,2,'=a b\n3,3,c,succeeded,true,3,c\n"
    );
    let listed = desk.output("f ps last | tail -1; f job last.3").await;
    assert!(["(reused)", "lr=3 the note=c", "reused from"].iter().all(|text| listed.contains(text)), "{listed}");
    let outputs = "f logs last.3 | wc -l; f fetch last; f run --files-from a=last.3 -- cat a/result.json";
    let expected = "300000\n1/result.json\n2/result.json\n3/result.json\n{\"loss\": 3, \"said\": \"c\"}\n";
    assert_eq!(desk.output(outputs).await, expected);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cache_follows_the_file_of_each_task_and_the_secrets() {
    let desk = Desk::new(1).await;
    let submit =
        "f submit --table t.csv --in 'in/{name}' --secret KEY -e RUNS --cache --wait -- sh -c 'cat in/* >>$RUNS'";
    for (change, runs) in [
        (r"mkdir in; echo a >in/a; echo b >in/b; printf 'name\na\nb\n' >t.csv; echo 1 | f secret set KEY", "a b"),
        ("echo c >in/c; echo c >>t.csv; echo new >in/b", "c new"),
        ("echo 2 | f secret set KEY", "a c new"),
    ] {
        desk.output(&format!("{change}; {submit}")).await;
        assert_eq!(desk.runs().await, runs, "{change}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn step_runs_again_only_if_the_files_of_earlier_steps_differ() {
    let desk = Desk::new(1).await;
    let flow = |script: &str| {
        format!(
            "cat >flow.toml <<'END'\nsteps.a = {{ run = 'echo a >>$RUNS; {script}', files_out = ['x'] }}\n\
             steps.b = {{ run = 'cat a/x >>$RUNS', files_from = ['a'] }}\nEND\nf submit -f flow.toml -e RUNS --cache --wait"
        )
    };
    for (script, runs) in [("echo 1 >x", "1 a"), ("echo 1 >x", ""), ("echo  1 >x", "a"), ("echo 2 >x", "2 a")] {
        desk.output(&flow(script)).await;
        assert_eq!(desk.runs().await, runs, "{script}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn results_have_the_rows_of_retries() {
    let desk = Desk::new(1).await;
    let task = "test {} = a -o -e $RUNS.{} && echo {#}0 >$FLOCKWORK_RESULT_FILE";
    let submit = format!(r"printf 'a\nb\nc\n' | f submit -a - -e RUNS --wait -- sh -c '{task}' || true");
    let first = desk.output(&submit).await.trim().to_owned();
    let columns = ["input", "state", "result"];
    desk.output(&format!("touch $RUNS.b; f wait $(f retry {first}.2)")).await;
    let rows = |last: Value| json!([["a", "succeeded", 10], ["b", "succeeded", 20], last]);
    assert_eq!(desk.results(&first, &columns).await, rows(json!(["c", "failed", null])));
    desk.output(&format!("touch $RUNS.c; f wait $(f retry {first})")).await;
    for array in [&first, "last"] {
        assert_eq!(desk.results(array, &columns).await, rows(json!(["c", "succeeded", 30])));
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetch_separates_tasks_only_if_their_files_collide() {
    let desk = Desk::new(1).await;
    let fetch = |name: &str| {
        format!("f fetch $(f submit --array 7-8 --own-dir --out 'x*' --wait -- sh -c 'echo {{}} >{name}')")
    };
    assert_eq!(desk.output(&fetch("x{}")).await, "x7\nx8\n");
    assert_eq!(desk.output(&format!("{}; cat 8/x", fetch("x"))).await, "7/x\n8/x\n8\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn equal_rows_keep_their_own_results_if_their_numbers_count() {
    let desk = Desk::new(1).await;
    let submit = r"printf 'x\na\na\n' | f submit --table - -e 'ROW={#}' -e RUNS --own-dir --cache --wait -- \
        sh -c 'echo $ROW | tee -a $RUNS >$FLOCKWORK_RESULT_FILE'";
    for runs in ["1 2", ""] {
        desk.output(submit).await;
        assert_eq!(desk.runs().await, runs);
        assert_eq!(desk.results("last", &["result"]).await, json!([[1], [2]]));
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn newest_retry_counts_whichever_array_is_named() {
    let desk = Desk::new(1).await;
    let task = "test {} = 1 && echo 0 >r.json || cp $RUNS r.json";
    let submit = format!("f submit --array 1-2 --own-dir --out r.json -e RUNS --wait -- sh -c '{task}' || true");
    let first = desk.output(&submit).await.trim().to_owned();
    let retry = async |value: u32| {
        let script = format!("echo {value} >$RUNS; id=$(f retry {first}); f wait $id >&2; echo $id");
        desk.output(&script).await.trim().to_owned()
    };
    let (second, third) = (retry(1).await, retry(2).await);
    for array in [&first, &second, &third] {
        assert_eq!(desk.results(array, &["result"]).await, json!([[0], [2]]));
        let fetch = format!("f fetch {array} --to {array} >&2; cat {array}/1/r.json {array}/2/r.json");
        assert_eq!(desk.output(&fetch).await, "0\n2\n");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetch_names_the_directories_of_an_earlier_sweep() {
    let desk = Desk::new(1).await;
    let sweep = |rows: &str| {
        format!(
            "printf '%s\\n' x {rows} | f submit --table - --own-dir --out r --wait -- \
             sh -c 'test {{x}} != 9 && echo {{x}} >r' || true; f fetch last"
        )
    };
    let first = desk.run(&sweep("1 2 3")).await;
    assert!(first.code == Some(0) && !first.err.contains("older ones"), "{first:?}");
    let second = desk.run(&sweep("3 9")).await;
    assert!(second.err.contains("keep their older ones: 2/, 3/\n"), "{second:?}");
    assert_eq!(desk.output("cat 1/r 2/r").await, "3\n2\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn near_names_lose_nothing_silently() {
    let desk = Desk::new(1).await;
    let submit = r#"printf 'lr,learning rate\n1,2\n' | f submit --table - --wait -- \
        sh -c 'echo "$0" >$FLOCKWORK_RESULT_FILE' '{"a":{"b":1},"a.b":2}' '{optim.lr}' '{print $1}' {lr}"#;
    let run = desk.run(submit).await;
    assert_eq!(run.err.matches("names no column, and stays text").count(), 1, "{run:?}");
    assert_eq!(desk.results("last", &["a.b", "result.a.b"]).await, json!([[1, 2]]));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn mistakes_are_refused_with_their_cause() {
    let desk = Desk::new(1).await;
    desk.output(r#"printf 'lr,seed\n1,2\n' >t.csv; echo 'steps.a = { run = "true" }' >flow.toml"#).await;
    for (command, cause) in [
        ("f submit --table t.csv -- echo {rate}", "its columns are: lr, seed"),
        ("f submit --table t.csv --out result.json -- echo {lr}", "would get each other's files"),
        ("f submit --table t.csv --every 1h -- echo {lr}", "--every"),
        (r"printf 'x\na\nb\na\n' | f submit --table - --cache -- echo {x}", "the tasks 1, 3 have equal inputs"),
        (r"printf 'a\n\n\na\n' | f submit -a - --job-per-line --cache -- echo", "the tasks 1, 4 have equal inputs"),
        (
            r#"echo '{"command": ["true"], "cache": true, "array": {"lines": ["a", "a"]}}' | f submit -f -"#,
            "is repeated",
        ),
        (r"touch a b; printf 'cfg\na\nb\n' >c.csv; f submit --table c.csv --in c={cfg} -- true", "'in/{#}={cfg}'"),
        ("f submit --cache --every 1h -- true", "--cache"),
        ("f submit --cache --every 1h -f flow.toml", "cache"),
        ("f results $(f submit --cron '0 0 1 1 *' -- true)", "is a schedule"),
        (r"f results $(f submit -f flow.toml 2>&1 | sed -n 's/.*flow is \([0-9a-f]*\).*/\1/p')", "is a flow"),
    ] {
        let ended = desk.run(command).await;
        assert!(ended.code != Some(0) && ended.err.contains(cause), "{command}: {ended:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn tag_is_a_line_of_json_as_given_and_a_row_with_its_columns() {
    let desk = Desk::new(1).await;
    let script = r#"printf '%s\n' '{"id": 1}' '{"q":"a b"}' | f submit --wait -a - -e X={} -- echo line >/dev/null
        f logs --tag last
        printf 'lr,seed\n3,7\n' | f submit --wait --table - -- echo {lr} >/dev/null
        f logs --tag last"#;
    assert_eq!(desk.output(script).await, "{\"id\": 1}\tline\n{\"q\":\"a b\"}\tline\nlr=3 seed=7\t3\n");
}
