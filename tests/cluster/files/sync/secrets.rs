//! Secrets stay here, or the user is told.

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
async fn supposed_secrets_and_cut_links_are_named_once() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let files =
        "git init -q; mkdir .dvc; touch .Renviron .dvc/config.local aws.pem deploy.pem fw.curl kubeconfig .git/annexed";
    let rest = "ln -s .git/annexed big; echo ./deploy.pem >.flockworkignore";
    let run = desk.shell(&format!("{files}; {rest}; flockwork run --sync -- ls")).await;
    assert!(run.err.contains("secret: .Renviron, .dvc/config.local, aws.pem, fw.curl, kubeconfig ("), "{run:?}");
    assert!(run.err.contains("cannot read them: big;"), "{run:?}");
    assert_eq!(run.success(), "aws.pem\nbig\nfw.curl\nkubeconfig\n");
    assert_eq!(desk.shell("flockwork run --sync -- true").await.err, "");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn many_caches_do_not_hide_a_file_that_is_left_out_as_a_secret() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let files = "for n in $(seq 20); do mkdir -p $n/__pycache__; done; touch 9/secretion.csv; echo '*.csv' >.gitignore";
    let run = desk.shell(&format!("{files}; flockwork run --sync -- true")).await;
    assert!(run.err.contains("leaves out: 9/secretion.csv, 1/__pycache__/"), "{run:?}");
}
