//! Secrets stay here, and no guess leaves a file out.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::LIST;
use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn hidden_entries_of_the_home_and_the_directory_of_a_node_stay() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let files = "mkdir .config code node; touch .config/token .history .wanted code/.rc node/node.db node/node-key";
    let rules = r"printf '!.wanted\n!node\n' >.flockworkignore";
    let run = desk.shell(&format!("{files}; {rules}; HOME=$PWD flockwork run --sync -- {LIST}")).await;
    assert!(run.err.contains("hidden files of your home") && run.err.contains("directory of a node"), "{run:?}");
    assert_eq!(run.success(), "./.wanted ./code ./code/.rc\n");
    let within = desk.shell("cd node; flockwork run --sync -- true").await;
    assert!(within.code == Some(2) && within.err.contains("data directory of a node"), "{within:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cut_link_is_named_once_and_a_key_each_time() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let files = "git init -q; touch .git/annexed notes; ln -s .git/annexed big";
    let run = desk.shell(&format!("{files}; flockwork run --sync -- ls")).await;
    assert!(run.err.contains("cannot read them: big;"), "{run:?}");
    assert_eq!(run.success(), "big\nnotes\n");
    assert_eq!(desk.shell("flockwork run --sync -- true").await.err, "");
    desk.shell(&format!("{}key notes", cases().prelude)).await.success();
    for _ in 0..2 {
        let run = desk.shell("flockwork run --sync -- ls").await;
        assert!(run.err.contains("private key or a token: notes ("), "{run:?}");
        assert_eq!(run.success(), "big\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn named_and_returned_files_are_sent() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let named = "key aws.pem; touch secretome.csv; flockwork run --sync --in aws.pem --data secretome.csv -- ls; rm *";
    let create = "key ../key; flockwork run --sync --stdin ../key -- sh -c 'cat >test.key; touch passwords.txt .netrc'";
    let script = format!("{}{named}; {create}; flockwork run --sync -- ls -A", cases().prelude);
    assert_eq!(desk.shell(&script).await.success(), "aws.pem\nsecretome.csv\npasswords.txt\ntest.key\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn one_refusal_has_the_lines_that_settle_all_private_paths() {
    let cluster = Cluster::of(1).await;
    let files = "mkdir -p ../scratch target; touch ../scratch/set target/CACHEDIR.TAG 'my [old] secret ' local.ini
        ln -s ../scratch data; echo SCALE=3 >.env; echo local.ini >.gitignore";
    let list = r#"flockwork run --sync -- sh -c 'find . ! -type d ! -name ".*ignore" | LC_ALL=C sort | xargs'"#;
    for (sign, sent) in [("", "\n"), ("!", "./.env ./data/set ./local.ini ./my [old] secret ./target/CACHEDIR.TAG\n")] {
        let desk = Desk::at(&cluster);
        let refused = desk.shell(&format!("mkdir p; cd p; {files}; {list}")).await;
        assert_eq!(refused.code, Some(2), "{refused:?}");
        let lines = refused.err.lines().skip_while(|line| !line.starts_with("hint:")).skip(1);
        let lines: Vec<String> = lines.map(|line| line.replacen('/', &format!("{sign}/"), 1)).collect();
        std::fs::write(desk.path("p/.flockworkignore"), lines.join("\n")).unwrap();
        assert_eq!(desk.shell(&format!("cd p; {list}")).await.success(), sent);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn build_returns_into_a_cache_that_the_user_has_allowed() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let build = "mkdir target; touch target/CACHEDIR.TAG target/.rustc_info.json; echo old >target/app";
    let again = "flockwork run --sync -- sh -c 'echo new >target/app; echo more >target/other'";
    let script = format!("{build}; echo '!/target/' >.flockworkignore; {again}; cat target/app target/other");
    assert_eq!(desk.shell(&script).await.success(), "new\nmore\n");
}

#[derive(Deserialize)]
struct Cases {
    prelude: String,
    cases: BTreeMap<String, Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    setup: String,
    sent: Option<String>,
    #[serde(default)]
    says: Vec<String>,
    #[serde(default)]
    only_sync: bool,
}

fn cases() -> Cases {
    toml::from_str(include_str!("cases.toml")).unwrap()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_case_sends_its_files_or_is_refused() {
    let cluster = Cluster::of(1).await;
    let Cases { prelude, cases } = cases();
    let list = "sh -c \"find . -type f ! -name '.*ignore' | cut -c3- | LC_ALL=C sort | xargs\"";
    for (name, case) in cases {
        for option in if case.only_sync { &["--sync"][..] } else { &["--sync", "--project"] } {
            let script = format!("{prelude}{}\nflockwork run {option} -- {list}", case.setup);
            let run = Desk::at(&cluster).shell(&script).await;
            assert_eq!(run.code, Some(if case.sent.is_some() { 0 } else { 2 }), "{name} {option}: {run:?}");
            assert!(case.says.iter().all(|text| run.err.contains(text)), "{name} {option}: {run:?}");
            if let Some(sent) = &case.sent {
                assert_eq!(run.success().trim(), sent, "{name} {option}");
            }
        }
    }
}
