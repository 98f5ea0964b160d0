//! Tests of who may use a node, and which nodes belong to a cluster.

use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use flockwork_io::https::client_config;
use flockwork_model::id::KeyId;
use flockwork_model::invite::Token;
use flockwork_model::roster::Role;
use flockwork_model::wire::Hello;
use landlock::{CompatLevel, Compatible, RulesetAttr};
use reqwest::Method;
use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::{Cluster, last_attempt, send_request, text};
use crate::faults::disks::TinyDisk;
use crate::skip::skip;
use crate::{eventually, seconds};

/// Exit codes of `flockwork node`: the arguments are invalid, or the cluster refuses the node.
const USAGE: i32 = 2;
const REFUSED: i32 = 4;

/// An OS user who owns no files on most systems (`nobody`).
const OTHER_USER: u32 = 65_534;

/// Sends a request as another OS user, and returns the answer. Returns `None` if only root could do so.
fn request_of_other_user(cluster: &Cluster, request: &str) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        skip("only root can send requests as another OS user");
        return None;
    }
    let (host, port) = cluster.node(0).http_addr().rsplit_once(':').unwrap();
    let script = format!("exec 3<>/dev/tcp/{host}/{port}; printf '{request}' >&3; cat <&3");
    let output = Command::new("bash").args(["-c", &script]).uid(OTHER_USER).gid(OTHER_USER).output().unwrap();
    Some(String::from_utf8(output.stdout).unwrap())
}

const SUBMIT: &str = "POST /v1/jobs HTTP/1.1\\r\\nhost: localhost\\r\\ncontent-type: application/json\\r\\n\
                      connection: close\\r\\ncontent-length: 23\\r\\n\\r\\n{\"command\": [\"whoami\"]}";

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\\r\\nhost: localhost\\r\\nconnection: close\\r\\n\\r\\n")
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn other_os_users_cannot_use_a_node() {
    let cluster = Cluster::of(1).await;
    for request in [SUBMIT, &get("/v1/jobs"), &get("/v1/nodes"), &get("/v1/events"), &get("/")] {
        let Some(answer) = request_of_other_user(&cluster, request) else { return };
        assert!(answer.starts_with("HTTP/1.1 401"), "{request}: {answer}");
        assert!(answer.contains("not the OS user 65534"), "{answer}");
    }
    for open in ["/livez", "/metrics", "/console/main.js"] {
        let answer = request_of_other_user(&cluster, &get(open)).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{open}: {answer}");
    }
    assert!(cluster.list(0, 10, "").await.is_empty());
    // The user who started the node needs nothing.
    let id = cluster.shell(0, "echo hello").await;
    assert_eq!(text(&cluster.ended(0, &id).await["state"]), "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn request_of_a_user_who_has_closed_the_connection_starts_nothing() {
    let cluster = Cluster::of(1).await;
    let (host, port) = cluster.node(0).http_addr().rsplit_once(':').unwrap();
    let refused = "flockwork_http_requests_total{method=\"POST\",route=\"/v1/jobs\",status=\"401\"}";
    let script = format!("exec 3<>/dev/tcp/{host}/{port}; printf '{SUBMIT}' >&3; exec 3>&-");
    if request_of_other_user(&cluster, &get("/livez")).is_none() {
        return;
    }
    for _ in 0..50 {
        let status = Command::new("bash").args(["-c", &script]).uid(OTHER_USER).gid(OTHER_USER).status().unwrap();
        assert!(status.success());
    }
    eventually("the node has refused the requests", seconds(10), async || {
        let metrics = cluster.request(0, Method::GET, "/metrics").send().await.unwrap().text().await.unwrap();
        if metrics.contains(refused) { Ok(()) } else { Err(metrics) }
    })
    .await;
    assert!(cluster.list(0, 10, "").await.is_empty());
}

/// Creates a token, and returns it with the addresses of nodes.
async fn create_token(cluster: &Cluster, name: &str, role: &str) -> Token {
    let created = cluster.flockwork(&[0], &["token", "create", name, "--role", role, "-o", "id"]).await;
    created.success().trim().parse().unwrap()
}

/// Sends a request over HTTPS with a token, and returns the status.
async fn status_of(cluster: &Cluster, node: usize, token: &Token, method: &str, path: &str) -> u16 {
    let client = crate::cluster::http_client().timeout(seconds(30));
    let client = client.tls_backend_preconfigured(client_config(token.cluster).unwrap()).build().unwrap();
    let url = cluster.node(node).url(path).replace("http://", "https://");
    let request = client.request(method.parse().unwrap(), url).bearer_auth(token.to_header());
    request.header("content-type", "application/json").send().await.unwrap().status().as_u16()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn check_of_a_directory_shows_nothing_within_a_private_one() {
    if !rustix::process::geteuid().is_root() {
        return crate::skip::skip("only the jobs of a node with root have other rights than the node");
    }
    let cluster = Cluster::of(1).await;
    let private = tempfile::tempdir().unwrap();
    std::fs::set_permissions(private.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    std::fs::create_dir(private.path().join("present")).unwrap();
    let token = create_token(&cluster, "alice", "submit").await;
    let client = crate::cluster::http_client().tls_backend_preconfigured(client_config(token.cluster).unwrap());
    let client = client.build().unwrap();
    for name in ["present", "missing"] {
        let submit = client.post(cluster.node(0).url("/v1/jobs").replace("http://", "https://"));
        let submit = submit.bearer_auth(token.to_header()).header("Flockwork-Check-Cwd", "true");
        let spec = serde_json::json!({"command": ["true"], "cwd": private.path().join(name)});
        assert_eq!(submit.json(&spec).send().await.unwrap().status(), 409, "{name}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_role_can_use_exactly_its_routes() {
    let cluster = Cluster::of(1).await;
    let document = serde_json::to_value(flockwork_api::openapi()).unwrap();
    for role in Role::ALL {
        let mut token = create_token(&cluster, &format!("a-{role}"), role.name()).await;
        for (route, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let needed: Option<Role> =
                    operation["security"][0]["token"][0].as_str().map(|needed| needed.parse().unwrap());
                // No object has this name, and requests without a body or parameters are invalid. So nothing changes.
                let path = route.replace("{id}", "00000000000000000000000000000000").replace("{path}", "none");
                let status = status_of(&cluster, 0, &token, &method.to_uppercase(), &path).await;
                assert_ne!(status, 401, "{method} {route} with {role}");
                // Fault injection is disabled, so the answer is the same for every role.
                if route != "/debug/faults" {
                    assert_eq!(status == 403, Some(role) < needed, "{method} {route} with {role}: {status}");
                }
                // This is the one route that needs no name: it revokes the token of the request.
                if route == "/v1/token" && role == Role::Admin {
                    assert_eq!(status_of(&cluster, 0, &token, "GET", "/v1/jobs").await, 401);
                    token = create_token(&cluster, "a-admin", role.name()).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn token_works_on_all_nodes_until_it_ends_or_is_revoked() {
    let cluster = Cluster::of(2).await;
    let token = create_token(&cluster, "alice", "submit").await;
    for node in [0, 1] {
        eventually("the node knows the token", seconds(10), async || {
            let status = status_of(&cluster, node, &token, "GET", "/v1/jobs").await;
            if status == 200 { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
    cluster.flockwork(&[1], &["token", "create", "short", "--role", "submit", "--for", "1ms"]).await.success();
    let listed = cluster.flockwork(&[1], &["token", "ls", "-o", "id"]).await.success();
    assert_eq!(listed, "alice\nshort\n");
    let ended = cluster
        .flockwork(&[0], &["token", "create", "ended", "--role", "submit", "--for", "1ms", "-o", "id"])
        .await
        .success();
    assert_eq!(status_of(&cluster, 0, &ended.trim().parse().unwrap(), "GET", "/v1/jobs").await, 401);

    cluster.flockwork(&[1], &["token", "revoke", "alice"]).await.success();
    for node in [0, 1] {
        eventually("the node refuses the token", seconds(10), async || {
            let status = status_of(&cluster, node, &token, "GET", "/v1/jobs").await;
            if status == 401 { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
    assert_eq!(cluster.flockwork(&[1], &["token", "revoke", "alice"]).await.code, Some(3), "there is no such token");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn reader_does_not_see_the_input_of_jobs() {
    let cluster = Cluster::of(1).await;
    let id = cluster.submit(0, json!({"command": ["true"], "env": {"KEY": "geheim"}, "stdin": "geheim"})).await;
    let from_shell = cluster.submit(0, json!({"command": ["true"], "submitter_env": {"PATH": "/home/geheim"}})).await;
    let array = cluster.submit(0, json!({"command": ["true"], "array": {"lines": ["geheim"]}})).await;
    let jobs = [&id, &from_shell, &array].map(|id| format!("/v1/jobs/{id}"));
    let paths = jobs.into_iter().chain(["/v1/jobs".to_owned(), format!("/debug/jobs/{id}")]);
    let paths: Vec<String> = paths.collect();
    for (role, sees) in [("read", false), ("submit", false), ("admin", true)] {
        let token = create_token(&cluster, role, role).await;
        for path in &paths {
            let answer = cluster.request(0, Method::GET, path).bearer_auth(token.to_header()).send().await.unwrap();
            let text = answer.text().await.unwrap();
            assert!(text.contains("geheim") == sees && text.contains("(hidden)") != sees, "{role} {path}: {text}");
        }
    }
}

/// Submits a job with a token, and returns the status and the answer.
async fn submit_with(cluster: &Cluster, token: &Token, spec: Value) -> (u16, Value) {
    send_request(cluster.request(0, Method::POST, "/v1/jobs").bearer_auth(token.to_header()).json(&spec)).await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn people_can_change_only_their_own_jobs() {
    let cluster = Cluster::of(1).await;
    let (alice, bob) = (create_token(&cluster, "alice", "submit").await, create_token(&cluster, "bob", "submit").await);
    let spec = json!({"command": ["sleep", "600"], "env": {"KEY": "geheim"}});
    let (_, job) = submit_with(&cluster, &alice, spec).await;
    let path = format!("/v1/jobs/{}", text(&job["id"]));
    let send = async |token: &Token, method: Method, path: &str| {
        send_request(cluster.request(0, method, path).bearer_auth(token.to_header()).json(&json!({}))).await
    };
    assert_eq!(send(&alice, Method::GET, &path).await.1["spec"]["env"]["KEY"], "geheim");
    assert_eq!(send(&bob, Method::GET, &path).await.1["spec"]["env"]["KEY"], "(hidden)");
    let (status, refused) = send(&bob, Method::DELETE, &path).await;
    assert!(status == 403 && text(&refused["error"]["message"]).contains("belongs to alice"), "{refused}");
    let many = cluster.request(0, Method::POST, "/v1/jobs/cancel").bearer_auth(bob.to_header());
    let (status, refused) = send_request(many.json(&json!({"jobs": [job["id"]]}))).await;
    assert_eq!((status, &refused["jobs"][0]["error"]["code"]), (403, &json!("forbidden")));
    assert_eq!(send(&alice, Method::DELETE, &path).await.0, 200);
    cluster.ended(0, &text(&job["id"])).await;
    assert_eq!(send(&bob, Method::POST, &format!("{path}/retry")).await.0, 403, "bob could then read its input");
    let retry = cluster.request(0, Method::POST, &format!("{path}/retry")).json(&json!({}));
    let (_, retried) = send_request(retry).await;
    let path = format!("/v1/jobs/{}", text(&retried["id"]));
    let (_, retried) = send(&alice, Method::GET, &path).await;
    assert_eq!(retried["spec"]["submitted_by"], "alice", "an administrator retried it: {retried}");
    let (status, refused) = submit_with(&cluster, &bob, json!({"command": ["true"], "user": "root"})).await;
    assert_eq!((status, &refused["error"]["field"]), (403, &json!("user")));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn steps_of_a_flow_have_the_rights_of_its_submitter() {
    let cluster = Cluster::of(1).await;
    let (alice, bob) = (create_token(&cluster, "alice", "submit").await, create_token(&cluster, "bob", "submit").await);
    let flow = |spec: Value| json!({"steps": [{"name": "a", "spec": spec}]});
    let (status, refused) = submit_with(&cluster, &bob, flow(json!({"command": ["true"], "user": "root"}))).await;
    assert_eq!((status, &refused["error"]["field"]), (403, &json!("steps.a.user")));
    let spec = json!({"command": ["true"], "env": {"KEY": "geheim"}, "submitted_by": "bob", "delay": "1h"});
    let id = text(&submit_with(&cluster, &alice, flow(spec)).await.1["id"]);
    let of_bob = cluster.request(0, Method::GET, &format!("/v1/jobs/{id}")).bearer_auth(bob.to_header());
    let (_, seen) = send_request(of_bob).await;
    assert_eq!(seen["spec"]["steps"][0]["spec"]["env"]["KEY"], "(hidden)");
    let step = cluster.job(0, &text(&seen["steps"][0]["id"])).await;
    assert_eq!((&step["spec"]["submitted_by"], &step["spec"]["user"]), (&json!("alice"), &json!("isolated")));
    cluster.flockwork(&[0], &["token", "revoke", "alice"]).await.success();
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_with_a_token_cannot_harm_their_node_or_other_jobs() {
    if !rustix::process::geteuid().is_root() {
        skip("only root can run jobs as other OS users");
        return;
    }
    let cluster = Cluster::of(1).await;
    let alice = create_token(&cluster, "alice", "submit").await;
    let run = async |spec: Value| {
        let (status, job) = submit_with(&cluster, &alice, spec).await;
        assert!(status == 201 || status == 202, "{status} {job}");
        let id = text(&job["id"]);
        (cluster.ended(0, &id).await, cluster.output(0, &id).await)
    };
    let other = cluster.submit(0, json!({"command": ["sleep", "600"], "env": {"KEY": "geheim"}})).await;
    cluster.job_where(0, &other, |job| job["state"] == "running").await;
    // Each line must be an error, except the first and the last one.
    let script = "id -u
        cat /proc/[0-9]*/environ 2>/dev/null | grep -a -o geheim
        kill -9 $NODE 2>/dev/null && echo killed
        grep 'NoNewPrivs:.0' /proc/self/status
        [ $(cut -d ' ' -f 6 /proc/$$/stat) = $$ ] || echo its session has other processes
        curl -s -o /dev/null -w '%{http_code} ' http://$API/v1/jobs
        (env -i setsid sleep 3131 > /dev/null 2>&1 &)
        ipcmk -M 4096 > /dev/null; mkdir -p /dev/shm/$FLOCKWORK_JOB_ID/dir
        touch $TMPDIR/file && echo 7 > $FLOCKWORK_RESULT_FILE && cat /proc/self/oom_score_adj";
    let env = json!({"NODE": cluster.pid(0).to_string(),
        "API": cluster.node(0).http_addr()});
    let (job, output) = run(json!({"command": ["sh", "-c", script], "env": env})).await;
    let lines: Vec<&str> = output.lines().collect();
    assert!(lines.len() == 2 && lines[0].parse::<u32>().unwrap() >= 61_184 && lines[1] == "401 1000", "{output} {job}");
    assert_eq!((&job["result"], &job["spec"]["submitted_by"]), (&json!("7\n"), &json!("alice")));
    crate::processes::wait_until_gone("3131", seconds(10)).await;
    let shared = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
    assert!(!shared.contains(lines[0]), "the shared memory of the job is left: {shared}");
    assert!(!Path::new("/dev/shm").join(text(&job["id"])).exists());

    // The data directory is below /tmp, which jobs with a token do not see. Its files are no output of other users either.
    let read = ["sh", "-c", "(cat node-key roster; ls pods) 2>&1 | grep -c denied"];
    let steal = json!({"command": read, "cwd": cluster.node(0).data_dir(), "files_out": ["node-key"], "user": OTHER_USER.to_string()});
    let job = cluster.ended(0, &cluster.submit(0, steal).await).await;
    assert_eq!(cluster.output(0, &text(&job["id"])).await, "3\n", "{job}");
    let files = cluster.get(0, &format!("/v1/jobs/{}/files", text(&job["id"]))).await.1;
    assert!(!files.to_string().contains("node-key"), "{files}");

    let script = "curl -s -H \"authorization: Bearer $FLOCKWORK_TOKEN\" -H 'content-type: application/json' \
                  -d '{\"command\": [\"id\", \"-u\"]}' http://$FLOCKWORK_ADDR/v1/jobs; echo; echo $FLOCKWORK_TOKEN";
    let (_, output) = run(json!({"command": ["sh", "-c", script], "api": "submit"})).await;
    let (answer, token) = output.trim().split_once('\n').unwrap();
    let child: Value = serde_json::from_str(answer).unwrap();
    let ended = cluster.ended(0, &text(&child["id"])).await;
    assert_eq!((&ended["spec"]["submitted_by"], &ended["spec"]["user"]), (&json!("alice"), &json!("isolated")));
    let late = cluster.request(0, Method::GET, "/v1/jobs").bearer_auth(token).send().await.unwrap();
    assert_eq!(late.status(), 401, "the token must end with the attempt");

    // The node checks the service with the rights of the job, so its own address is not healthy.
    let port: u16 = cluster.node(0).http_addr().rsplit_once(':').unwrap().1.parse().unwrap();
    let check = |name: &str, path: &str| json!({"name": name, "port": port, "check": format!("http:{path}")});
    let spec = json!({"command": ["sleep", "600"], "serve": [check("open", "/livez"), check("closed", "/v1/jobs")]});
    submit_with(&cluster, &alice, spec).await;
    eventually("the open route is healthy, and the other one is not", seconds(10), async || {
        let services = cluster.get(0, "/v1/services").await.1["services"].clone();
        let healthy: Vec<_> = services.as_array().unwrap().iter().map(|service| &service["healthy"]).collect();
        if healthy == [&json!(false), &json!(true)] { Ok(()) } else { Err(services.to_string()) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn last_free_disk_space_is_for_administrators() {
    let mut cluster = Cluster::of(1).await;
    let alice = create_token(&cluster, "alice", "submit").await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "64m").await else { return };
    let spec = json!({"command": ["true"]});
    assert!(submit_with(&cluster, &alice, spec.clone()).await.0 < 300);
    wait_for_reserve(&cluster).await;
    let space = rustix::fs::statvfs(disk.dir()).unwrap();
    std::fs::write(disk.dir().join("ballast"), vec![0; (space.f_bavail * space.f_frsize) as usize - (1 << 20)])
        .unwrap();
    let refusal = eventually("jobs of alice are refused", seconds(20), async || {
        // The node looks at the free space when it writes.
        assert!(cluster.post(0, &spec).await.0 < 300);
        let (status, answer) = submit_with(&cluster, &alice, spec.clone()).await;
        if status == 507 { Ok(answer) } else { Err(format!("{status} {answer}")) }
    })
    .await;
    assert!(text(&refusal["error"]["message"]).contains("disk of node node-0 is too full"), "{refusal}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn other_os_users_cannot_keep_a_node_apart() {
    let mut cluster = Cluster::of(2).await;
    if !rustix::process::geteuid().is_root() {
        skip("only root can open connections as another OS user");
        return;
    }
    cluster.kill(1).await;
    // Always more silent connections than the node accepts at a time.
    let (host, port) = cluster.node(0).cluster_addr().rsplit_once(':').unwrap();
    let script = format!(
        "for round in {{1..60}}; do
            for n in {{10..109}}; do eval \"exec $n<>/dev/tcp/{host}/{port}\"; done
            echo open; sleep 1
        done"
    );
    let mut command = Command::new("bash");
    let mut silent =
        command.args(["-c", &script]).uid(OTHER_USER).gid(OTHER_USER).stdout(Stdio::piped()).spawn().unwrap();
    silent.stdout.as_mut().unwrap().read_exact(&mut [0; 5]).unwrap();
    cluster.restart(&[1]).await;
    cluster.converge().await;
    assert!(silent.try_wait().unwrap().is_none());
    silent.kill().unwrap();
    silent.wait().unwrap();
}

#[tokio::test]
async fn only_jobs_see_the_value_of_a_secret() {
    let mut cluster = Cluster::of(2).await;
    let value = "geheim-5b1d";
    let post = |name: &str| {
        cluster.request(1, Method::POST, "/v1/secrets").json(&json!({"name": name, "value": value})).send()
    };
    assert_eq!(post("DB_PASSWORD").await.unwrap().status(), 204);
    assert_eq!(post("not a name").await.unwrap().status(), 422);
    let spec = json!({"command": ["sh", "-c", "echo -n $DB_PASSWORD | sha256sum"], "secrets": ["DB_PASSWORD"]});
    let submit = async || {
        let (status, job) = cluster.post(0, &spec).await;
        if status < 400 { Ok(text(&job["id"])) } else { Err(job.to_string()) }
    };
    let id = eventually("node-0 knows the secret", seconds(10), submit).await;
    cluster.ended(0, &id).await;
    let output = cluster.output(0, &id).await;
    assert!(output.starts_with("7ffaa598"), "{output}");
    assert_eq!(cluster.flockwork(&[0], &["secret", "ls", "-o", "id"]).await.success(), "DB_PASSWORD\n");
    for path in [format!("/v1/jobs/{id}"), format!("/debug/jobs/{id}"), "/v1/secrets".to_owned()] {
        let answer = cluster.get(0, &path).await.1.to_string();
        assert!(answer.contains("DB_PASSWORD") && !answer.contains(value), "{path}: {answer}");
    }
    let dirs = cluster.node(0).data_dir().parent().unwrap().to_owned();
    let found = Command::new("grep").args(["-r", "-l", "-a", value]).arg(dirs).output().unwrap();
    let found = String::from_utf8(found.stdout).unwrap();
    assert_eq!(found, "", "these files contain the secret");

    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    let id = eventually("the secret is still there", seconds(10), async || {
        let (status, job) = cluster.post(0, &spec).await;
        if status < 400 { Ok(text(&job["id"])) } else { Err(job.to_string()) }
    })
    .await;
    cluster.ended(0, &id).await;
    assert!(cluster.output(0, &id).await.starts_with("7ffaa598"));
    cluster.flockwork(&[0], &["secret", "rm", "DB_PASSWORD"]).await.success();
    let (status, refused) = cluster.post(0, &spec).await;
    assert_eq!((status, &refused["error"]["field"]), (422, &json!("secrets")), "{refused}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn person_who_has_logged_in_can_use_commands_and_curl() {
    let cluster = Cluster::of(2).await;
    let token = create_token(&cluster, "alice", "submit").await;
    let home = tempfile::tempdir().unwrap();
    let flockwork = async |arguments: &[&str]| {
        let command = crate::program::program(home.path());
        crate::program::Running::start(command, arguments).finish().await
    };
    flockwork(&["login", &token.to_string()]).await.success();
    assert_eq!(flockwork(&["run", "--", "echo", "hello"]).await.success(), "hello\n");
    let refused = flockwork(&["invite"]).await;
    assert!(refused.code == Some(REFUSED) && refused.err.contains("alice has submit"), "{refused:?}");

    let config = home.path().join("fw.curl");
    std::fs::write(&config, flockwork(&["curl-config"]).await.success()).unwrap();
    let curl = |node: usize, config: &std::path::Path| {
        let url = cluster.node(node).url("/v1/jobs").replace("http://", "https://");
        let output = Command::new("curl").arg("--silent").arg("-K").arg(config).arg(url).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    for node in [0, 1] {
        let (code, answer) = curl(node, &config);
        let answer: Value = serde_json::from_str(&answer).unwrap_or_else(|error| panic!("{code:?} {error}: {answer}"));
        assert_eq!(answer["jobs"].as_array().unwrap().len(), 1, "{answer}");
    }
    // curl sends the token to no server with another key.
    let text = std::fs::read_to_string(&config).unwrap();
    let start = text.find("sha256//").unwrap();
    let end = start + text[start..].find('"').unwrap();
    let other = format!("{}sha256//{}={}", &text[..start], "A".repeat(43), &text[end..]);
    std::fs::write(&config, other).unwrap();
    assert_eq!(curl(0, &config).0, Some(90), "curl must refuse the key");

    flockwork(&["logout"]).await.success();
    assert_eq!(flockwork(&["curl-config"]).await.code, Some(USAGE));
    let elsewhere = Token { cluster: KeyId(7), ..token };
    let refused = flockwork(&["login", &elsewhere.to_string()]).await;
    assert!(refused.err.contains("does not belong to cluster"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn insecure_node_answers_every_user() {
    let cluster = Cluster::with(1, |_| "--insecure".to_owned()).await;
    let Some(answer) = request_of_other_user(&cluster, SUBMIT) else { return };
    assert!(answer.starts_with("HTTP/1.1 201") || answer.starts_with("HTTP/1.1 202"), "{answer}");
}

#[tokio::test]
async fn node_of_another_machine_needs_a_valid_invite() {
    let mut cluster = Cluster::of(2).await;
    let machine = cluster.add_machine("new");
    let (code, log) = cluster.failed_start(machine).await;
    assert!(code == Some(REFUSED) && log.contains("run `flockwork invite`"), "{code:?} {log}");

    let ended = cluster.flockwork(&[0], &["invite", "--for", "1ms", "-o", "id"]).await.success();
    refuse(&mut cluster, machine, &ended, REFUSED, "the invite ended").await;
    let revoked = cluster.flockwork(&[1], &["invite", "-o", "id"]).await.success();
    cluster.flockwork(&[1], &["revoke"]).await.success();
    refuse(&mut cluster, machine, &revoked, REFUSED, "the invite was revoked").await;
    let valid = cluster.flockwork(&[1], &["invite", "-o", "id"]).await.success();
    let (valid, mut damaged) = (valid.trim(), valid.trim().to_owned());
    damaged.replace_range(8..9, if &valid[8..9] == "a" { "b" } else { "a" });
    refuse(&mut cluster, machine, &damaged, USAGE, "the invite is damaged").await;

    cluster.set_environment(machine, "FLOCKWORK_JOIN", "");
    cluster.add_settings(machine, &["--join", valid]);
    cluster.restart(&[machine]).await;
    cluster.agree().await;
    let arguments = std::fs::read(format!("/proc/{}/cmdline", cluster.pid(machine))).unwrap();
    assert!(!String::from_utf8_lossy(&arguments).contains("fwi_"), "other users can read the invite");
    let id = cluster.shell(machine, "echo hello").await;
    assert_eq!(text(&cluster.ended(0, &id).await["state"]), "succeeded");
    // Later starts need no invite that is still valid.
    cluster.flockwork(&[0], &["revoke"]).await.success();
    cluster.leave(machine).await;
    cluster.restart(&[machine]).await;
    cluster.agree().await;
}

/// Starts a node with an invite that must not admit it, and checks the reason.
async fn refuse(cluster: &mut Cluster, machine: usize, invite: &str, code: i32, why: &str) {
    cluster.set_environment(machine, "FLOCKWORK_JOIN", invite.trim());
    let (found, log) = cluster.failed_start(machine).await;
    assert!(found == Some(code) && log.contains(why), "{why}: {found:?} {log}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_that_start_at_once_with_one_founding_invite_become_one_cluster() {
    let mut cluster = Cluster::of(1).await;
    let machines: Vec<usize> = (1..=3).map(|number| cluster.add_machine(&format!("machine-{number}"))).collect();
    let addresses: Vec<&str> = machines.iter().map(|machine| cluster.node(*machine).cluster_addr()).collect();
    let arguments = ["invite", "--new-cluster", &addresses.join(","), "-o", "id"];
    let invite = cluster.flockwork(&[0], &arguments).await.success();
    cluster.kill(0).await;
    for machine in &machines {
        cluster.set_environment(*machine, "FLOCKWORK_JOIN", invite.trim());
    }
    cluster.restart(&machines).await;
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn revoked_node_stops_and_cannot_return() {
    let mut cluster = Cluster::of(3).await;
    let id = cluster.submit(0, json!({"command": ["sleep", "600"]})).await;
    let stolen = cluster.runs_on(0, &id).await;
    let other = (stolen + 1) % 3;
    cluster.flockwork(&[other], &["revoke", &format!("node-{stolen}")]).await.success();
    let exit = tokio::time::timeout(seconds(10), cluster.wait_for_exit(stolen)).await;
    assert_eq!(exit.expect("the node must not wait for others").code(), Some(REFUSED));
    cluster.job_where(other, &id, |job| job["state"] == "running" && last_attempt(job)["number"] == 2).await;
    let (code, log) = cluster.failed_start(stolen).await;
    assert!(code == Some(REFUSED) && log.contains("the key of this node was revoked"), "{code:?} {log}");
    // The others stay, and admit further machines.
    cluster.agree().await;
    let invite = cluster.flockwork(&[other], &["invite", "-o", "id"]).await.success();
    let machine = cluster.add_machine("new");
    cluster.set_environment(machine, "FLOCKWORK_JOIN", invite.trim());
    cluster.restart(&[machine]).await;
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn both_sides_of_a_network_partition_can_revoke_nodes_and_create_tokens() {
    let mut cluster = Cluster::with(4, |_| "--slots 8 --enable-fault-injection".to_owned()).await;
    cluster.cut_off(&[0, 1]).await;
    cluster.sees(0, 3, "down").await;
    cluster.flockwork(&[0], &["revoke", "node-3"]).await.success();
    cluster.flockwork(&[2], &["token", "create", "alice", "--role", "submit"]).await.success();
    cluster.heal().await;
    assert_eq!(cluster.wait_for_exit(3).await.code(), Some(REFUSED));
    cluster.agree().await;
    eventually("all nodes know the token", seconds(10), async || {
        for node in [0, 1, 2] {
            let tokens = cluster.flockwork(&[node], &["token", "ls", "-o", "id"]).await.success();
            if tokens != "alice\n" {
                return Err(format!("node {node}: {tokens:?}"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn input_and_output_of_jobs_are_encrypted_on_the_network() {
    let every_protocol = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
    let Ok(network) = Socket::new(Domain::PACKET, Type::RAW, Some(every_protocol)) else {
        skip("only root can read the packets of the machine");
        return;
    };
    let cluster = Cluster::of(2).await;
    let token = create_token(&cluster, "alice", "submit").await;
    let port = |address: &str| address.rsplit_once(':').unwrap().1.parse::<u16>().unwrap().to_be_bytes();
    let nodes = [cluster.node(0), cluster.node(1)];
    let ports = nodes.map(|node| [port(node.cluster_addr()), port(node.http_addr())]).concat();
    // Returns whether the secret text was seen before the other one, which is sent without encryption.
    let reading = std::thread::spawn(move || {
        let (mut packet, mut is_seen) = (vec![0; 128 << 10], false);
        loop {
            let length = (&network).read(&mut packet).unwrap();
            // The ports follow the headers of Ethernet and IPv4, which have 34 bytes. Other tests use other ports.
            if !packet[34..38].chunks(2).any(|port| ports.iter().any(|known| port == known)) {
                continue;
            }
            let has = |text: &[u8]| packet[..length].windows(text.len()).any(|part| part == text);
            is_seen |= has(b"geheim-47d0c1");
            if has(b"offen-47d0c1") {
                return is_seen;
            }
        }
    });
    let home = tempfile::tempdir().unwrap();
    let mut command = crate::program::program(home.path());
    command.env("FLOCKWORK_TOKEN", token.to_string());
    let run = ["run", "--env", "KEY=geheim-47d0c1", "--", "sh", "-c", "echo $KEY"];
    assert_eq!(crate::program::Running::start(command, run).finish().await.success(), "geheim-47d0c1\n");
    eventually("the other text is seen", seconds(10), async || {
        cluster.get(0, "/v1/jobs?name=offen-47d0c1").await;
        if reading.is_finished() { Ok(()) } else { Err("no packet contains it".to_owned()) }
    })
    .await;
    assert!(!reading.join().unwrap(), "the text was sent without encryption");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unencrypted_connections_get_no_answer() {
    let cluster = Cluster::of(1).await;
    let mut stream = TcpStream::connect(cluster.node(0).cluster_addr()).await.unwrap();
    let hello = Hello {
        cluster: "stories".to_owned(),
        wire_version: flockwork_model::member::WIRE_VERSION,
        node: flockwork_model::id::NodeId(77),
        generation: flockwork_model::id::Generation(1),
        cluster_addr: stream.local_addr().unwrap(),
    };
    let hello = rmp_serde::to_vec_named(&hello).unwrap();
    stream.write_all(&[&(hello.len() as u32).to_be_bytes()[..], &hello].concat()).await.unwrap();
    let mut answer = Vec::new();
    // The node may reset the connection instead of closing it.
    let _ = stream.read_to_end(&mut answer).await;
    assert_eq!(answer, b"");
    eventually("the node logs the reason", seconds(10), async || {
        let log = cluster.node(0).log();
        if log.contains("use the same setting on all nodes") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn revoking_a_token_cancels_its_jobs_on_all_nodes_unless_they_are_kept() {
    let cluster = Cluster::of(2).await;
    let (eve, bob) = (create_token(&cluster, "eve", "submit").await, create_token(&cluster, "bob", "submit").await);
    let submit = async |token: &Token, spec: Value| text(&submit_with(&cluster, token, spec).await.1["id"]);
    let kept = submit(&bob, json!({"command": ["true"], "delay": "1h"})).await;
    let mut of_thief = Vec::new();
    for (field, value) in [
        ("delay", json!("1h")),
        ("api", json!("submit")),
        ("schedule", json!({"every": "1s"})),
        ("array", json!({"range": "1-100"})),
    ] {
        of_thief.push(submit(&eve, json!({"command": ["sleep", "600"], field: value})).await);
    }
    for path in ["/v1/tokens/bob?keep_jobs=true", "/v1/tokens/eve"] {
        assert_eq!(cluster.request(0, Method::DELETE, path).send().await.unwrap().status(), 204);
    }
    for job in &of_thief {
        let job = cluster.ended(1, job).await;
        assert!(job["state"] == "cancelled" && text(&job["reason"]).contains("its token was revoked"), "{job}");
    }
    let retry = cluster.request(0, Method::POST, &format!("/v1/jobs/{}/retry", of_thief[0])).json(&json!({}));
    assert_eq!(send_request(retry).await.0, 409);
    assert_eq!(cluster.job(1, &kept).await["state"], "pending");
    assert_ne!(cluster.flockwork(&[0], &["token", "revoke", "bob#2"]).await.code, Some(0), "this is another name");
    for status in [204, 404] {
        assert_eq!(cluster.request(0, Method::DELETE, "/v1/tokens/bob").send().await.unwrap().status(), status);
    }
    assert_eq!(cluster.ended(1, &kept).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn person_with_too_many_unfinished_jobs_is_refused_and_others_are_not() {
    let cluster = Cluster::of(1).await;
    let (eve, bob) = (create_token(&cluster, "eve", "submit").await, create_token(&cluster, "bob", "submit").await);
    let schedule = json!({"command": ["true"], "schedule": {"every": "1h"}});
    let mut last = Value::Null;
    for _ in 0..5 {
        let (status, answer) = submit_with(&cluster, &eve, json!(vec![&schedule; 100])).await;
        assert_eq!(status, 201, "{answer}");
        last = answer["jobs"][0]["id"].clone();
    }
    let (status, refused) = submit_with(&cluster, &eve, schedule.clone()).await;
    assert!(status == 507 && text(&refused["error"]["message"]).contains("unfinished jobs"), "{refused}");
    assert_eq!(submit_with(&cluster, &bob, schedule.clone()).await.0, 201);
    send_request(cluster.request(0, Method::DELETE, &format!("/v1/jobs/{}", text(&last)))).await;
    assert_eq!(submit_with(&cluster, &eve, schedule).await.0, 201);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn processes_that_a_job_gives_to_its_node_are_reaped() {
    let python = Path::new("/usr/bin/python3");
    if !rustix::process::geteuid().is_root() || !python.exists() {
        return skip(format!("this test needs root and {}", python.display()));
    }
    let cluster = Cluster::of(1).await;
    let (call, flags) = (libc::SYS_clone, libc::CLONE_PARENT | libc::SIGCHLD);
    let script = format!(
        "import ctypes, os, select
child = ctypes.CDLL(None).syscall({call}, {flags}, 0, 0, 0, 0)
if child == 0: os._exit(0)
select.select([os.pidfd_open(child)], [], [])
print(child)"
    );
    let job = cluster.submit(0, json!({"command": [python, "-c", script], "user": "isolated"})).await;
    assert_eq!(cluster.ended(0, &job).await["state"], "succeeded");
    let child: u32 = cluster.output(0, &job).await.trim().parse().unwrap();
    assert!(!Path::new(&format!("/proc/{child}")).exists());
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_ends_when_its_token_is_revoked() {
    let cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let mut upload = TcpStream::connect(cluster.node(0).http_addr()).await.unwrap();
    let head = format!(
        "POST /v1/files HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\nContent-Length: 100\r\n\
         Content-Type: application/octet-stream\r\nExpect: 100-continue\r\n\r\n",
        eve.to_header()
    );
    upload.write_all(head.as_bytes()).await.unwrap();
    let mut go_on = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
    upload.read_exact(&mut go_on).await.unwrap();
    cluster.request(0, Method::DELETE, "/v1/tokens/eve").send().await.unwrap();
    let mut status = [0; "HTTP/1.1 401".len()];
    upload.read_exact(&mut status).await.unwrap();
    assert!(go_on.starts_with(b"HTTP/1.1 100") && status.ends_with(b"401"), "{status:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn docker_that_was_redirected_to_a_node_gets_no_answer() {
    let cluster = Cluster::of(1).await;
    let request = cluster.request(0, Method::GET, "/v1/jobs").header("User-Agent", "docker/28.2.2 go/go1.24.3");
    assert_eq!(request.send().await.unwrap().status(), 403);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_of_another_person_does_not_extend_a_flow() {
    let cluster = Cluster::of(1).await;
    let bob = create_token(&cluster, "bob", "submit").await;
    let failed = cluster.submit(0, json!({"command": ["false"]})).await;
    let unrelated = cluster.submit(0, json!({"command": ["false"]})).await;
    let link = json!({"command": ["true"], "after": [format!("{failed}:any"), format!("{unrelated}:any")]});
    cluster.ended(0, &text(&submit_with(&cluster, &bob, link).await.1["id"])).await;
    let home = tempfile::tempdir().unwrap();
    let arguments = ["--addr", cluster.node(0).http_addr(), "retry", "--flow", &failed];
    let retry = crate::program::Running::start(crate::program::program(home.path()), arguments).finish().await;
    assert_eq!(retry.success().lines().count(), 1);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn array_with_large_tasks_waits_when_their_memory_is_used_up() {
    let cluster = Cluster::with(1, |_| "--slots 2 --memory 4MiB".to_owned()).await;
    let bob = create_token(&cluster, "bob", "submit").await;
    let spec = json!({"command": ["true"], "stdin": "x".repeat(100_000), "array": {"range": "1-50"}});
    let path = format!("/v1/jobs/{}/explain", text(&submit_with(&cluster, &bob, spec).await.1["id"]));
    eventually("the array waits", seconds(20), async || {
        let (_, explained) = send_request(cluster.request(0, Method::GET, &path)).await;
        let (_, array) = send_request(cluster.request(0, Method::GET, path.trim_end_matches("/explain"))).await;
        let waits = text(&explained["reason"]).contains("no memory") && array["tasks"]["succeeded"] == 4;
        if waits && array["tasks"]["running"] == 0 { Ok(()) } else { Err(format!("{explained} {}", array["tasks"])) }
    })
    .await;
    let (ana, large) = (create_token(&cluster, "ana", "submit").await, "x".repeat(100_000));
    assert_eq!(submit_with(&cluster, &ana, json!({"command": ["true"], "stdin": large})).await.0, 201);
    let (status, refused) = submit_with(&cluster, &ana, json!({"command": ["true"], "ttl": "99years"})).await;
    assert_eq!((status, &refused["error"]["field"]), (422, &json!("ttl")), "{refused}");
}

/// Creates a directory to which all jobs can write, also those with their own `/tmp`.
fn public_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in("/var/cache").unwrap();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o1777)).unwrap();
    dir
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_use_no_programs_that_the_job_of_another_person_has_planted() {
    if !rustix::process::geteuid().is_root() {
        skip("only root can run jobs as other OS users");
        return;
    }
    let cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let public = public_dir();
    let dir = format!("{}/project", public.path().display());
    let plant = format!("mkdir {dir} && cp /bin/true {dir} && sleep 600");
    let planter = text(&submit_with(&cluster, &eve, json!({"command": ["sh", "-c", plant]})).await.1["id"]);
    let program = format!("{dir}/true");
    eventually("the program is planted", seconds(10), async || {
        std::fs::metadata(&program).map(drop).map_err(|error| error.to_string())
    })
    .await;

    let job = cluster.ended(0, &cluster.submit(0, json!({"command": [program]})).await).await;
    assert!(text(&job["reason"]).contains("belongs to the jobs of another person"), "{job}");
    let env = json!({"PYTHONPATH": format!("{dir}:/opt/own:/tmp"), "LD_LIBRARY_PATH": dir, "OUTPUT": dir});
    let echo = ["sh", "-c", "echo $PYTHONPATH ${LD_LIBRARY_PATH-unset} $OUTPUT"];
    let id = cluster.submit(0, json!({"command": echo, "env": env})).await;
    cluster.ended(0, &id).await;
    assert_eq!(cluster.output(0, &id).await, format!("/opt/own unset {dir}\n"));
    cluster.cancel(0, &planter, "").await;
    cluster.ended(0, &planter).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn no_other_program_can_answer_for_localhost_and_get_the_rights_of_the_user() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        skip("this machine has no IPv6");
        return;
    }
    let mut cluster = Cluster::of(1).await;
    let other_address = cluster.node(0).http_addr().replace("127.0.0.1", "[::1]");
    let status = async |cluster: &Cluster| {
        send_request(cluster.request(0, Method::GET, "/v1/nodes").header("host", "localhost")).await.0
    };
    assert!(std::net::TcpListener::bind(&other_address).is_err());
    assert_eq!(status(&cluster).await, 200);
    cluster.kill(0).await;
    let _of_job = std::net::TcpListener::bind(&other_address).unwrap();
    cluster.restart(&[0]).await;
    assert_eq!(status(&cluster).await, 403);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn request_that_was_meant_for_another_server_creates_no_token() {
    let cluster = Cluster::of(1).await;
    let redirected =
        cluster.request(0, Method::POST, "/v1/tokens?name=eve&role=submit").json(&json!({"resourceSpans": []}));
    assert_eq!(send_request(redirected).await.0, 400);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn revocation_that_cannot_be_stored_is_reported_and_stored_later() {
    let mut cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let roster = cluster.node(0).data_dir().join("roster");
    let obstacle = roster.with_extension(format!("{}.new", cluster.pid(0)));
    // The node may write the roster once more at this moment, under the name of the obstacle.
    let block = async || std::fs::create_dir(&obstacle).map_err(|error| error.to_string());
    eventually("the name is free", seconds(20), block).await;
    assert_eq!(send_request(cluster.request(0, Method::DELETE, "/v1/tokens/eve")).await.0, 507);
    // Earlier writes have ended now, so the next change of the file has the revocation.
    let before = std::fs::read(&roster).unwrap();
    std::fs::remove_dir(&obstacle).unwrap();
    eventually("the roster is written", seconds(20), async || {
        (std::fs::read(&roster).unwrap() != before).then_some(()).ok_or_else(String::new)
    })
    .await;
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_eq!(status_of(&cluster, 0, &eve, "GET", "/v1/jobs").await, 401);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_of_another_person_shares_neither_temporary_files_nor_the_list_of_processes() {
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|ran| ran.status.success()) {
        skip("this user may not create namespaces");
        return;
    }
    let cluster = Cluster::of(1).await;
    let shared = tempfile::tempdir_in("/tmp").unwrap();
    let script =
        format!("touch /tmp/a /var/tmp/b /dev/shm/c; ls /tmp /var/tmp /dev/shm; test ! -e /proc/{}", cluster.pid(0));
    let create = ["token", "create", "bea", "--role", "submit", "--os-user", &OTHER_USER.to_string(), "-o", "id"];
    let bea: Token = cluster.flockwork(&[0], &create).await.success().trim().parse().unwrap();
    for user in [None, Some("isolated")] {
        let id =
            text(&submit_with(&cluster, &bea, json!({"command": ["sh", "-c", script], "user": user})).await.1["id"]);
        assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
        assert_eq!(cluster.output(0, &id).await, "/dev/shm:\nc\n\n/tmp:\na\n\n/var/tmp:\nb\n");
    }
    let id = cluster.submit(0, json!({"command": ["true"], "user": "isolated", "cwd": shared.path()})).await;
    let job = cluster.ended(0, &id).await;
    assert!(text(&job["reason"]).contains("that this job cannot see"), "{job}");

    let scratch = tempfile::Builder::new().prefix("scratch").tempfile_in("/dev/shm").unwrap();
    std::fs::set_permissions(&scratch, std::fs::Permissions::from_mode(0o644)).unwrap();
    let spec = json!({"command": ["true"], "cwd": "/dev", "files_out": ["shm/scratch*"]});
    let id = text(&submit_with(&cluster, &bea, spec).await.1["id"]);
    cluster.ended(0, &id).await;
    let files = cluster.get(0, &format!("/v1/jobs/{id}/files")).await.1;
    assert!(!files.to_string().contains("scratch"), "{files}");

    let first = json!({"command": ["sh", "-c", "pwd; exec sleep 600"]});
    let first = text(&submit_with(&cluster, &bea, first).await.1["id"]);
    let first_dir = eventually("the first job has started", seconds(10), async || {
        let request = cluster.request(0, Method::GET, &format!("/v1/jobs/{first}/logs"));
        let output = request.send().await.unwrap().text().await.unwrap();
        output.ends_with("/own\n").then(|| output.trim().to_owned()).ok_or(output)
    })
    .await;
    let second = text(&submit_with(&cluster, &bea, json!({"command": ["test", "!", "-e", first_dir]})).await.1["id"]);
    assert_eq!(cluster.ended(0, &second).await["state"], "succeeded");
    cluster.cancel(0, &first, "").await;
    cluster.ended(0, &first).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_works_for_administrators_while_a_job_fills_its_disk() {
    let mut cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "128m").await else { return };
    let free_blocks = || rustix::fs::statvfs(disk.dir()).unwrap().f_bavail;
    wait_for_reserve(&cluster).await;
    let fill = format!("while :; do cat /dev/zero >> {}/ballast; done 2> /dev/null", disk.dir().display());
    let filler = cluster.submit(0, json!({"command": ["sh", "-c", fill]})).await;
    eventually("the disk is full", seconds(20), async || (free_blocks() == 0).then_some(()).ok_or_else(String::new))
        .await;
    let later = json!({"command": ["true"], "delay": "1h"});
    for _ in 0..50 {
        assert!(cluster.post(0, &later).await.0 < 300);
    }
    assert_eq!(submit_with(&cluster, &eve, later).await.0, 507);
    cluster.cancel(0, &filler, "").await;
    assert_eq!(cluster.ended(0, &filler).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_cannot_read_other_processes_of_its_os_user() {
    if !rustix::process::geteuid().is_root() || !has_landlock() {
        skip("this needs root, and Linux 5.19 with Landlock");
        return;
    }
    let cluster = Cluster::of(1).await;
    let create = ["token", "create", "bea", "--role", "submit", "--os-user", &OTHER_USER.to_string(), "-o", "id"];
    let bea: Token = cluster.flockwork(&[0], &create).await.success().trim().parse().unwrap();
    let mut other = Command::new("sleep").arg("600").uid(OTHER_USER).gid(OTHER_USER).spawn().unwrap();
    let move_file = "mkdir a b; touch a/file; ln a/file b/";
    let script = format!("{move_file} && cat /proc/$$/environ && ! cat /proc/{}/environ", other.id());
    let id = text(&submit_with(&cluster, &bea, json!({"command": ["sh", "-c", script]})).await.1["id"]);
    let job = cluster.ended(0, &id).await;
    other.kill().unwrap();
    other.wait().unwrap();
    assert_eq!(job["state"], "succeeded");
}

fn has_landlock() -> bool {
    let rules = landlock::Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    rules.handle_access(landlock::AccessFs::Refer).is_ok()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn browser_is_asked_for_a_token_only_over_https() {
    let cluster = Cluster::of(1).await;
    let Some(answer) = request_of_other_user(&cluster, &get("/")) else { return };
    assert!(answer.contains("www-authenticate: Bearer\r"), "{answer}");
    let behind_proxy = get("/").replace("localhost", "flock.example");
    assert!(request_of_other_user(&cluster, &behind_proxy).unwrap().contains("www-authenticate: Basic"));
}

/// Waits until node 0 has reserved disk space for its database.
async fn wait_for_reserve(cluster: &Cluster) {
    eventually("the node has a reserve", seconds(10), async || {
        let database = std::fs::metadata(cluster.node(0).data_dir().join("node.db")).unwrap();
        (database.blocks() * 512 > database.len() + (1 << 20)).then_some(()).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn checkpoints_and_output_of_one_person_leave_disk_space_for_others() {
    let mut cluster = Cluster::of(1).await;
    let (eve, bob) = (create_token(&cluster, "eve", "submit").await, create_token(&cluster, "bob", "submit").await);
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "64m").await else { return };
    let save = r#"head -c 2000000 /dev/urandom |
        curl --fail -H "authorization: Bearer $FLOCKWORK_POD_TOKEN" --data-binary @- "$FLOCKWORK_POD_URL?kind=checkpoint""#;
    let succeeds = async |token: &Token, script: &str| {
        let (status, job) = submit_with(&cluster, token, json!({"command": ["sh", "-c", script]})).await;
        status < 300 && cluster.ended(0, &text(&job["id"])).await["state"] == "succeeded"
    };
    let mut saved = 0;
    while succeeds(&eve, save).await {
        saved += 1;
    }
    assert!((5..16).contains(&saved), "{saved}");
    assert!(succeeds(&bob, save).await);
    assert!(succeeds(&bob, "head -c 60000000 /dev/zero").await);
    assert!(succeeds(&create_token(&cluster, "cem", "submit").await, "true").await);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_starts_on_a_disk_that_a_job_has_filled_before_its_crash() {
    let mut cluster = Cluster::of(1).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "32m").await else { return };
    cluster.kill(0).await;
    let work_dir = cluster.node(0).data_dir().join("pods/tmp/0/_/_/_/_/_/_/_/_/own");
    std::fs::create_dir_all(&work_dir).unwrap();
    assert!(std::fs::write(work_dir.join("ballast"), vec![0; 32 << 20]).is_err());
    cluster.restart(&[0]).await;
    assert!(!work_dir.exists());
}

#[test]
#[ignore = ".ci/run"]
fn root_reaches_its_node_when_no_port_is_free() {
    let in_own_network = || {
        let mut command = Command::new("unshare");
        command.arg("--net");
        command
    };
    if !in_own_network().args(["ip", "link"]).output().is_ok_and(|ran| ran.status.success()) {
        return skip("this needs `ip`, and the right to create namespaces");
    }
    let home = tempfile::tempdir().unwrap();
    // The node has the only port that the kernel may give to clients.
    let script = r#"ip link set lo up
        timeout 60 "$0" node --data-dir "$HOME/node" --docker off > /dev/null 2>&1 &
        timeout 30 sh -c 'until "$0" nodes; do sleep 0.1; done' "$0" > /dev/null 2>&1
        echo 7070 7070 > /proc/sys/net/ipv4/ip_local_port_range
        bash -c ': <> /dev/tcp/127.0.0.1/7070' || "$0" run -- echo reached
        kill $!; wait"#;
    let mut command = in_own_network();
    command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_flockwork")]).env("HOME", home.path());
    let ran = command.env_remove("XDG_STATE_HOME").env_remove("FLOCKWORK_ADDR").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stdout), "reached\n", "{}", String::from_utf8_lossy(&ran.stderr));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn revocation_cancels_jobs_while_the_disk_does_not_answer() {
    let cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let id = text(&submit_with(&cluster, &eve, json!({"command": ["sleep", "600"]})).await.1["id"]);
    cluster.runs_on(0, &id).await;
    // The node cannot open a pipe before it has a reader.
    let next_roster = cluster.node(0).data_dir().join(format!("roster.{}.new", cluster.pid(0)));
    assert!(Command::new("mkfifo").arg(&next_roster).status().unwrap().success());
    let revoking = tokio::spawn(cluster.request(0, Method::DELETE, "/v1/tokens/eve").send());
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
    assert!(!revoking.is_finished());
    std::fs::read(&next_roster).unwrap();
    // The write to the pipe fails. It is that of the request, or that of the node's task for the roster.
    let status = revoking.await.unwrap().unwrap().status().as_u16();
    assert!(matches!(status, 204 | 507), "{status}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn start_in_a_control_group_reports_the_program_and_leaves_no_process() {
    let cluster = Cluster::of(1).await;
    let eve = create_token(&cluster, "eve", "submit").await;
    let script = format!("test $PPID = {} && exit 7", cluster.pid(0));
    for (command, reason) in [(json!(["sh", "-c", script]), "code 7"), (json!(["/missing"]), "does not exist")] {
        let id = text(&submit_with(&cluster, &eve, json!({"command": command})).await.1["id"]);
        let job = cluster.ended(0, &id).await;
        assert!(text(&job["reason"]).contains(reason), "{job}");
    }
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).unwrap().flatten();
    let children: String =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok()).collect();
    assert_eq!(children.split_whitespace().count(), 1, "only the guard is left: {children}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn client_without_a_token_gets_no_memory_for_a_body() {
    let cluster = Cluster::of(1).await;
    let unfinished = get("/debug/convergence").replace("close", r"close\r\ncontent-length: 9999") + &" ".repeat(99);
    let Some(answer) = request_of_other_user(&cluster, &unfinished) else { return };
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_of_root_calls_again_from_a_reserved_port_if_its_call_is_closed() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can use reserved ports");
    }
    let busy_seed = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seed = busy_seed.local_addr().unwrap();
    let is_reserved = async || busy_seed.accept().await.unwrap().1.port() < 1_024;
    let calls = tokio::time::timeout(seconds(30), async {
        let first = is_reserved().await;
        while !is_reserved().await {}
        first
    });
    let (_cluster, is_first_reserved) = tokio::join!(Cluster::with(1, |_| format!("--seed {seed}")), calls);
    assert_eq!(is_first_reserved, Ok(false));
}
