//! Tests that a retry starts from the state that its user means, or is refused.

use std::fs;

use super::Desk;
use crate::cluster::Cluster;

/// Prints the checkpoint with which it has begun, saves the file `next` if that has a text, and fails.
const TRAIN: &str =
    r#"cat "$FLOCKWORK_CHECKPOINT_FILE" || echo none; [ ! -s next ] || flockwork pod checkpoint next; exit 1"#;

/// Only task 1 succeeds and returns a state, until the file `fixed` exists.
const SWEEP: &str = r#"
    [ "$1" = 1 ] || [ -e fixed ] || exit 1
    [ -e "$2" ] || echo "task $1" >"$2"
    cp "$2" "result-$1""#;

#[tokio::test]
#[ignore = ".ci/run"]
async fn id_is_refused_if_a_retry_has_a_newer_checkpoint() {
    let cluster = Cluster::of(1).await;
    for (name, array, task) in [("job", "", ""), ("array", "--array 1", ""), ("task", "--array 1", ".1")] {
        let desk = Desk::at(&cluster);
        fs::write(desk.path("train"), TRAIN).unwrap();
        let script = format!(
            r#"resume() {{ flockwork retry "$@" --resume --project --wait >new || test -s new; flockwork logs "$(cat new)" 2>/dev/null; }}
            echo good >next; old=$(flockwork submit --name {name} {array} -e PATH --project -- sh train){task}
            flockwork wait $old >&2 || :
            : >next; resume $old; unchanged=$(cat new)
            echo spoiled >next; resume $old; spoiled=$(cat new)
            : >next; flockwork retry $old --resume 2>said || grep -c "flockwork retry $(echo $spoiled | cut -c -12) --resume" said
            resume {name}; flockwork rm $spoiled $(cat new) >&2
            resume $old"#
        );
        assert_eq!(desk.shell(&script).await.success(), "good\ngood\n1\nspoiled\ngood\n", "{name}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn selection_resumes_only_the_newest_run() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("train"), TRAIN).unwrap();
    let script = "echo first >next; flockwork submit --name train -e PATH --project --wait -- sh train >&2 || :
        echo second >next; flockwork retry last --resume --project --wait >&2 || :
        new=$(flockwork retry --name train --resume); flockwork wait $new >&2 || flockwork logs $new";
    assert_eq!(desk.shell(script).await.success(), "second\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn task_never_gets_the_returned_state_of_another_task() {
    let cluster = Cluster::of(1).await;
    let failed_sweep = async |path: &str| {
        let desk = Desk::at(&cluster);
        fs::write(desk.path("sweep"), SWEEP).unwrap();
        let submit = format!("flockwork submit --array 1-2 --sync --checkpoint {path} --wait -- sh sweep {{}} {path}");
        desk.shell(&format!("{submit} || test -e result-1; touch fixed")).await.success();
        desk
    };
    let desk = failed_sweep("state").await;
    for retry in ["last --sync", "last.2 --sync", "last --project"] {
        let refused = desk.shell(&format!("flockwork retry {retry}")).await;
        assert!(refused.code != Some(0) && refused.err.contains("move `state` out"), "{retry}: {refused:?}");
    }
    let result = "flockwork retry last --sync --wait >&2; cat result-2";
    assert_eq!(desk.shell(&format!("mv state ..; {result}")).await.success(), "task 2\n");

    let on_purpose = "flockwork retry last --sync --in state --wait >&2; cat result-2";
    assert_eq!(failed_sweep("state").await.shell(on_purpose).await.success(), "task 1\n");

    let desk = failed_sweep("state-{}").await;
    let refused = desk.shell("echo mine >state-2; flockwork retry last --sync").await;
    assert!(refused.code != Some(0) && refused.err.contains("move `state-2` out"), "{refused:?}");
    let own = "flockwork retry last.2 --sync --in state-2 --wait >&2; cat result-2";
    assert_eq!(desk.shell(own).await.success(), "mine\n");
    assert_eq!(failed_sweep("state-{}").await.shell(result).await.success(), "task 2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_starts_from_a_returned_state_only_on_request() {
    let cluster = Cluster::of(1).await;
    for (choice, steps, is_from_beginning) in [
        ("rm state; flockwork retry last", "step\n", true),
        ("flockwork retry last --in state", "step\nstep\n", false),
        ("flockwork retry last --resume", "step\nstep\n", false),
    ] {
        let desk = Desk::at(&cluster);
        let run = "flockwork run --sync --checkpoint state -- sh -c 'echo step >>state; test -e fixed' || touch fixed";
        let refused = desk.shell(&format!("{run}; flockwork retry last --sync --wait")).await;
        assert!(refused.code != Some(0) && refused.err.contains("move `state` out"), "{refused:?}");
        let retried = desk.shell(&format!("{choice} --sync --wait >&2; cat state")).await;
        assert_eq!(retried.err.contains("from the beginning"), is_from_beginning, "{retried:?}");
        assert_eq!(retried.success(), steps, "{choice}");
        // The resumed job has the returned state among its inputs.
        let again = desk.shell("flockwork retry last").await;
        assert_eq!(again.err.contains("move `state` out"), choice.ends_with("--resume"), "{choice}: {again:?}");
    }
}
