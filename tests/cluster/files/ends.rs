//! Crosses each cause of an end with each kind of job. Every job writes a file at its last moment, and the test fetches it.

use flockwork_model::end_cause::EndCause;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cluster::{Cluster, text};
use crate::docker::{Docker, IMAGE};
use crate::files::Desk;
use crate::skip::skip;
use crate::{eventually, seconds};

/// The shell that starts the program dies at SIGTERM, long before the program has saved.
const WRAPPER: &str = r#"sh -c "$PROGRAM"; code=$?; exit $code"#;

/// Runs `$ACTION` when the file `go` appears.
const PROGRAM: &str = r#"
    [ "$FLOCKWORK_ATTEMPT" = 1 ] || exit 0
    save() { echo work > saved; }
    report() {
        if command -v flockwork; then flockwork pod "$1"
        else wget -qO- --header "Authorization: Bearer $FLOCKWORK_POD_TOKEN" --post-data "" "$FLOCKWORK_POD_URL?kind=$1"; fi
    }
    trap 'trap "" TERM; sleep 0.5; save; exit' TERM
    eval "$FIRST"; echo > ready
    until [ -e go ]; do eval "$MEANWHILE"; sleep 0.3; done
    eval "$ACTION"
    while :; do sleep 0.3; done
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    BehindScript,
    Container,
    Task,
    Step,
    Rank,
    Sbatch,
}

/// How the test ends the jobs.
#[derive(Clone, Copy)]
enum Trigger {
    /// The program runs this shell code.
    Inside(&'static str),
    /// A user runs this for each `$job`.
    EachJob(&'static str),
    /// A user runs this once.
    Once(&'static str),
    StopNode,
    KillNode,
    /// The node is frozen until its jobs have failed.
    FreezeNode,
}

struct Row {
    trigger: Trigger,
    fields: Value,
    /// The kinds that cannot end in this way.
    impossible: &'static [Kind],
}

/// Declares one test for each row. The `match` does not compile while a cause lacks its row.
macro_rules! rows {
    ($($name:ident: $cause:ident => $trigger:expr, $fields:tt, $impossible:expr;)*) => {
        fn row_of(cause: EndCause) -> Row {
            use {Kind::*, Trigger::*};
            match cause {
                $(EndCause::$cause => Row { trigger: $trigger, fields: json!($fields), impossible: &$impossible },)*
                EndCause::OtherRank => unreachable!("in each row, one of the two ranks ends for this cause"),
                EndCause::NotStarted => unreachable!("such an attempt has written nothing"),
            }
        }
        $(#[tokio::test] #[ignore = ".ci/long"] async fn $name() { check(EndCause::$cause).await })*
    };
}

// `sbatch` has no options for heartbeats, for preemption and for the time until a loss.
rows! {
    files_are_kept_at_exit: Exit => Inside("save; exit 3"), {}, [];
    files_are_kept_at_signal: Signal => Inside("save; kill -KILL 0"), {}, [];
    files_are_kept_at_cancel: Cancel => EachJob("flockwork cancel $job"), {}, [];
    files_are_kept_at_timeout: Timeout => EachJob("flockwork update $job --timeout 1ms"), {}, [];
    files_are_kept_at_total_timeout: TotalTimeout => EachJob("flockwork update $job --total-timeout 1ms"), {}, [];
    files_are_kept_at_heartbeat_timeout: HeartbeatTimeout => Inside(":"), {"heartbeat_timeout": "8s"}, [Sbatch];
    files_are_kept_out_of_memory: OutOfMemory =>
        Inside("save; x=x; while :; do x=$x$x; done"), {"memory": "128MiB"}, [];
    files_are_kept_at_preemption: Preemption =>
        Once("flockwork run --slots 8 --require node=node-1 -- true"), {"preemptible": true}, [Sbatch];
    files_are_kept_at_requeue: Requeue => Inside("report requeue"), {}, [];
    files_are_kept_at_drain: Drain => Once("flockwork drain node-1 --now --no-wait"), {}, [];
    files_are_kept_at_node_stop: NodeStop => StopNode, {}, [];
    files_are_kept_when_the_node_closes: NodeClosed => Once("rm $OPEN"), {}, [];
    // A lost rank keeps the files of its last checkpoint: see `kept_work`.
    files_are_kept_when_the_node_is_killed: NodeLost => KillNode, {}, [Rank];
    files_are_kept_when_superseded: Superseded => FreezeNode, {"lost_after": "0s", "lost_limit": 0}, [Rank, Sbatch];
}

async fn check(cause: EndCause) {
    let (row, docker, open) = (row_of(cause), Docker::start(), tempfile::tempdir().unwrap());
    let open = open.path().join("open");
    std::os::unix::fs::symlink("/bin/true", &open).unwrap();
    let host = docker.as_ref().map_or_else(|| "off".to_owned(), Docker::host);
    let settings = |node| match node {
        1 => format!("--slots 8 --cpus 8 --label ranks=yes --docker {host} --only-when {}", open.display()),
        2 => "--slots 1 --label ranks=yes".to_owned(),
        _ => "--slots 1".to_owned(),
    };
    let mut cluster = Cluster::with(3, settings).await;
    if cause == EndCause::OutOfMemory && !cluster.get(0, "/v1/nodes").await.1.to_string().contains("enforced") {
        return skip("this node cannot enforce limits");
    }
    let kinds = [Kind::Rank, Kind::BehindScript, Kind::Container, Kind::Task, Kind::Step, Kind::Sbatch].into_iter();
    let kinds = kinds.filter(|kind| !row.impossible.contains(kind) && (*kind != Kind::Container || docker.is_some()));
    let (desk, shared) = (Desk::at(&cluster), tempfile::tempdir().unwrap());
    let shared = shared.path().to_str().unwrap();
    let jobs = join_all(kinds.map(async |kind| (kind, start(&cluster, kind, &row, shared).await))).await;
    let for_each = |command: &str| jobs.iter().map(|(_, id)| format!("job={id}; {command}\n")).collect::<String>();
    match row.trigger {
        // The end of the job can kill the command.
        Trigger::Inside(_) => drop(desk.shell(&for_each("flockwork exec $job -- sh -c '> go' || :")).await.success()),
        Trigger::EachJob(command) => drop(desk.shell(&for_each(command)).await.success()),
        Trigger::Once(command) => drop(desk.shell(&format!("OPEN={}; {command}", open.display())).await.success()),
        Trigger::StopNode => cluster.leave(1).await,
        Trigger::KillNode => {
            cluster.kill(1).await;
            cluster.restart(&[1]).await;
        }
        Trigger::FreezeNode => {
            cluster.freeze(1);
            cluster.sees(0, 1, "down").await;
            join_all(jobs.iter().map(|(_, id)| cluster.ended(0, id))).await;
            cluster.resume(1);
        }
    }
    // An attempt that ends after its job has failed stays lost.
    let cause = if cause == EndCause::Superseded { EndCause::NodeLost } else { cause };
    for (kind, id) in jobs {
        let job = cluster.job_where(0, &id, |job| job["attempts"][0]["cause"].is_string()).await;
        let found = &job["attempts"][0]["cause"];
        assert!(*found == json!(cause) || kind == Kind::Rank && found == "other_rank", "{kind:?}: {job}");
        await_file(&cluster, kind, &format!("{id} --attempt 1"), shared, "saved").await;
    }
}

/// Submits a job, and waits until its program handles SIGTERM. Returns the id of the job, task or step.
async fn start(cluster: &Cluster, kind: Kind, row: &Row, shared: &str) -> String {
    let action = if let Trigger::Inside(action) = row.trigger { action } else { "" };
    let first = if matches!(row.trigger, Trigger::KillNode) { "save" } else { "" };
    let meanwhile = if row.fields["heartbeat_timeout"].is_null() { "" } else { "report heartbeat" };
    let env = json!({"PROGRAM": PROGRAM, "ACTION": action, "FIRST": first, "MEANWHILE": meanwhile});
    let mut spec = json!({"command": ["sh", "-c", WRAPPER], "env": env, "files_out": ["ready", "saved"],
        "stop_grace": "1m", "require": {"node": "node-1"}});
    let own = match kind {
        Kind::Container => json!({"driver": "container", "image": IMAGE, "pull": "never"}),
        Kind::Task => json!({"array": {"range": "7"}}),
        Kind::Rank => json!({"nodes": 2, "require": {"ranks": "yes"}}),
        Kind::BehindScript | Kind::Step | Kind::Sbatch => json!({}),
    };
    spec.as_object_mut()
        .unwrap()
        .extend([&own, &row.fields].into_iter().flat_map(|it| it.as_object().unwrap().clone()));
    let id = match kind {
        Kind::BehindScript | Kind::Container | Kind::Rank => cluster.submit(0, spec).await,
        Kind::Task => format!("{}.7", cluster.submit(0, spec).await),
        Kind::Step => {
            let flow = cluster.submit(0, json!({"steps": [{"name": "only", "spec": spec}]})).await;
            text(&cluster.job(0, &flow).await["steps"][0]["id"])
        }
        Kind::Sbatch => {
            let desk = Desk::at(cluster);
            let script = format!("ACTION='{action}' FIRST='{first}' MEANWHILE=''\n{PROGRAM}");
            std::fs::write(desk.path("program"), script).unwrap();
            let submit = format!(
                "flockwork slurm install bin >&2
                PROGRAM=$(cat program) bin/sbatch -J batch -D {shared} -w node-1 --mem 128M --wrap '{WRAPPER}' >&2
                flockwork ps --name batch -q"
            );
            desk.shell(&submit).await.success().trim().to_owned()
        }
    };
    cluster.job_where(0, &id, |job| job["attempts"][0]["phase"] == "running").await;
    await_file(cluster, kind, &format!("{id} --running"), shared, "ready").await;
    id
}

/// Waits until `fetch` with these arguments gives the file, from each rank. A job of `sbatch` writes to a shared directory.
async fn await_file(cluster: &Cluster, kind: Kind, arguments: &str, shared: &str, name: &str) {
    let script = match kind {
        Kind::Sbatch => format!("test -s {shared}/{name}"),
        Kind::Rank => format!("flockwork fetch {arguments} || test $? = 1; test -s {name}; test -s rank-1/{name}"),
        Kind::BehindScript | Kind::Container | Kind::Task | Kind::Step => {
            format!("flockwork fetch {arguments} || test $? = 1; test -s {name}")
        }
    };
    eventually(&format!("{kind:?} has the file `{name}`"), seconds(45), async || {
        let result = Desk::at(cluster).shell(&format!("{script}; echo found")).await;
        if result.out.ends_with("found\n") { Ok(()) } else { Err(format!("{result:?}")) }
    })
    .await;
}
