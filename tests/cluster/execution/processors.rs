//! Tests the label `arch`, and the advice for a program of another processor.

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn label_arch_comes_on_top_of_the_most_labels_and_yields_to_that_of_the_user() {
    let most = (0..16).map(|at| format!("--label {at:0128}={at:0128}")).collect::<Vec<_>>().join(" ");
    let cluster = Cluster::with(2, |node| if node == 0 { most.clone() } else { "--label arch=own".to_owned() }).await;
    let script = "flockwork restart --all >&2
        for arch in $(uname -m) own; do flockwork run --require arch=$arch -- printenv FLOCKWORK_NODE; done";
    let names = Desk::at(&cluster).shell(script).await.success();
    assert_eq!(names.lines().map(|name| cluster.place_of(&name.into())).collect::<Vec<_>>(), [0, 1]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn program_for_another_processor_fails_with_advice() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // No emulator claims the machine number 0.
    desk.shell("{ head -c 18 /bin/true; head -c 200 /dev/zero; } >solve; chmod 755 solve").await.success();
    for (job, code, is_advised) in [
        ("-- ./solve", None, true),
        ("--limit open_files=100 -- ./solve", None, true),
        ("-- sh -c ./solve", Some(126), true),
        ("-- bash -c './solve 2>&1; exit 3'", Some(3), true),
        ("-- timeout 60 ./solve", None, true),
        ("-- sh -c './solve; true'", Some(0), false),
        ("-- sh -c /dev/null", Some(126), false),
    ] {
        let ran = desk.shell(&format!("flockwork run --in solve {job}")).await;
        assert_eq!(ran.err.contains("--require arch="), is_advised, "{job}: {ran:?}");
        assert!(code.is_none() || ran.code == code, "{job}: {ran:?}");
    }
}
