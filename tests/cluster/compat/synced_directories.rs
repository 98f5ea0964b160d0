//! Tests that this command continues in a directory that the previous release has synced or fetched into.
//!
//! Each script ends in a conflict, or with other files, if the notes in the user's state directory are not understood.

use super::upgrades::{PREVIOUS, program_of};
use crate::cluster::Cluster;
use crate::files::Desk;

/// Runs `before` with the previous command, and then `after` with this one. Returns the output of `after`.
async fn continued(cluster: &Cluster, before: &str, after: &str) -> String {
    let desk = Desk::at(cluster);
    let previous = program_of(PREVIOUS);
    desk.shell(&format!("flockwork() {{ '{}' \"$@\"; }}; {before}", previous.display())).await.success();
    desk.shell(after).await.success()
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn directory_that_the_previous_release_has_synced_gets_no_new_conflict() {
    let cluster = Cluster::of(1).await;

    let sent = "echo old | tee a >b; flockwork submit --sync -- sh -c 'echo new | tee a >.hidden; rm b'";
    let fetch = "flockwork fetch --follow last >&2; cat a .hidden .flockwork-trash/*/b; ls";
    assert_eq!(continued(&cluster, sent, fetch).await, "new\nnew\nold\na\n");

    let restored = "echo old >b; flockwork run --sync -- rm b; cp .flockwork-trash/*/b .";
    assert_eq!(continued(&cluster, restored, "flockwork fetch last; cat b").await, "old\n");

    let script = "if mkdir $0/failed; then echo half >a; exit 1; fi; echo whole >a";
    let failed = format!("echo old >a; ! flockwork run --sync -- sh -c '{script}' $HOME; grep half a");
    assert_eq!(continued(&cluster, &failed, "flockwork retry last --wait >&2; cat a*").await, "whole\n");

    let sweep = "flockwork submit --sync --cache --wait -a list -- sh -c 'echo {} >result-{#}' >&2";
    let first_rows = format!(r"printf 'a\nb\n' >list; {sweep}");
    let edited_row = format!(r"printf 'a\nc\n' >list; {sweep}; cat result-* .flockwork-trash/*/result-2");
    assert_eq!(continued(&cluster, &first_rows, &edited_row).await, "a\nc\nb\n");

    let submits = "for n in 1 2; do flockwork submit --wait --out a -- sh -c \"echo $n >a\" >id-$n; done";
    let fetched = format!("{submits}; flockwork fetch $(cat id-1) --to copies; touch -d '+1 minute' copies/a");
    let next = "flockwork fetch $(cat id-2) --to copies >&2; cat copies/*";
    assert_eq!(continued(&cluster, &fetched, next).await, "2\n");
}
