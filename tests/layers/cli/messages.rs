//! Tests that errors and warnings name the true cause.

use std::process::Command;

use super::{FakeNode, Home, refusal, stderr_of, unused_address};

#[test]
#[ignore = ".ci/run"]
fn only_a_failed_connection_means_that_no_node_answers() {
    let home = Home::new();
    let error_of = |addr: &str| stderr_of(&home.flockwork(&["submit", "--addr", addr, "true"]).assert().failure());
    let error = error_of(&unused_address());
    assert!(error.contains("no node answers") && error.contains("start a cluster"), "{error}");
    for status in [404, 422, 429, 500, 503, 507] {
        let node = FakeNode::new(move |_, _, _| refusal(status, "node b runs 0.2.0"));
        let error = error_of(&node.addr());
        assert!(error.contains("node b runs 0.2.0"), "{status}: {error}");
        assert!(!error.contains("no node answers") && !error.contains("start a cluster"), "{status}: {error}");
    }
}

#[test]
fn capital_m_is_refused_by_commands_and_means_months_for_a_node() {
    let (home, addr) = (Home::new(), unused_address());
    for line in [
        "submit --dry-run --timeout 30M true",
        "submit --dry-run --lost-after 30M true",
        "submit --dry-run --backoff 30M true",
        "parallel --dry-run --timeout 30M true ::: a",
        "wait --timeout 30M abcdef",
        "token create ana --for 30M",
        "invite --for 30M",
        "ps --since 30M",
    ] {
        let refused =
            home.flockwork(&line.split(' ').collect::<Vec<_>>()).env("FLOCKWORK_ADDR", &addr).assert().code(2);
        assert!(stderr_of(&refused).contains("write 30m or 30months"), "{line}: {refused:?}");
    }
    home.write_settings("node.retention = '3M'\nnode.max_ttl = 60");
    let shown = home.flockwork(&["config", "show"]).assert().success();
    assert_eq!(stderr_of(&shown).matches("reads `3M` as 3months").count(), 1, "{shown:?}");
}

#[test]
fn endless_line_is_refused_with_little_memory() {
    let (home, program) = (Home::new(), assert_cmd::cargo::cargo_bin("flockwork"));
    std::os::unix::fs::symlink(&program, home.path().join("sbatch")).unwrap();
    for line in ["$0 submit -a - true", "$0 submit -f -", "$0 parallel true", "$0 parallel -0 true", "~/sbatch"] {
        let script = format!("ulimit -v 2000000; head -c 3G /dev/zero | tr '\\0' x | timeout 300 {line}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(&program).env("HOME", home.path()).env("FLOCKWORK_ADDR", unused_address());
        let output = shell.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(1 | 2)) && error.contains("has more than"), "{line}: {error}");
    }
}

#[test]
#[ignore = ".ci/run"]
fn parallel_refuses_a_file_above_the_limit_of_lines() {
    let list = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&list, "\n".repeat(10_000_001)).unwrap();
    let words = ["parallel", "--dry-run", "true", "::::", list.path().to_str().unwrap()];
    let error = stderr_of(&Home::new().flockwork(&words).assert().failure());
    assert!(error.contains("a list may have 10000000 lines"), "{error}");
}
