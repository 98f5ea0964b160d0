//! Tests what everyday commands show on a terminal with 80 columns.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::terminal::Terminal;

/// Returns the lines that a script leaves on the screen.
async fn screen_of(desk: &Desk<'_>, script: &str) -> Vec<String> {
    let mut terminal = Terminal::start(desk, &format!("{script}; echo THE END"));
    terminal.answers("", "THE END").await;
    terminal.text().lines().take_while(|line| *line != "THE END").map(str::to_owned).collect()
}

#[tokio::test]
async fn ps_keeps_the_time_and_tells_similar_sweeps_apart() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let sweep = "flockwork submit --array 1-2 --wait -- true train.py --epochs 100 --batch-size 64 --model";
    desk.shell(&format!("{sweep} small; {sweep} large")).await.success();
    let lines = screen_of(&desk, "flockwork ps").await;
    assert!(lines[0].contains("TIME") && lines.iter().all(|line| line.chars().count() <= 80), "{lines:#?}");
    assert!(lines[1].contains("true train.py") && lines[1].ends_with("--model large"), "{lines:#?}");
    assert!(lines[2].ends_with("--model small"), "{lines:#?}");
}

#[tokio::test]
async fn results_are_aligned_on_a_terminal_and_csv_in_a_pipe() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("flockwork submit --array 9-10 --wait -- sh -c 'echo loss-{} >$FLOCKWORK_RESULT_FILE'").await.success();
    let lines = screen_of(&desk, "flockwork results last; flockwork results last | cat").await;
    let column = lines[0].find("  result").unwrap();
    assert_eq!([&lines[1][column..], &lines[2][column..]], ["  loss-9", "  loss-10"]);
    assert!(lines[3].ends_with(",seconds,result"), "{lines:#?}");
}

#[tokio::test]
async fn submit_with_enough_copies_shows_only_the_id() {
    let cluster = Cluster::of(1).await;
    let lines = screen_of(&Desk::at(&cluster), "flockwork submit -- true").await;
    assert!(matches!(lines.as_slice(), [id] if id.len() == 32), "{lines:#?}");
}
