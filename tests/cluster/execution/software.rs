//! Tests how nodes build and use the software of a job. The quick tests send stand-ins for uv and micromamba.

use std::fs;
use std::os::unix::fs::MetadataExt;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt, send_request, text};
use crate::files::Desk;
use crate::program::{CommandResult, Running};
use crate::skip::skip;
use crate::{eventually, seconds};

/// Notes its arguments in `$CALLS`. It fails on the nodes in `$OFFLINE`, and `$KILL` kills it with its job.
const UV: &str = r#"#!/bin/sh
echo "$FLOCKWORK_NODE $* ${UV_INDEX:-}" >>"${CALLS:-/dev/null}"
for last do case $previous in --python) python=$last;; --target) target=$last;; esac; previous=$last; done
if [ "$1" = venv ]; then
    mkdir -p "$last/bin" "$last/lib/python3.11/site-packages"
    printf '#!/bin/sh\necho "python $*"\n' >"$last/bin/python"
    exec chmod +x "$last/bin/python"
fi
[ -z "$target" ] || exec mkdir "$target" "$last/own.egg-info"
case " $OFFLINE " in *" $FLOCKWORK_NODE "*) echo 'error sending request for url'; exit 2;; esac
site=${python%/bin/python}/lib/python3.11/site-packages
mkdir "$site/six-1.dist-info"
[ -z "$KILL" ] || { touch "$site/half"; kill -KILL 0; }
echo 'six.py,sha256=right,1' >"$site/six-1.dist-info/RECORD"
"#;

const MICROMAMBA: &str = r#"#!/bin/sh
mkdir -p "$5/bin" "$5/etc/conda/activate.d"
echo 'export DATA=$CONDA_PREFIX/share' >"$5/etc/conda/activate.d/data.sh"
cp "$7" "$5/list"
"#;

async fn store(cluster: &Cluster, files: &[(&str, &str)]) -> Value {
    let mut stored = json!({});
    for (path, content) in files {
        let upload = cluster.request(0, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
        let (_, file) = send_request(upload.body((*content).to_owned())).await;
        stored[*path] = json!({"id": file["id"], "size": file["size"], "executable": content.starts_with("#!")});
    }
    let request = cluster.request(0, Method::POST, "/v1/directories").json(&json!({"files": stored}));
    let (status, directory) = send_request(request).await;
    assert_eq!(status, 201, "{directory}");
    json!({"id": directory["id"], "size": directory["size"]})
}

fn venv() -> Value {
    let packages = json!({"python": "3.11", "pypi": [{"name": "six", "version": "1"}]});
    json!({"prefix": "/home/ana/.venv", "active": true, "packages": packages})
}

/// Returns a spec that runs a shell line in this environment, with these further files.
async fn spec_with(cluster: &Cluster, environment: Value, files: &[(&str, &str)], line: &str) -> Value {
    let manifest = json!({"arch": std::env::consts::ARCH, "environment": environment}).to_string();
    let files = store(cluster, &[&[("software.json", manifest.as_str())], files].concat()).await;
    json!({"command": ["sh", "-ec", line], "software": {"files": files, "arch": std::env::consts::ARCH}})
}

async fn spec(cluster: &Cluster, desk: &Desk<'_>, environment: Value, line: &str) -> Value {
    let files = [("bin/uv", UV), ("bin/micromamba", MICROMAMBA), ("own.sh", "export OWN=yes")];
    let mut spec = spec_with(cluster, environment, &files, line).await;
    spec["env"] = json!({"CALLS": desk.path("calls")});
    spec
}

/// Runs a job to its end. The result has its exit code, its output, and its reason after the errors of all attempts.
async fn run(cluster: &Cluster, spec: &Value) -> CommandResult {
    let id = cluster.submit(0, spec.clone()).await;
    let job = cluster.ended(0, &id).await;
    let logs = cluster.flockwork(&[0], &["logs", &id]).await;
    let code = job["exit_code"].as_i64().map(|code| code as i32);
    CommandResult { code, out: logs.out, err: format!("{}{}", logs.err, last_attempt(&job)["reason"]) }
}

fn installs(desk: &Desk<'_>) -> Vec<String> {
    let calls = fs::read_to_string(desk.path("calls")).unwrap_or_default();
    calls.lines().filter(|call| call.contains("pip install")).map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn eight_tasks_build_once_and_only_from_the_named_index() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let mut environment = venv();
    environment["packages"]["pypi"][0]["indexes"] = json!(["https://private.invalid/simple"]);
    let mut spec = spec(&cluster, &desk, environment, "python $PYTHONNOUSERSITE").await;
    spec["env"]["UV_INDEX"] = json!("https://public.invalid/simple");
    let ids = cluster.submit_all(0, &vec![spec.clone(); 8], false).await;
    cluster.all_ended(0, &ids).await;
    assert_eq!(cluster.outputs(0, &ids).await, ["python 1\n"; 8]);
    spec["command"] = json!(["/home/ana/.venv/bin/python", "by its path"]);
    assert_eq!(run(&cluster, &spec).await.success(), "python by its path\n");
    spec["command"] = json!(["sh", "-c", "/home/ana/.venv/bin/python in a line"]);
    assert_eq!(run(&cluster, &spec).await.success(), "python in a line\n");
    let installs = installs(&desk);
    assert!(installs.len() == 1 && installs[0].contains("--default-index=https://private"), "{installs:?}");
    assert!(!installs[0].contains("public"), "{installs:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn killed_build_is_never_used_and_a_job_cannot_add_a_package() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let line = "cd $VIRTUAL_ENV/lib/*/site-packages; ls; mkdir added.dist-info || true";
    let spec = spec(&cluster, &desk, venv(), line).await;
    let mut killed = spec.clone();
    killed["env"]["KILL"] = json!("1");
    assert_ne!(run(&cluster, &killed).await.code, Some(0));
    for _ in 0..2 {
        assert_eq!(run(&cluster, &spec).await.success(), "flockwork.pth\nsix-1.dist-info\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_leave_nodes_that_cannot_build_and_those_try_once() {
    let cluster = Cluster::of(4).await;
    cluster.converge().await;
    let desk = Desk::at(&cluster);
    let mut spec = spec(&cluster, &desk, venv(), "python").await;
    spec["env"]["OFFLINE"] = json!("node-0 node-1 node-2");
    spec["array"] = json!({"range": "1-24"});
    let id = cluster.submit(0, spec).await;
    let array = cluster.ended(0, &id).await;
    assert!(array["state"] == "succeeded" && installs(&desk).len() <= 4, "{array} {:?}", installs(&desk));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_fails_with_the_cause_after_each_node_has_tried() {
    let cluster = Cluster::of(4).await;
    cluster.converge().await;
    let desk = Desk::at(&cluster);
    let working = spec(&cluster, &desk, venv(), "python").await;
    let mut spec = working.clone();
    spec["env"]["OFFLINE"] = json!("node-0 node-1 node-2 node-3");
    let ran = run(&cluster, &spec).await;
    let parts = ["error sending request", "reaches no package index", "--node-software"];
    assert!(ran.code == Some(126) && parts.iter().all(|part| ran.err.contains(part)), "{ran:?}");
    assert_eq!(installs(&desk).len(), 4);
    assert_eq!(run(&cluster, &working).await.success(), "python \n", "a new submit builds again");
    spec = working;
    spec["command"] = json!(["no-such-program"]);
    let ran = run(&cluster, &spec).await;
    assert!(ran.code == Some(127) && ran.err.contains("`no-such-program` was not found"), "{ran:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn edits_replace_the_files_of_packages_and_name_the_copy() {
    let cluster = Cluster::of(1).await;
    let mut environment = venv();
    let files = json!({"bin/python": "hash", "lib/python3.11/site-packages/six-1.dist-info/RECORD": null});
    environment["packages"]["edits"] = json!({"prefix": "/home/ana/.venv", "files": files});
    let sent = [("bin/uv", UV), ("edits/bin/python", "#!/bin/sh\ncd /home/ana/.venv && find lib -type f")];
    let ran = run(&cluster, &spec_with(&cluster, environment, &sent, "python").await).await;
    assert_eq!(ran.success(), "lib/python3.11/site-packages/flockwork.pth\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn namesake_of_a_package_and_an_old_glibc_fail_the_build() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let (mut namesake, mut modern) = (venv(), venv());
    namesake["packages"]["pypi"][0]["fingerprint"] = json!({"tags": [], "files": "other", "modules": "other"});
    modern["packages"]["glibc"] = json!("2.999");
    for (environment, cause) in
        [(namesake, "another six 1 than you have (if yours is from a private index, first"), (modern, "glibc")]
    {
        let ran = run(&cluster, &spec(&cluster, &desk, environment, "python").await).await;
        assert!(ran.code == Some(126) && ran.out.is_empty() && ran.err.contains(cause), "{ran:?}");
    }
    let mut foreign = spec(&cluster, &desk, venv(), "python").await;
    foreign["software"]["arch"] = json!("vax");
    let id = cluster.submit(0, foreign).await;
    cluster.job_where(0, &id, |job| job.to_string().contains("arch=vax")).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn missing_python_shows_the_errors_of_both_tools() {
    let cluster = Cluster::of(1).await;
    let tools =
        [("bin/uv", "#!/bin/sh\necho no download; false"), ("bin/micromamba", "#!/bin/sh\necho no solution; false")];
    let ran = run(&cluster, &spec_with(&cluster, venv(), &tools, "python").await).await;
    for text in ["no solution", "no download", "micromamba failed to find Python 3.11"] {
        assert!(ran.err.contains(text), "{ran:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nothing_is_built_for_the_original_or_for_a_program_of_the_node() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("mkdir -p mine/bin; echo 'echo mine' >mine/bin/python; chmod +x mine/bin/python").await.success();
    let modified = fs::metadata(desk.path("mine/bin/python")).unwrap().mtime();
    let (mut original, mut base) = (venv(), venv());
    original["prefix"] = json!(desk.path("mine"));
    original["modified_unix_s"] = json!({"bin/python": modified});
    base["unless_programs"] = json!(["sh"]);
    assert_eq!(run(&cluster, &spec(&cluster, &desk, original.clone(), "python").await).await.success(), "mine\n");
    assert_eq!(run(&cluster, &spec(&cluster, &desk, base, "echo $VIRTUAL_ENV").await).await.success(), "\n");
    assert!(installs(&desk).is_empty());
    original["modified_unix_s"]["bin/python"] = json!(modified - 1);
    assert_eq!(run(&cluster, &spec(&cluster, &desk, original, "python").await).await.success(), "python \n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn conda_is_activated_also_for_exec() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let packages = json!({"conda": ["https://conda.invalid/a.conda#0"]});
    let conda = json!({"prefix": "/conda", "active": true, "activation_scripts": ["own.sh"], "packages": packages});
    let line = "cat $CONDA_PREFIX/list; echo ${DATA#$FLOCKWORK_ENVIRONMENT} $OWN";
    let mut spec = spec(&cluster, &desk, conda, line).await;
    let expected = "@EXPLICIT\nhttps://conda.invalid/a.conda#0\n/share yes\n";
    assert_eq!(run(&cluster, &spec).await.success(), expected);
    spec["command"] = json!(["sleep", "1000"]);
    let id = cluster.submit(0, spec).await;
    cluster.runs_on(0, &id).await;
    assert_eq!(cluster.flockwork(&[0], &["exec", &id, "--", "sh", "-c", line]).await.success(), expected);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn sync_returns_the_work_of_the_job_and_not_that_of_its_setup() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let mut environment = venv();
    (environment["editables"], environment["link"]) = (json!(["."]), json!(".venv"));
    let mut spec = spec(&cluster, &desk, environment, "test -d own.egg-info; .venv/bin/python >result").await;
    spec["files_in"] = json!({"./": store(&cluster, &[("pyproject.toml", "")]).await});
    spec["sync"] = json!(true);
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    let (_, files) = cluster.get(0, &format!("/v1/jobs/{id}/files")).await;
    let files = files.to_string();
    assert!(job["state"] == "succeeded" && !job["attempts"].to_string().contains(".venv"), "{job}");
    assert!(files.contains("result") && !files.contains("egg-info") && !files.contains(".venv"), "{files}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn full_cache_loses_the_old_environment_and_keeps_the_latest() {
    let cluster = Cluster::with(1, |_| "--cache-limit 1MiB".to_owned()).await;
    let uv = format!("{UV}head -c 700000 /dev/urandom >\"$site/large\"\n");
    let mut paths = Vec::new();
    for version in ["1", "2"] {
        let mut environment = venv();
        environment["packages"]["pypi"][0]["version"] = json!(version);
        let spec = spec_with(&cluster, environment, &[("bin/uv", &uv)], "echo $VIRTUAL_ENV").await;
        paths.push(run(&cluster, &spec).await.success().trim().to_owned());
    }
    eventually("the old environment is evicted", seconds(60), async || {
        if fs::exists(&paths[0]).unwrap() { Err("it exists".to_owned()) } else { Ok(()) }
    })
    .await;
    assert!(fs::exists(&paths[1]).unwrap());
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn isolated_job_builds_with_its_own_user() {
    if !rustix::process::geteuid().is_root() {
        return skip("only a node that runs as root can isolate jobs");
    }
    let cluster = Cluster::of(1).await;
    let line = "test $(id -u) != 0; test -O $VIRTUAL_ENV; ! touch $VIRTUAL_ENV/bin/planted && python";
    let mut spec = spec_with(&cluster, venv(), &[("bin/uv", UV)], line).await;
    spec["user"] = json!("isolated");
    for _ in 0..2 {
        assert_eq!(run(&cluster, &spec).await.success(), "python \n");
    }
}

/// Serves the package `greeting` under `private`, with a password, and a namesake under `public`. Prints its port.
const INDEXES: &str = r#"
import base64, http.server, os, zipfile
for index in ("private", "public"):
    os.makedirs(f"{index}/greeting")
    with zipfile.ZipFile(f"{index}/greeting/greeting-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("greeting.py", f"print('{index}')")
        wheel.writestr("greeting-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: greeting\nVersion: 1\n")
        wheel.writestr("greeting-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("greeting-1.dist-info/RECORD", "")
class Handler(http.server.SimpleHTTPRequestHandler):
    def send_head(self):
        if "private" in self.path and self.headers["Authorization"] != "Basic " + base64.b64encode(b"ana:hunter2").decode():
            return self.send_error(401)
        return super().send_head()
    def log_message(self, *arguments): pass
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"#;

#[tokio::test]
#[ignore = ".ci/long"]
async fn real_uv_asks_the_private_index_with_a_secret_and_never_the_public_one() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let version =
        desk.shell("command -v uv >/dev/null; python3 -c 'import sys; print(3, sys.version_info[1], sep=\".\")'").await;
    if version.code != Some(0) {
        return skip("uv or Python is missing");
    }
    let mut server = Running::start(desk.command("python3"), ["-c", INDEXES]);
    let url = format!("http://127.0.0.1:{}", server.line().await.trim());
    let mut environment = venv();
    let greeting = json!({"name": "greeting", "version": "1", "indexes": [format!("{url}/private")]});
    environment["packages"] = json!({"python": version.out.trim(), "pypi": [greeting]});
    let line = "ls $VIRTUAL_ENV/lib/*/site-packages/__pycache__/greeting.* >&2; python -c 'import greeting'";
    let mut spec = spec_with(&cluster, environment, &[], line).await;
    let public = format!("{url}/public");
    spec["env"] = json!({"UV_INDEX": public, "UV_DEFAULT_INDEX": public, "UV_PYTHON_DOWNLOADS": "never"});
    let refused = run(&cluster, &spec).await;
    assert!(refused.code == Some(126) && refused.err.contains("401"), "{refused:?}");
    desk.shell("echo 'machine 127.0.0.1 login ana password hunter2' | flockwork secret set INDEX_NETRC")
        .await
        .success();
    spec["secrets"] = json!(["INDEX_NETRC"]);
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    assert!(text(&job["state"]) == "succeeded" && !job.to_string().contains("hunter2"), "{job}");
    assert_eq!(cluster.output(0, &id).await, "private\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn real_micromamba_builds_a_compiled_program() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let create = "micromamba create -qy --no-rc -p $PWD/bio -c conda-forge --override-channels jq >&2
        micromamba env export -p $PWD/bio --explicit --md5 | grep ^http; rm -r bio";
    let list = desk.shell(create).await;
    if list.code != Some(0) {
        return skip("micromamba is missing, or does not reach conda-forge");
    }
    let packages = json!({"conda": Vec::from_iter(list.out.lines()), "glibc": "2.17"});
    let conda = json!({"prefix": desk.path("bio"), "active": true, "packages": packages});
    let spec = spec_with(&cluster, conda, &[], "test $(command -v jq) = $CONDA_PREFIX/bin/jq; jq -n 6*7").await;
    assert_eq!(run(&cluster, &spec).await.success(), "42\n");
}
