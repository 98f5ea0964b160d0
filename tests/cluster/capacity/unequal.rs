//! Tests what an array learns about real nodes, and how its tasks share their CPUs.

use serde_json::Value;

use crate::cluster::Cluster;

#[tokio::test]
#[ignore = ".ci/run"]
async fn one_retry_repairs_the_tasks_of_a_node_that_lacks_something() {
    let cluster = Cluster::with(3, |_| "--slots 4".to_owned()).await;
    let script = "[ $FLOCKWORK_NODE != node-2 ] && sleep 1";
    let said = cluster.flockwork(&[0], &["submit", "--array", "1-24", "--wait", "--", "sh", "-c", script]).await.err;
    assert!(said.contains("tasks keep failing on node-2"), "{said}");
    cluster.flockwork(&[0], &["retry", "last", "--wait"]).await.success();
    let job: Value =
        serde_json::from_str(&cluster.flockwork(&[0], &["job", "last", "-o", "json"]).await.success()).unwrap();
    assert_eq!(job["spec"]["avoided_nodes"][0], cluster.node(2).id.as_str(), "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn first_tasks_share_the_cpus_and_the_users_value_wins() {
    let cluster = Cluster::with(1, |_| "--slots 4 --cpus 8".to_owned()).await;
    for (options, expected) in [(&[][..], "2 2 2 2 all all all all"), (&["-e", "OMP_NUM_THREADS=3"], "3 3 3 3 3 3 3 3")]
    {
        let command = ["--array", "1-8", "--wait", "--", "sh", "-c", "echo ${OMP_NUM_THREADS:-all}; sleep 1"];
        cluster.flockwork(&[0], &[&["submit"], options, &command].concat()).await.success();
        let threads = cluster.flockwork(&[0], &["logs", "last"]).await.success();
        assert_eq!(threads.split_whitespace().collect::<Vec<_>>().join(" "), expected);
    }
}
