//! Tests `exec`, `run -it`, `srun --pty` and `port-forward`, with jobs on another node than that of the client.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::files::Desk;
use crate::program::Running;
use crate::terminal::Terminal;
use crate::{eventually, seconds};

const THERE: &str = "--own-dir --require node=node-1";

/// Runs a script that prints the id of a job, and waits until that job runs.
async fn running_job(cluster: &Cluster, desk: &Desk<'_>, script: &str) -> String {
    let id = desk.shell(script).await.success().trim().to_owned();
    cluster.runs_on(0, &id).await;
    id
}

/// Checks a shell with the prompt `ready>`: the size of its window, Ctrl-C, and its exit code.
async fn check_shell(mut terminal: Terminal) {
    terminal.answers("", "ready>").await;
    terminal.answers("echo $TERM on $FLOCKWORK_NODE $(stty size)\r", "xterm on node-1 30 80").await;
    terminal.resize(20, 100);
    terminal.answers("until stty size | grep ^20; do sleep 0.1; done\r", "20 100").await;
    terminal.answers("sh -c 'echo sleeps $((6 * 7)); exec sleep 600'\r", "sleeps 42").await;
    terminal.answers("\x03", "^C\nready>").await;
    assert_eq!(terminal.ends_after("exit 7\r").await, Some(7));
}

/// Checks the streams and exit codes of commands without a terminal.
async fn check_pipes(desk: &Desk<'_>, exec: &str) {
    let script = format!(
        "head -c 5000000 /dev/urandom > sent
        {exec} -i -- cat < sent | cmp - sent
        {exec} -- cat < sent
        {exec} -- sh -c 'echo $COLOR; echo wrong >&2; exit 3'"
    );
    let ended = desk.shell(&script).await;
    assert_eq!((ended.code, &*ended.out, &*ended.err), (Some(3), "red\n", "wrong\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn command_shares_the_sandbox_of_its_job_and_only_the_submitter_may_run_one() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let (ana, describe) = (
        "FLOCKWORK_TOKEN=$(cat ana) flockwork",
        "id; pwd; umask; cat /proc/self/limits /proc/self/cgroup; readlink /proc/self/ns/*; grep Seccomp /proc/self/status",
    );
    let script = format!(
        "flockwork token create ana --role submit -o id > ana
        {ana} submit {THERE} --api submit -e COLOR=red --mem 200MiB --umask 027 --limit open_files=99 -- \
            sh -c 'echo $$ > pid; ({describe}) > new; mv new first; exec sleep 600'"
    );
    let id = running_job(&cluster, &desk, &script).await;
    let exec = format!("{ana} exec {id}");
    let compare = format!("until test -e first; do sleep 0.1; done; kill -0 $(cat pid) && ({describe}) | diff first -");
    desk.shell(&format!("{exec} -- sh -c '{compare}'")).await.success();
    check_pipes(&desk, &exec).await;
    assert_eq!(desk.shell(&format!("{exec} -- no-such-program")).await.code, Some(127));
    check_shell(Terminal::start(&desk, &format!("{exec} -it -- env 'PS1=ready>' sh"))).await;

    let refused = desk
        .shell(&format!("FLOCKWORK_TOKEN=$(flockwork token create bo --role submit -o id) flockwork exec {id} -- id"))
        .await;
    assert!(refused.code == Some(4) && refused.err.contains("belongs to ana"), "{refused:?}");
    // Only an isolated job gets a token.
    if rustix::process::geteuid().is_root() {
        let (token, node) = (format!("$({exec} -- printenv FLOCKWORK_TOKEN)"), cluster.node(1).http_addr());
        let refused = desk.shell(&format!("FLOCKWORK_TOKEN={token} flockwork --addr {node} exec {id} -- id")).await;
        assert!(refused.err.contains("the token of a job"), "{refused:?}");
    }
    let as_admin = "FLOCKWORK_TOKEN=$(flockwork token create ana --role admin -o id) flockwork submit -- sleep 600";
    let other = running_job(&cluster, &desk, as_admin).await;
    assert!(desk.shell(&format!("{ana} exec {other} -- id")).await.err.contains("rights that this token does not"));
}

#[tokio::test]
async fn command_ends_with_its_token_and_with_its_job() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let array = desk.shell(&format!("flockwork submit {THERE} --array 600 -- sleep 600")).await.success();
    let (array, task) = (array.trim(), format!("{}.600", array.trim()));
    cluster.runs_on(0, &task).await;
    assert!(cluster.flockwork(&[0], &["exec", array, "id"]).await.err.contains("name one of its tasks"));
    let script = format!(
        "export FLOCKWORK_TOKEN=$(flockwork token create ops --role admin -o id)
        yes | flockwork exec -i {task} -- sh -c 'trap \"touch hung-up\" HUP; sleep 600 & echo in; wait'"
    );
    let mut revoked = Running::start(desk.command("sh"), ["-c", &script]);
    revoked.line().await;
    cluster.flockwork(&[0], &["token", "revoke", "ops"]).await.success();
    assert_eq!(revoked.finish().await.code, Some(255));

    let script = "until test -e hung-up; do sleep 0.1; done; echo $$; exec sleep 600";
    let mut killed = cluster.begin(&[1], &["exec", &task, "sh", "-c", script]);
    let process = format!("/proc/{}", killed.line().await);
    cluster.cancel(0, array, "the test is over").await;
    let killed = killed.finish().await;
    assert!(killed.code == Some(137) && killed.err.contains("the job has ended"), "{killed:?}");
    assert!(!std::path::Path::new(&process).exists());
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_a_terminal_ends_with_its_connection_and_never_starts_again() {
    let mut cluster = Cluster::of(3).await;
    let desk = Desk::at(&cluster);
    let run = format!("flockwork run -it {THERE} -- env 'PS1=ready>' sh");
    check_shell(Terminal::start(&desk, &run)).await;
    check_shell(Terminal::start(&desk, "flockwork slurm call srun -- -w node-1 --pty env 'PS1=ready>' sh")).await;
    assert_eq!(desk.shell("flockwork run -t -- echo quick | cat -v").await.success(), "quick^M\n");
    assert_eq!(desk.shell("flockwork run -t -- no-such-program").await.code, Some(127));
    assert!(desk.shell("flockwork retry last").await.err.contains("had a terminal"));
    assert_eq!(desk.shell("flockwork run -t --retries 1 -- true").await.code, Some(2));

    let mut terminal = Terminal::start(&desk, &run);
    terminal.answers("", "ready>").await;
    assert_eq!(terminal.ends_after("~.").await, Some(255));
    // The shell gets SIGHUP and the end of its input at once.
    assert!(matches!(desk.shell("flockwork wait last").await.code, Some(0 | 129)));

    let mut terminal = Terminal::start(&desk, &run);
    terminal.answers("", "ready>").await;
    let id = desk.shell("flockwork job last -o id").await.success();
    cluster.kill(1).await;
    assert_eq!(terminal.ends_after("").await, Some(255));
    let job = cluster.ended(0, id.trim()).await;
    assert!(job["state"] == "failed" && job["attempts"][1].is_null(), "{job}");
}

/// Starts `port-forward`, and returns it with the local address.
async fn forward(cluster: &Cluster, id: &str, port: &str) -> (Running, String) {
    let mut forwarding = cluster.begin(&[0], &["port-forward", id, port, "-o", "jsonl"]);
    let printed: Value = serde_json::from_str(&forwarding.line().await).unwrap();
    (forwarding, printed["address"].as_str().unwrap().to_owned())
}

async fn await_page(desk: &Desk<'_>, address: &str) {
    eventually("the page arrives", seconds(60), async || {
        let fetched =
            desk.shell(&format!("seq 500000 > page; curl -sS --noproxy '*' {address}/page | cmp - page")).await;
        if fetched.code == Some(0) { Ok(()) } else { Err(fetched.err) }
    })
    .await;
}

fn free_port() -> String {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string()
}

#[tokio::test]
async fn port_leads_only_to_a_socket_of_the_job() {
    let cluster = Cluster::of(2).await;
    let (desk, port, of_node) =
        (Desk::at(&cluster), free_port(), cluster.node(1).http_addr().rsplit(':').next().unwrap());
    let server = format!("seq 500000 > page; python3 -m http.server -b 127.0.0.1 {port}");
    let script = format!("flockwork submit {THERE} --serve web={port} --serve node={of_node} -- sh -c '{server}'");
    let id = running_job(&cluster, &desk, &script).await;
    let (forwarding, address) = forward(&cluster, &id, &port).await;
    await_page(&desk, &address).await;
    assert!(cluster.flockwork(&[0], &["port-forward", &id, "9"]).await.err.contains("has not declared port 9"));

    let (mut refusing, address) = forward(&cluster, &id, of_node).await;
    assert_ne!(desk.shell(&format!("curl --noproxy '*' {address}/livez")).await.code, Some(0));
    refusing.wait_for_message("outside of the job").await;
    cluster.cancel(0, &id, "the test is over").await;
    assert_eq!(forwarding.finish().await.code, Some(130));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn containers_have_commands_terminals_and_ports() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(2, |_| format!("--docker {}", docker.host())).await;
    let (desk, port) = (Desk::at(&cluster), free_port());
    let options = format!("--require node=node-1 --image {IMAGE} --pull never -e COLOR=red -e 'PS1=ready>'");
    let server = format!("seq 500000 > page; busybox httpd -f -p 127.0.0.1:{port}");
    let id =
        running_job(&cluster, &desk, &format!("flockwork submit {options} --serve web={port} -- sh -c '{server}'"))
            .await;
    check_pipes(&desk, &format!("flockwork exec {id}")).await;
    check_shell(Terminal::start(&desk, &format!("flockwork exec -it {id} -- sh"))).await;
    let like_a_frame = format!(r#"flockwork exec -it {id} -- sh -c 'printf "\001no header, but $COLOR"; read x'"#);
    Terminal::start(&desk, &like_a_frame).answers("", "but red").await;
    let (_forwarding, address) = forward(&cluster, &id, &port).await;
    await_page(&desk, &address).await;
    cluster.cancel(0, &id, "the test is over").await;
    cluster.ended(0, &id).await;
    check_shell(Terminal::start(&desk, &format!("flockwork run -it {options} -- sh"))).await;
    let mut terminal =
        Terminal::start(&desk, &format!("flockwork run -it {options} -- sh -c 'echo in $COLOR; exec sleep 600'"));
    terminal.answers("", "in red").await;
    assert_eq!(terminal.ends_after("~.").await, Some(255));
    assert_eq!(desk.shell("flockwork wait last").await.code, Some(129));
}
