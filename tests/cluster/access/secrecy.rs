//! Tests that secrets and inherited variables reach their jobs, and no client that must not see them.

use reqwest::Method;

use crate::cluster::Cluster;
use crate::files::Desk;

const PASSWORD: &str = "made-up-4711";

async fn read(cluster: &Cluster, path: &str, token: Option<&str>) -> (u16, String) {
    let mut request = cluster.request(0, Method::GET, path);
    if let Some(token) = token {
        request = request.bearer_auth(token.split('@').next().unwrap());
    }
    let answer = request.send().await.unwrap();
    (answer.status().as_u16(), answer.text().await.unwrap())
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn role_read_sees_nothing_that_a_job_with_a_secret_has_written() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = format!(
        "echo {PASSWORD} | flockwork secret set WORD
        echo 'echo ${{WORD-{PASSWORD}}} | tee file $FLOCKWORK_RESULT_FILE; flockwork pod progress 0.5 $(cat file)' >job
        flockwork submit --wait --in job --out file --secret WORD -- sh -e job
        flockwork submit --wait --in job --out file -- sh -e job
        flockwork token create eve --role read -o id; flockwork token create bob --role submit -o id"
    );
    let lines = desk.shell(&script).await.success();
    let [secret, plain, reader, submitter] = lines.lines().collect::<Vec<_>>()[..] else { panic!("{lines}") };
    let routes = [
        "/v1/jobs/ID",
        "/v1/jobs/ID/wait",
        "/v1/jobs/ID/events",
        "/v1/jobs/ID/logs",
        "/v1/jobs/ID/logs?follow=true",
        "/v1/jobs/ID/result",
        "/v1/jobs/ID/files/file",
        "/v1/jobs/ID/files/file?attempt=1",
        "/v1/logs?jobs=ID",
        "/v1/results?jobs=ID",
    ];
    for route in routes {
        for (job, token, is_shown) in [(secret, reader, false), (secret, submitter, true), (plain, reader, true)] {
            let (status, text) = read(&cluster, &route.replace("ID", job), Some(token)).await;
            assert_eq!(text.contains(PASSWORD), is_shown, "{route}: {status} {text}");
        }
    }
    assert_eq!(read(&cluster, &format!("/v1/jobs/{secret}/files"), Some(reader)).await.0, 403);
    let (_, lists) = read(&cluster, &format!("/v1/file-lists?contents=true&jobs={secret},{plain}"), Some(reader)).await;
    assert!(lists.starts_with(r#"{"lists":[null,{"#), "{lists}");
    let (_, list) = read(&cluster, "/v1/jobs", Some(reader)).await;
    assert_eq!(list.matches(PASSWORD).count(), 1, "only the other job shows its progress: {list}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn inherited_values_reach_tasks_and_retries_but_no_response_and_rm_erases_them() {
    let mut cluster = Cluster::of(2).await;
    let submits = [
        "flockwork parallel sh job ::: 1",
        "flockwork slurm call sbatch -- -WQ -o /dev/null --wrap 'sh job'",
        "flockwork slurm call sbatch -- -WQ -o /dev/null --array 1 --wrap 'sh job'",
    ];
    for submit in submits {
        let script = format!(
            "echo 'echo \"$KEY $ODD $PYTHONPATH\" >>seen; false' >job
            KEY={PASSWORD} ODD='{PASSWORD} {{#}}' PYTHONPATH=/{PASSWORD} {submit} || true
            flockwork job last -o id; flockwork retry last --wait >/dev/null || true; flockwork job last -o id; cat seen"
        );
        let lines = Desk::at(&cluster).shell(&script).await.success();
        let [first, retry, seen @ ..] = &lines.lines().collect::<Vec<_>>()[..] else { panic!("{lines}") };
        assert_eq!(seen, vec![format!("{PASSWORD} {PASSWORD} {{#}} /{PASSWORD}"); 2], "{submit}");
        let mut routes = vec!["/v1/jobs", "/v1/jobs/ID", "/v1/jobs/ID/events", "/debug/jobs/ID"];
        if cluster.job(0, first).await["spec"]["array"].is_object() {
            routes.extend(["/v1/jobs?array=ID", "/v1/jobs/ID.1"]);
        }
        for route in routes {
            let (status, text) = read(&cluster, &route.replace("ID", first), None).await;
            assert!(status == 200 && !text.contains(PASSWORD), "{submit}: {route}: {status} {text}");
        }
        let (status, refusal) = cluster.post(0, &cluster.job(0, first).await["spec"]).await;
        assert!(status >= 400 && refusal.to_string().contains("inherited variables"), "{refusal}");

        // The other node misses the removal, and its copy must not bring the values back.
        cluster.leave(1).await;
        cluster.flockwork(&[0], &["rm", first, retry]).await.success();
        cluster.restart(&[1]).await;
        cluster.converge().await;
        let refused = cluster.flockwork(&[1], &["retry", retry]).await;
        assert!(refused.code != Some(0) && refused.err.contains("inherited variables"), "{refused:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn export_keeps_the_inherited_values_of_a_waiting_job() {
    let old = Cluster::of(1).await;
    let new = Cluster::of(1).await;
    let script = format!(
        "KEY={PASSWORD} flockwork slurm call sbatch -- -Q --hold -o out --wrap 'echo $KEY'
        flockwork export jobs; export FLOCKWORK_ADDR={}; flockwork import jobs >&2
        flockwork resume last >&2; flockwork wait last >&2; cat out",
        new.node(0).http_addr()
    );
    assert_eq!(Desk::at(&old).shell(&script).await.success().lines().last(), Some(PASSWORD));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn only_its_submitter_reads_the_output_of_a_job_that_inherits_a_credential() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let tokens = "flockwork token create eve --role read -o id
        for name in bob ana; do flockwork token create $name --role submit -o id; done";
    let tokens = desk.shell(tokens).await.success();
    let [reader, colleague, owner] = tokens.lines().collect::<Vec<_>>()[..] else { panic!("{tokens}") };
    // A value with `{#}` travels under another name.
    for (name, start, rest, is_public) in [
        ("PGPASSWORD", "", "", false),
        ("hf_token", "", "{#}", false),
        ("DATABASE_URL", "postgres://ana:", "@db/{#}", false),
        ("TOKENIZERS", "", "", true),
    ] {
        let script = format!(
            "env -i PATH=\"$PATH\" HOME=\"$HOME\" FLOCKWORK_ADDR=$FLOCKWORK_ADDR FLOCKWORK_TOKEN={} '{name}={start}{PASSWORD}{rest}' \
             flockwork parallel --wd ... printenv ::: {name} >&2; flockwork job last -o id",
            owner.split('@').next().unwrap()
        );
        let route = format!("/v1/jobs/{}.1/logs", desk.shell(&script).await.success().trim());
        for (token, is_shown) in [(reader, is_public), (colleague, is_public), (owner, true)] {
            let (status, text) = read(&cluster, &route, Some(token)).await;
            assert_eq!(
                (status, text.contains(PASSWORD)),
                (if is_shown { 200 } else { 403 }, is_shown),
                "{name}: {text}"
            );
        }
    }
}
