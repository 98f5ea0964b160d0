//! make with `--sync`.

use std::fs;

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::terminal::Terminal;

const MAKE: &str = concat!("make -s -j 4 -f Makefile -f ", env!("CARGO_MANIFEST_DIR"), "/examples/make/cluster.mk");

#[tokio::test]
#[ignore = ".ci/run"]
async fn line_of_a_recipe_does_not_get_what_an_earlier_one_has_deleted() {
    let cluster = Cluster::of(1).await;
    for make in [MAKE, "make -s SHELL=flockwork .SHELLFLAGS='run --sync -- sh -ec'"] {
        let desk = Desk::at(&cluster);
        let makefile = "all: part\n\t-rm -r all link d none\n\tmkdir d\n\tcat part >>all; ln -s all link; touch d/a\n";
        fs::write(desk.path("Makefile"), makefile).unwrap();
        let make = format!("{make}; make -q; cat link");
        assert_eq!(desk.shell(&format!("echo 1 >part; {make}; echo 2 >part; {make}")).await.success(), "1\n2\n");
        let later = desk.shell("! flockwork run --sync -- rm all none; flockwork run --sync -- cat all").await;
        assert_eq!(later.success(), "2\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn recipes_keep_the_shell_and_the_variables_of_their_makefile() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let makefile = "SHELL := /bin/bash\n.SHELLFLAGS := -eu -o pipefail -c\n\
                    all:\n\t$(SHELL) script\n\t$(MAKE) -C sub\nbroken:\n\tfalse | sort\n";
    fs::write(desk.path("Makefile"), makefile).unwrap();
    let files = r"mkdir sub; printf 'SEED = 1\nall:\n\techo $(SEED) >seed\n' >sub/Makefile; echo 'echo $FLOCKWORK_ATTEMPT >ran' >script";
    assert_eq!(desk.shell(&format!("{files}; {MAKE} SEED=5 >/dev/null; cat ran sub/seed")).await.success(), "1\n5\n");
    assert_eq!(desk.shell(&format!("{MAKE} broken")).await.code, Some(2));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn target_keeps_its_own_shell_and_programs_get_the_variables_of_make() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let makefile = "export RATE = 2\nmodel: export SIZE = 3\nmodel:\n\tsh train.sh >model\n\
                    broken: SHELL := /bin/bash -o pipefail\nbroken:\n\tfalse | sort\n";
    fs::write(desk.path("Makefile"), makefile).unwrap();
    fs::write(desk.path("train.sh"), "echo $SEED $RATE $SIZE $FLOCKWORK_ATTEMPT $PASSWORD").unwrap();
    let built = desk.shell(&format!("PASSWORD=mine SIZE=0 {MAKE} SEED='5 6'; cat model")).await;
    assert_eq!(built.success(), "5 6 2 3 1\n");
    assert_eq!(desk.shell(&format!("{MAKE} broken")).await.code, Some(2));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commands_of_one_make_upload_once_and_leave_no_bars() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    fs::write(desk.path("Makefile"), "all: 1.out 2.out 3.out 4.out\n%.out:\n\tsleep 1; touch $@\n").unwrap();
    desk.shell("head -c 3M /dev/urandom >input").await.success();
    let mut terminal = Terminal::start(&desk, &format!("{MAKE}; echo built; read line"));
    terminal.answers("", "built").await;
    let screen = terminal.text();
    assert!(!["B/s", "waiting for", "submitting", "█", "░"].iter().any(|bar| screen.contains(bar)), "{screen}");
    let uploads = r#"flockwork_http_requests_total{method="POST",route="/v1/files",status="201"}"#;
    let uploads = cluster.metric(0, uploads).await;
    assert!((1.0..4.0).contains(&uploads), "{uploads}");
}
