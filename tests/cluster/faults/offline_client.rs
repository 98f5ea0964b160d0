//! Tests commands whose machine loses its network, and counts the bytes that travel again afterwards.

use std::fs;
use std::io;
use std::process::Command;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::program::Running;
use crate::skip::skip;
use crate::{eventually, seconds};

const MIB: u64 = 1 << 20;

/// A way to node 0 that breaks all connections when its budget of bytes is used up.
struct Link {
    address: String,
    budget: watch::Sender<u64>,
}

impl Link {
    async fn to(cluster: &Cluster, bytes: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Self { address: listener.local_addr().unwrap().to_string(), budget: watch::Sender::new(bytes) };
        let node = cluster.node(0).http_addr().to_owned();
        let budget = link.budget.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, node.clone(), budget.clone()));
            }
        });
        link
    }

    fn allow(&self, bytes: u64) {
        self.budget.send_replace(bytes);
    }

    fn start(&self, desk: &Desk<'_>, script: &str) -> Running {
        let mut shell = desk.command("bash");
        shell.env("FLOCKWORK_ADDR", &self.address);
        Running::start(shell, ["-ec", script])
    }

    /// Returns the bytes that a script moves.
    async fn traffic_of(&self, desk: &Desk<'_>, script: &str) -> u64 {
        self.allow(u64::MAX);
        self.start(desk, script).finish().await.success();
        u64::MAX - *self.budget.borrow()
    }
}

async fn forward(mut client: TcpStream, node: String, budget: watch::Sender<u64>) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    let (requests, to_client) = client.split();
    let (answers, to_node) = node.split();
    let mut left = budget.subscribe();
    tokio::select! {
        biased;
        _ = left.wait_for(|bytes| *bytes == 0) => Ok(()),
        ended = copy(requests, to_node, &budget) => ended,
        ended = copy(answers, to_client, &budget) => ended,
    }
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, budget: &watch::Sender<u64>) -> io::Result<()> {
    let mut part = Vec::with_capacity(1 << 16);
    while from.read_buf(&mut part).await? > 0 && *budget.borrow() > 0 {
        budget.send_modify(|bytes| *bytes = bytes.saturating_sub(part.len() as u64));
        to.write_all(&part).await?;
        part.clear();
    }
    Ok(())
}

/// A tmux server of its own, with an interactive shell.
struct Prompt<'a> {
    desk: &'a Desk<'a>,
    socket: String,
}

impl<'a> Prompt<'a> {
    fn type_line(desk: &'a Desk<'a>, link: &Link, line: &str) -> Self {
        let prompt = Self { desk, socket: format!("./tmux-{}", desk.path("").read_dir().unwrap().count()) };
        prompt.tmux(&[
            "-f",
            "/dev/null",
            "new-session",
            "-d",
            "-x",
            "300",
            "timeout",
            "--foreground",
            "-sHUP",
            "600",
            "bash",
            "--norc",
        ]);
        prompt.tmux(&["send-keys", &format!("FLOCKWORK_ADDR={} {line}; echo exit-$? | tr - =", link.address), "Enter"]);
        prompt
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let ran = self.desk.command("tmux").as_std_mut().args(["-S", &self.socket]).args(arguments).output().unwrap();
        String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned()
    }

    /// Returns the screen as soon as it has `text`.
    async fn shows(&self, text: &str) -> String {
        eventually("the terminal shows a text", seconds(180), async || {
            let screen = self.tmux(&["capture-pane", "-p", "-S", "-"]);
            if screen.contains(text) { Ok(screen) } else { Err(format!("no `{text}` in {screen}")) }
        })
        .await
    }
}

impl Drop for Prompt<'_> {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn commands_at_a_prompt_outlast_an_outage_that_ends_scripts_and_make() {
    if ["tmux", "make"].iter().any(|program| Command::new(program).arg("--version").output().is_err()) {
        skip("tmux or make is missing");
        return;
    }
    let cluster = Cluster::with(1, |_| "--slots 8".to_owned()).await;
    let desk = Desk::at(&cluster);
    let prepare = r"head -c 3M /dev/urandom > input
        flockwork submit --wait --name made --own-dir --out f -- sh -c 'head -c 3M /dev/urandom > f'
        flockwork submit --hold --name held -- true
        echo 'touch began-$1; echo began; until test -e go; do sleep 0.5; done; echo ended' > work
        echo 'flockwork wait held || exit' > script; printf 'all:\n\tflockwork wait held\n' > Makefile";
    desk.shell(prepare).await.success();
    let mut waiting = Vec::new();
    for (line, sign) in [
        ("flockwork run -- sh work 1", "began"),
        ("flockwork wait held", "paused"),
        ("flockwork parallel sh work ::: 2", ""),
    ] {
        let link = Link::to(&cluster, u64::MAX).await;
        let prompt = Prompt::type_line(&desk, &link, line);
        prompt.shows(sign).await;
        waiting.push((prompt, link));
    }
    desk.shell("until test -e began-2; do sleep 0.1; done").await.success();
    for (_, link) in &waiting {
        link.allow(0);
    }
    for line in ["flockwork submit --in input -- true", "flockwork fetch made"] {
        let link = Link::to(&cluster, MIB).await;
        waiting.push((Prompt::type_line(&desk, &link, line), link));
    }
    for (prompt, _) in &waiting {
        prompt.shows("offline for").await;
    }

    let link = Link::to(&cluster, u64::MAX).await;
    let limited = [("sh script", "exit=5"), ("make", "Error 5"), ("flockwork wait held & wait $!", "exit=5")];
    let limited = limited.map(|(line, end)| (Prompt::type_line(&desk, &link, line), end));
    for (prompt, _) in &limited {
        prompt.shows("paused").await;
    }
    link.allow(0);
    for (prompt, end) in &limited {
        let screen = prompt.shows("exit=").await;
        assert!(screen.contains(end) && screen.matches("trying again for").count() == 1, "{screen}");
    }

    desk.shell("touch go; flockwork resume held").await.success();
    for (prompt, link) in &waiting {
        link.allow(u64::MAX);
        let screen = prompt.shows("exit=").await;
        assert!(screen.contains("exit=0") && screen.matches("no node answers").count() == 1, "{screen}");
        assert!(
            !screen.contains("sh work") || screen.matches("began").count() == 1 && screen.contains("ended"),
            "{screen}"
        );
    }
    assert_eq!(fs::metadata(desk.path("f")).unwrap().len(), 3 * MIB);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_of_a_script_gets_a_minute_unless_it_reads_a_pipe() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let link = Link::to(&cluster, MIB).await;
    let mut upload = link.start(&desk, "head -c 2M /dev/urandom > f; flockwork run --in f -- cmp f $PWD/f");
    upload.wait_for_message("trying again for 1m").await;
    link.allow(u64::MAX);
    upload.finish().await.success();

    link.allow(MIB);
    let piped = link.start(&desk, "flockwork submit --in f=<(cat f) -- true").finish().await;
    assert!(piped.code == Some(5) && piped.err.contains("read only once"), "{piped:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn follow_continues_within_a_file_after_it_has_given_up() {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    // The array's file is an early download, because its second task waits.
    let check = async |options: &str| {
        let desk = Desk::at(&cluster);
        let submit = format!(
            r#"head -c 20M /dev/urandom > original; flockwork submit {options} --own-dir --out 'f*' -- sh -c "
                if test {{}} = 2; then until test -e $PWD/go; do sleep 1; done; else cp $PWD/original f; fi""#
        );
        desk.shell(&submit).await.success();
        let link = Link::to(&cluster, 15 * MIB).await;
        let follow = "flockwork fetch last --follow --to got";
        let first = link.start(&desk, follow).finish_within(seconds(240)).await;
        assert!(first.code == Some(5) && first.err.contains("the same command continues"), "{first:?}");
        let again = format!("touch go; {follow}; cmp original got/f; test \"$(ls -A got)\" = f");
        let moved = link.traffic_of(&desk, &again).await;
        assert!(moved < 10 * MIB, "{moved}");
    };
    tokio::join!(check(""), check("--array 1-2"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn second_fetch_downloads_only_what_differs() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let first = "flockwork submit --wait --array 1-2 --own-dir --out '*' -- sh -c '
            head -c 1M /dev/urandom > large; chmod +x large; head -c 1M /dev/urandom | split -b 4K'
        flockwork fetch last --to got > names; cp -r got original";
    desk.shell(first).await.success();
    let link = Link::to(&cluster, 0).await;
    for option in ["", "--follow"] {
        let again = format!(
            "head -c 1M /dev/zero > got/1/large; chmod -x got/2/large; ln -f got/2/xaa backup
            touch -d 2001-01-01 got/*/*; touch -d 2002-01-01 source
            flockwork fetch last --to got {option} | cmp - names; diff -r got original
            test -x got/2/large; test -z \"$(find got -type f ! -newer source)\"; test backup -ot source"
        );
        let moved = link.traffic_of(&desk, &again).await;
        assert!((MIB..2 * MIB).contains(&moved), "{option}: {moved}");
    }
}
