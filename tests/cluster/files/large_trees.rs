//! Tests directories that are too large for one record, and what all directories keep of times and identities.

use reqwest::Method;
use serde_json::json;

use super::Desk;
use crate::cluster::Cluster;

/// Makes 10,500 small files, a large one, a link, an empty directory and a private program.
const MAKE: &str =
    "mkdir -p set/a set/b set/empty; seq 10000 | split -l 1 -a 4 -d - set/a/; seq 500 | split -l 1 -a 3 -d - set/b/
    seq 900000 > set/large; ln -s a/0007 set/link; chmod 700 set/b/001";
const SUM: &str = "find set -type f | sort | xargs cat | cksum; readlink set/link; ls -d set/empty; test -x set/b/001";

#[tokio::test]
#[ignore = ".ci/long"]
async fn large_directory_arrives_as_data_and_is_built_once() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let sum = desk.shell(&format!("{MAKE}; {SUM}")).await.success();
    let run = format!("flockwork run --data set -- sh -ec '{SUM}; test ! -w set/a/0001; stat -c %i set/a/0001'");
    let first = desk.shell(&run).await.success();
    assert!(first.starts_with(&sum), "{first}");
    assert_eq!(desk.shell(&run).await.success(), first);
    if desk.shell("id -u").await.success() == "0\n" {
        let isolated = format!("FLOCKWORK_TOKEN=$(flockwork token create bo --role submit -o id) {run}");
        assert_eq!(desk.shell(&isolated).await.success(), first);
    }
    let ids = "flockwork submit --dry-run --data set -- true; flockwork job last -o json";
    let ids = desk.shell(&format!("({ids}) | tr -d ' \\n' | grep -o 'set/\":{{[^}}]*' | uniq -c")).await.success();
    assert!(ids.trim().starts_with("2 "), "{ids}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn large_directory_passes_through_project_checkpoint_output_and_next_job() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let sum = desk.shell(&format!("{MAKE}; touch set/empty/kept; {SUM}")).await.success();
    let job = "if [ -d $FLOCKWORK_CHECKPOINT_FILE ]; then mkdir out; mv $FLOCKWORK_CHECKPOINT_FILE out/set
        else flockwork pod checkpoint set; exit 1; fi";
    let id = desk
        .shell(&format!("flockwork submit --wait --project --retries 1 --out out -- sh -ec '{job}'"))
        .await
        .success();
    let id = id.trim();
    assert_eq!(desk.shell(&format!("flockwork fetch {id} --to .. >/dev/null; cd ../out; {SUM}")).await.success(), sum);
    assert_eq!(
        desk.shell(&format!("flockwork run --files-from a={id} -- sh -ec 'cd a/out; {SUM}'")).await.success(),
        sum
    );
    assert_eq!(
        super::read(&cluster, 1, &format!("/v1/jobs/{id}/files/out%2Fset%2Fa%2F0041")).await,
        (200, b"42\n".to_vec())
    );
    let again = desk.shell("echo new > set/a/5000; flockwork submit --hold --project -- true").await;
    assert!(again.err.contains(" small files such as set/a/") && !again.err.contains("set/large"), "{}", again.err);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn order_of_times_is_kept_and_is_no_part_of_a_key() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "touch -d 2001-01-01 $(seq 40); touch -d 2003-01-01 7; touch -d 2002-01-01 30
        flockwork run --project -- sh -c 'ls -t | head -2'; job=$(flockwork submit --project --key k -- true)
        touch 12; test $job = $(flockwork submit --project --key k -- true)
        flockwork run --project --out '*' -- sh -c 'ls -t | head -2; touch -d 2004-01-01 7; touch -d 2005-01-01 12; touch 3'
        flockwork fetch last --to ../back >/dev/null; ls -t ../back | head -3";
    assert_eq!(desk.shell(script).await.success(), "7\n30\n12\n7\n3\n12\n7\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn equal_files_of_data_are_two_files() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir d; echo 0 | tee d/a > d/b; flockwork run --data d -- stat -c %i d/a d/b | uniq | wc -l";
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "2\n");
}

/// Makes 1,000 files of about 1 KiB, two equal ones, an empty one and a large one.
const MAKE_MEDIUM: &str =
    "mkdir set; seq 200000 | split -l 200 -a 3 -d - set/; cp set/007 set/copy; touch set/empty; seq 90000 > set/large";

#[tokio::test]
async fn medium_directory_is_packed_under_its_plain_id() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = format!(
        r#"{MAKE_MEDIUM}; flockwork submit --wait --project --out set -- sh -c 'sed -i 1d set/041; touch set/*' > ../job
        flockwork job last -o json | grep -q $(flockwork submit --dry-run --project -- true | grep -Eo '[0-9a-f]{{32}}')
        flockwork fetch last --to ../back > /dev/null; sed -i 1d set/041; diff -r set ../back/set
        flockwork run --files-from a=last --data set -- diff -r set/ a/set
        flockwork submit --wait --array 500-501 --in 'set/{{}}' -- test -s 'set/{{}}' >&2; cat ../job"#
    );
    let job = desk.shell(&script).await.success();
    let again = desk.shell("echo new > set/500; flockwork submit --hold --project -- true").await.err;
    assert!(again.contains(" small files such as set/") && again.matches("small files").count() <= 2, "{again}");

    // A released program uses the ids in the list.
    let content = desk.shell("cat set/041").await.success().into_bytes();
    let by_id = format!("/v1/files/{}", &blake3::hash(&content).to_hex()[..32]);
    assert_eq!(super::read(&cluster, 0, &by_id).await.0, 404);
    let (_, list) = super::read(&cluster, 0, &format!("/v1/jobs/{}/files", job.trim())).await;
    assert!(!String::from_utf8(list).unwrap().contains("place"));
    assert_eq!(super::read(&cluster, 0, &by_id).await, (200, content));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn packed_directory_passes_a_changed_retry_and_an_export() {
    crate::harness::admission::admit(2);
    let (old, new) = (Cluster::of(1).await, Cluster::of(1).await);
    let script = format!(
        "{MAKE_MEDIUM}; flockwork submit --wait --project --out set -- sh -c 'touch set/*' >&2
        echo new > set/500; flockwork retry --wait --in set/500 last >&2
        job=$(flockwork submit --hold --in set --files-from a=last -- diff -r set a/set); flockwork export ../backup >&2
        export FLOCKWORK_ADDR={}; flockwork import ../backup >&2; flockwork resume $job >&2; flockwork wait $job",
        new.node(0).http_addr()
    );
    assert!(Desk::at(&old).shell(&script).await.success().contains("succeeded"));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn pack_with_another_content_is_refused() {
    let cluster = Cluster::of(1).await;
    Desk::at(&cluster).shell("printf abcd > pack; flockwork submit --in pack -- true").await.success();
    let file = |content: &str| json!({"id": &blake3::hash(content.as_bytes()).to_hex()[..32], "size": content.len()});
    for (place, status) in [([0, 2], 201), ([0, 1], 422), ([1, 2], 422)] {
        let body = json!({"files": {"a": file("cd")}, "packs": [file("abcd")], "places": [place]});
        let request = cluster.request(0, Method::POST, "/v1/directories").header("Content-Type", "application/json");
        assert_eq!(request.body(body.to_string()).send().await.unwrap().status(), status, "{place:?}");
    }
}
