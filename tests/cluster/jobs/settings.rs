//! Tests that schedules and queues keep their settings while users change them or cancel jobs.

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_queue_command_can_be_repeated() {
    let cluster = Cluster::of(1).await;
    let script = "twice() { flockwork queue \"$@\"; flockwork queue \"$@\"; flockwork queue ls | tail -n +2 | xargs; }
        twice set db --limit 2 --rate 10/1m
        twice resume db
        twice pause db
        twice set db --limit 3 --rate 5/1m
        twice resume db
        twice unset db";
    let shown = Desk::at(&cluster).shell(script).await.success();
    assert_eq!(shown, "db 0 2, 10/1m 0\ndb 0 2, 10/1m 0\ndb 0 paused 0\ndb 0 paused 0\ndb 0 3, 5/1m 0\n\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn selections_of_jobs_leave_schedules_and_limits_alone() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "flockwork queue set db --limit 1; flockwork queue set db --limit 2
        flockwork submit --every 1h --name nightly -- true; flockwork submit --delay 1h -- true";
    let ids = desk.shell(script).await.success();
    let (schedule, job) = ids.trim().split_once('\n').unwrap();
    let cancel = desk.shell("flockwork cancel --state pending --yes -o id").await;
    assert!(cancel.out.trim() == job && cancel.err.contains("left out 1 schedule"), "{cancel:?}");
    assert_eq!(desk.shell("flockwork ps --state pending -o id").await.success().trim(), schedule);
    assert_eq!(desk.shell("flockwork cancel --name nightly --yes -o id").await.success().trim(), schedule);
    assert_eq!(desk.shell("flockwork retry --state cancelled -o id").await.success().lines().count(), 1);
    assert_eq!(cluster.get(0, "/v1/queues").await.1["queues"][0]["limit"], 2);
}

#[tokio::test]
async fn triggered_runs_keep_the_pause_and_are_all_in_the_logs() {
    let cluster = Cluster::of(1).await;
    let script = r"id=$(flockwork submit --every 1h -- sh -c 'echo $FLOCKWORK_PLANNED_AT')
        first=$(flockwork trigger $id); flockwork wait $first > /dev/null
        flockwork trigger $id > /dev/null; flockwork wait last > /dev/null
        flockwork logs $id; flockwork pause $id > /dev/null; flockwork trigger $id";
    let run = Desk::at(&cluster).shell(script).await;
    let times: Vec<&str> = run.out.lines().collect();
    assert!(times.len() == 2 && times[0] < times[1], "{run:?}");
    assert!(run.code == Some(4) && run.err.contains("is paused"), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn changed_schedule_waits_for_the_old_run_and_stays_paused() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "mkfifo gate; old=$(flockwork submit --every 1h -- cat gate); flockwork trigger $old; echo $old
        flockwork pause $old > /dev/null
        flockwork submit --replace $old --every 1h -- true > /dev/null
        flockwork submit --replace last --every 1h -- echo new";
    let ids = desk.shell(script).await.success();
    let [run, old, new] = ids.lines().collect::<Vec<_>>()[..] else { panic!("{ids}") };
    assert_eq!(cluster.job(0, new).await["paused"], true);
    let early = desk.shell(&format!("flockwork resume {new}; flockwork trigger {new}")).await;
    assert!(early.code == Some(4) && early.out.contains("waits until"), "{early:?}");

    desk.shell("echo > gate").await.success();
    assert_eq!(cluster.ended(0, run).await["state"], "succeeded");
    assert_eq!(cluster.ended(0, old).await["state"], "cancelled");
    cluster.job_where(0, new, |job| job["waiting_for"] == json!("time")).await;
    assert_eq!(desk.shell(&format!("flockwork logs -f $(flockwork trigger {new})")).await.success(), "new\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn script_of_the_manual_moves_or_names_each_line_of_a_crontab() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let page = include_str!("../../../docs/coming-from/cron.md");
    std::fs::write(desk.path("move"), page.split("```sh\n").nth(1).unwrap().split("```").next().unwrap()).unwrap();
    let crontab = "# comment\nCRON_TZ=Asia/Tokyo\nDIR = \"/my data\"\n\n@daily one *\n  0 3 * * 1-5\tdate +\\%F\n\
        0 9 * * 6 two\n0 9 * * 6 two\n@reboot start\nMAILTO=me\n0 1 * * * mail%text\n61 * * * * wrong";
    std::fs::write(desk.path("crontab"), crontab).unwrap();
    let run = desk.shell("sh move < crontab > /dev/null 2>&1 || sh move < crontab").await;
    assert_eq!((run.code, run.err.matches("not moved").count()), (Some(1), 4), "{run:?}");
    let jobs = cluster.list(0, 10, "").await;
    let mut commands: Vec<&str> = jobs.values().map(|job| job["spec"]["command"][2].as_str().unwrap()).collect();
    commands.sort_unstable();
    assert_eq!(commands, ["date +%F", "one *", "two", "two"]);
    let spec = &jobs.values().next().unwrap()["spec"];
    assert_eq!((&spec["env"]["DIR"], &spec["schedule"]["time_zone"]), (&json!("/my data"), &json!("Asia/Tokyo")));
}
