//! Tests which software the commands send with a job. The node sees the user's environment, so it builds nothing.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::files::Desk;

/// Activates a venv with one package. Its `python` and the user's `uv` print their arguments.
const ACTIVATE: &str = r#"export VIRTUAL_ENV=$PWD/.venv PATH=$PWD/.venv/bin:$HOME/tools:$PATH
install() { mkdir -p .venv/lib/python3.11/site-packages/$1.dist-info; touch .venv/lib/python3.11/site-packages/$1.dist-info/RECORD; }
if [ ! -d .venv ]; then
    mkdir -p .venv/bin ~/tools; touch .venv/pyvenv.cfg; install six-1
    cp /bin/echo .venv/bin/python; cp /bin/echo ~/tools/uv; cp /bin/echo ~/tools/micromamba
fi
"#;

async fn json(desk: &Desk<'_>, script: &str) -> Value {
    serde_json::from_str(&desk.shell(&format!("{ACTIVATE}{script}")).await.success()).unwrap()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn environment_travels_only_if_the_job_gets_the_directory_and_uses_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    for (before, line, travels) in [
        ("", "--sync -- python x", true),
        ("", "--project --cron '0 0 * * *' -- make", true),
        ("", "--sync --array 1-2 -- .venv/bin/python {}", true),
        (r#"echo '{"command": ["python"]}' |"#, "--project -f -", true),
        ("", "-- python x", false),
        ("", "--sync -- gzip x", false),
        ("", "--sync --image debian -- python x", false),
        ("", "--sync --data .venv -- .venv/bin/python x", false),
        ("", "--sync --node-software -- python x", false),
        ("FLOCKWORK_NODE_SOFTWARE=1", "--sync -- python x", false),
        ("echo 'node_software = true' >~/set; FLOCKWORK_CONFIG=~/set", "--sync -- python x", false),
    ] {
        let spec = json(&desk, &format!("{before} flockwork submit --dry-run {line}")).await;
        assert_eq!(spec["software"]["arch"].is_string(), travels, "{before} {line}: {spec}");
        assert!(spec["files_in"][".venv/bin/python"].is_null(), "{spec}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_tasks_and_steps_get_the_environment_and_the_tool() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let run = desk.shell(&format!("{ACTIVATE}flockwork run --sync -- python one")).await;
    assert_eq!(run.err, "flockwork: the job gets your environment .venv (1 package); --node-software turns this off\n");
    assert_eq!(run.success(), "one\n");
    let script = r#"flockwork parallel --sync python ::: two
        printf '[steps.a]\nrun = "python three"' >flow.toml
        flockwork logs $(flockwork submit --project --wait -f flow.toml)
        touch pyproject.toml; flockwork run --sync -- uv run four"#;
    assert_eq!(desk.shell(&format!("{ACTIVATE}{script}")).await.success(), "two\nthree\nrun four\n");
    let answer = json(&desk, "flockwork client-software --no-project --python .venv/bin/python").await;
    assert!(answer["software"]["files"]["id"].is_string() && answer["reason"].is_null(), "{answer}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_takes_the_current_state_of_the_same_environment_only() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let software_after = async |script: &str| {
        let job = json(&desk, &format!("({script}) >&2 || true; flockwork job last -o json")).await;
        assert!(job["spec"]["software"].is_object(), "{job}");
        job["spec"]["software"].clone()
    };
    let first = software_after("flockwork run --sync -- sh -c 'python; false'").await;
    let second = software_after("install numpy-2; flockwork retry --sync --wait last").await;
    assert_ne!(first, second);
    let other = "cp -r .venv ~/other; VIRTUAL_ENV=~/other PATH=~/other/bin:$PATH flockwork retry --sync --wait last";
    assert_eq!(software_after(other).await, second);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn password_of_an_index_travels_only_as_a_secret() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let private = "export UV_DEFAULT_INDEX=http://ana:hunter2@127.0.0.1:1/simple\n";
    let refused = desk.shell(&format!("{ACTIVATE}{private}flockwork run --sync -- python")).await;
    assert!(refused.code == Some(2) && refused.err.contains("flockwork secret set INDEX_NETRC"), "{refused:?}");
    let script = r#"echo 'machine 127.0.0.1 login ana password other' | flockwork secret set INDEX_NETRC >&2
        flockwork parallel --sync 'python $UV_DEFAULT_INDEX; test {} "$NETRC"' ::: -s"#;
    assert_eq!(desk.shell(&format!("{ACTIVATE}{private}{script}")).await.success(), "http://127.0.0.1:1/simple\n");
    let job = json(&desk, "flockwork job last -o json").await;
    assert!(job["spec"]["secrets"][0] == "INDEX_NETRC" && job["spec"]["env"]["UV_DEFAULT_INDEX"].is_null(), "{job}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_with_the_software_of_nodes_inherit_an_index_without_its_password() {
    let cluster = Cluster::of(1).await;
    let script = r#"export PIP_INDEX_URL=http://ana:hunter2@127.0.0.1:1/simple UV_INDEX_LAB_PASSWORD=hunter2
        flockwork parallel --sync --node-software 'echo $PIP_INDEX_URL $UV_INDEX_LAB_PASSWORD' ::: a"#;
    let ran = Desk::at(&cluster).shell(script).await;
    assert!(ran.err.contains("--env PIP_INDEX_URL,UV_INDEX_LAB_PASSWORD"), "{ran:?}");
    assert_eq!(ran.success(), "http://127.0.0.1:1/simple a\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn python_path_leads_to_the_copy_of_the_job_or_the_job_fails() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"mkdir lib; echo fork >lib/six.py; export PYTHONPATH=$PWD/lib
        line="cd /; python -n; test ! \$PYTHONPATH -ef $PWD//lib && cat \$PYTHONPATH/six.py"
        flockwork run --sync -- sh -c "$line"
        flockwork parallel --sync "$line; true" ::: a
        flockwork run --sync --env PYTHONPATH=own -- sh -c 'python $PYTHONPATH'"#;
    assert_eq!(desk.shell(&format!("{ACTIVATE}{script}")).await.success(), "fork\nfork\nown\n");
    let script = "echo lib >.flockworkignore; PYTHONPATH=lib flockwork run --sync -- python";
    let failed = desk.shell(&format!("{ACTIVATE}{script}")).await;
    assert!(failed.code == Some(126) && failed.err.contains("lacks ./lib of your PYTHONPATH"), "{failed:?}");
}
