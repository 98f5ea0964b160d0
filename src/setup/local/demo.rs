//! `flockwork demo` shows in under a minute that a cluster loses no job when a node dies or the network is cut.
//!
//! 1. The demo starts two node processes, and counts the partitions that move when a third joins.
//! 2. It freezes a node until that node is suspect.
//! 3. It submits jobs to the nodes in turn. When a quarter have succeeded, it says where, and kills the busiest node. Other
//!    nodes run the jobs of that node again.
//! 4. It starts the killed node again, and waits until all nodes agree.
//! 5. It cuts off a node, runs jobs on each side, heals the network, and shows the verdicts and a merge.
//! 6. It compares every output with the expected one, and the results with a ledger that the jobs write themselves.
//!
//! The exit code is 0 only if no job was lost and every output is correct. The demo uses only commands and requests
//! that users have as well.

mod network_cut;
mod picture;
mod suspicion;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::call::read_answer;
use flockwork_client::http::endpoints::LogQuery;
use flockwork_client::http::{Client, random_key};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, note, span};
use flockwork_client::session::Session;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::gpus::GpuList;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_model::wire::Stream;
use flockwork_views::{JobView, LogLine, NodeView, SubmittedView};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::picture::{JobCounts, ProgressDisplay};
use self::work::Work;
use super::cluster_dir::ClusterDir;
use super::node_process::{Announcement, Launch, NodeProcess};
use super::up::{start_cluster, stop_all};

/// The number of nodes.
const NODES: usize = 3;

/// How many jobs each node runs at once. With more, the demo is faster, but no job has to wait.
const SLOTS: u32 = 4;

/// How often the demo reads the state of jobs and nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long the nodes may take to agree, at the start and after the killed node was started again.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the jobs may take until a quarter has succeeded, and again until all have ended.
const JOBS_TIMEOUT: Duration = Duration::from_secs(45);

/// `flockwork demo`.
#[derive(Debug, Clone, Copy, Args)]
pub struct DemoArgs {
    /// Number of jobs
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u16).range(12..=1000))]
    jobs: u16,
}

/// The nodes and the directory, which must be cleaned up even after an error.
#[derive(Debug)]
struct DemoCluster {
    nodes: Vec<NodeProcess>,
    folder: ClusterDir,
}

impl DemoCluster {
    fn client(&self) -> Result<Client, Failure> {
        let addresses: Vec<String> = self.nodes.iter().map(|node| node.announcement.http_addr.clone()).collect();
        Ok(Client::new(&addresses, None)?.persistent())
    }
}

fn client_of(node: &Announcement) -> Result<Client, Failure> {
    Ok(Client::new(std::slice::from_ref(&node.http_addr), None)?.persistent())
}

pub async fn demo(session: &Session, args: &DemoArgs) -> Outcome {
    let mut interrupts = Interrupts::listen()?;
    let mut cluster = DemoCluster { nodes: Vec::new(), folder: ClusterDir::temporary("demo")? };
    let outcome = tokio::select! {
        report = DemoRun::run(session.printer, &mut cluster, args) => report.map(Some),
        () = interrupts.next() => {
            note("interrupted: stopping all nodes of the demo");
            Ok(None)
        }
    };
    tokio::select! {
        () = stop_all(&mut cluster.nodes) => {}
        () = interrupts.urgent() => {
            for node in &mut cluster.nodes {
                if let Err(error) = node.kill().await {
                    note(&format!("cannot kill {}: {error}", node.name()));
                }
            }
        }
    }
    let Some(report) = outcome? else {
        return Ok(exit::CANCELLED);
    };
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => report.print(session.printer)?,
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&report.as_json())?,
        OutputForm::Id => {}
    }
    Ok(if report.is_good() { exit::SUCCESS } else { exit::FAILED })
}

/// The result of the demo.
#[derive(Debug)]
struct Report {
    acknowledged: usize,
    succeeded: usize,
    lost: usize,
    right: usize,
    interrupted: usize,
    completed_twice: usize,
    noticed_after: Duration,
    agreed_again_after: Duration,
    converged_after_heal: Duration,
    took: Duration,
    victim: String,
}

impl Report {
    fn is_good(&self) -> bool {
        self.lost == 0 && self.succeeded == self.acknowledged && self.right == self.acknowledged
    }

    fn as_json(&self) -> Value {
        json!({
            "acknowledged": self.acknowledged,
            "succeeded": self.succeeded,
            "lost": self.lost,
            "outputs_right": self.right,
            "interrupted": self.interrupted,
            "completed_twice": self.completed_twice,
            "killed": self.victim,
            "noticed_after_seconds": self.noticed_after.as_secs_f64(),
            "agreed_again_after_seconds": self.agreed_again_after.as_secs_f64(),
            "converged_after_heal_seconds": self.converged_after_heal.as_secs_f64(),
            "took_seconds": self.took.as_secs_f64(),
            "good": self.is_good(),
        })
    }

    fn print(&self, printer: Printer) -> Result<(), Failure> {
        let all = self.acknowledged;
        let good = |is: bool, text: String| printer.paint(&text, if is { Tone::Good } else { Tone::Bad });
        let rows = vec![
            ("jobs acknowledged", all.to_string()),
            ("succeeded", good(self.succeeded == all, self.succeeded.to_string())),
            ("outputs that are correct", good(self.right == all, self.right.to_string())),
            ("lost", good(self.lost == 0, self.lost.to_string())),
            ("interrupted, and run again on another node", self.interrupted.to_string()),
            ("ran to the end twice", self.completed_twice.to_string()),
            ("time until the other nodes noticed", span(self.noticed_after)),
            ("time until all agreed after its restart", span(self.agreed_again_after)),
            ("time until all converged after the heal", span(self.converged_after_heal)),
            ("total time", span(self.took)),
        ];
        let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
        printer.line("")?;
        printer.table(&["", ""], &[], rows)?;
        let statement = if self.is_good() {
            format!(
                "\nThe nodes acknowledged {all} jobs. {} was killed with kill -9, and no job was\n\
                 lost. Any node may fail: the others take over its jobs. An interrupted job runs\n\
                 again, so write your jobs in such a way that running twice does no harm.",
                self.victim
            )
        } else {
            "\nJobs were lost or have wrong outputs. Please report this, with the output of\n`flockwork demo -o json`."
                .to_owned()
        };
        Ok(printer.line(&statement)?)
    }
}

/// The running demo.
struct DemoRun<'a> {
    cluster: &'a mut DemoCluster,
    /// A client of all nodes, which uses another node if one does not answer.
    client: Client,
    display: ProgressDisplay,
    names: Vec<String>,
    /// Every acknowledged job.
    works: BTreeMap<ObjectId, Work>,
    begun: Instant,
}

impl<'a> DemoRun<'a> {
    async fn run(printer: Printer, cluster: &'a mut DemoCluster, args: &DemoArgs) -> Result<Report, Failure> {
        let begun = Instant::now();
        let launch = |number: usize| Launch {
            name: format!("node-{number}"),
            dir: cluster.folder.path().join(format!("node-{number}")),
            listen: None,
            http: None,
            seed: None,
            slots: Some(SLOTS),
            gpus: GpuList::default(),
            resources: Vec::new(),
            is_permanent: true,
            simulates_faults: true,
        };
        let folder = cluster.folder.path().display().to_string();
        let names: Vec<String> = (1..=NODES).map(|number| launch(number).name).collect();
        let last = launch(NODES);
        cluster.nodes = start_cluster((1..NODES).map(launch).collect()).await?;
        let display = ProgressDisplay::new(printer, &names, usize::from(args.jobs));
        let client = cluster.client()?;
        let mut run = Self { cluster, client, display, names, works: BTreeMap::new(), begun };
        run.say(&format!("started {} node processes, with their data in {folder}", NODES - 1))?;
        run.wait_until_all_agree().await?;
        run.join(last).await?;
        suspicion::freeze_and_thaw(&run).await?;
        run.submit(usize::from(args.jobs)).await?;
        let (at, interrupted) = run.kill_one().await?;
        let victim = run.names.get(at).cloned().unwrap_or_default();
        let noticed_after = run.wait_until_noticed(at, &victim).await?;
        let jobs = run.finish_all().await?;
        let agreed_again_after = run.restart(at, &victim).await?;
        let converged_after_heal = network_cut::cut_and_heal(&run).await?;
        let report = run
            .check(&jobs, interrupted.len(), victim, noticed_after, agreed_again_after, converged_after_heal)
            .await?;
        run.display.finish();
        Ok(report)
    }

    fn say(&self, text: &str) -> Result<(), Failure> {
        Ok(self.display.say(text)?)
    }

    /// Starts a further node, and says how many partitions get another owner.
    async fn join(&mut self, launch: Launch) -> Result<(), Failure> {
        let before = self.client.ring().await?.partitions;
        let name = launch.name.clone();
        let seed = self.cluster.nodes.first().map(|node| node.announcement.cluster_addr.clone());
        self.cluster.nodes.push(NodeProcess::start(Launch { seed, ..launch }).await?);
        self.client = self.cluster.client()?;
        self.wait_until_all_agree().await?;
        self.say(&format!("gossip: {name} has joined through one address, and all nodes know it"))?;
        let after = self.client.ring().await?.partitions;
        let moved =
            before.iter().zip(&after).filter(|(old, new)| old.active_replicas.first() != new.active_replicas.first());
        self.say(&format!(
            "hash ring: the join has moved {} of {} partitions to a new owner",
            moved.count(),
            after.len()
        ))
    }

    /// Waits until every node reports that it has converged and sees all nodes alive.
    async fn wait_until_all_agree(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + AGREEMENT_TIMEOUT;
        let all = self.cluster.nodes.len();
        for node in &self.cluster.nodes {
            let client = Client::new(std::slice::from_ref(&node.announcement.http_addr), None)?;
            loop {
                let seen = client.convergence().await?;
                let alive = seen.members.values().filter(|member| member.state == "alive").count();
                if seen.converged && alive == all {
                    break;
                }
                if Instant::now() >= deadline {
                    let agrees = if seen.converged { "agrees with them" } else { "does not agree with them" };
                    let message = format!("timeout: {} sees {alive} of {all} nodes alive, and {agrees}", node.name());
                    return Err(Failure::new(Kind::Failed, message));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Submits the jobs to the nodes in turn.
    async fn submit(&mut self, count: usize) -> Result<(), Failure> {
        let ledgers = self.cluster.folder.path().join("ledger");
        std::fs::create_dir(&ledgers)
            .map_err(|error| Failure::internal(format!("cannot create {}: {error}", ledgers.display())))?;
        let mut clients = Vec::new();
        for node in &self.cluster.nodes {
            clients.push(Client::new(std::slice::from_ref(&node.announcement.http_addr), None)?);
        }
        let mut copies = 0;
        for (number, client) in (1..=count).zip(clients.iter().cycle()) {
            let work = Work::new(number, &ledgers);
            let spec = Spec { key: Some(random_key()), ..work.spec() };
            let SubmittedView { id, receipt, .. } = client.submit(&spec).await?;
            copies += receipt.stored;
            self.works.insert(id, work);
        }
        let mean = f64::from(copies) / count as f64;
        self.say(&format!("submitted {count} jobs to the nodes in turn, with {mean:.1} copies each"))
    }

    /// Returns all jobs of the demo, as the node that answers sees them.
    async fn jobs(&self) -> Result<Vec<JobView>, Failure> {
        let mut jobs: Vec<JobView> = Vec::new();
        self.client.jobs().for_each(|job| jobs.push(job)).await?;
        jobs.retain(|job| self.works.contains_key(&job.id));
        Ok(jobs)
    }

    /// Reads the jobs, and updates the display.
    async fn update(&mut self) -> Result<Vec<JobView>, Failure> {
        let jobs = self.jobs().await?;
        let states: BTreeMap<String, String> =
            members(&self.client).await?.into_iter().map(|node| (node.name, node.state)).collect();
        self.display.show(&JobCounts::of(jobs.iter()), &states)?;
        Ok(jobs)
    }

    /// Waits until a quarter of the jobs have succeeded, and kills the node that runs the most jobs. Returns the index
    /// of the node and the ids of the jobs that it was running.
    async fn kill_one(&mut self) -> Result<(usize, BTreeSet<ObjectId>), Failure> {
        let deadline = Instant::now() + JOBS_TIMEOUT;
        loop {
            let jobs = self.update().await?;
            let counts = JobCounts::of(jobs.iter());
            let busiest = self
                .names
                .iter()
                .enumerate()
                .max_by_key(|(_, name)| counts.nodes.get(*name).map_or(0, |(running, _)| *running));
            let enough = counts.succeeded * 4 >= self.works.len();
            if let Some((at, name)) = busiest
                && enough
                && counts.nodes.get(name).is_some_and(|(running, _)| *running > 0)
            {
                let on_it = |job: &&JobView| {
                    job.state == JobState::Running
                        && job.representative_attempt().is_some_and(|attempt| attempt.node_name.as_str() == name)
                };
                let interrupted: BTreeSet<ObjectId> = jobs.iter().filter(on_it).map(|job| job.id).collect();
                let titles: Vec<String> = jobs.iter().filter(on_it).map(|job| job.spec.title()).collect();
                let spread = Vec::from_iter(
                    counts.nodes.iter().map(|(node, (running, done))| format!("{} on {node}", running + done)),
                );
                let started = counts.running + counts.succeeded;
                self.say(&format!("gossiped load has spread the first {started} jobs: {}", spread.join(", ")))?;
                let Some(node) = self.cluster.nodes.get_mut(at) else { continue };
                let pid = node.announcement.pid;
                node.kill().await.map_err(|error| Failure::internal(format!("cannot kill {name}: {error}")))?;
                self.say(&format!("kill -9 {pid}: killed {name}, which was running {}", titles.join(", ")))?;
                return Ok((at, interrupted));
            }
            if Instant::now() >= deadline {
                return Err(Failure::new(Kind::Failed, "timeout: fewer than a quarter of the jobs have succeeded"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all other nodes see the killed node as down.
    async fn wait_until_noticed(&mut self, victim: usize, name: &str) -> Result<Duration, Failure> {
        let killed = Instant::now();
        let mut others = Vec::new();
        for (at, node) in self.cluster.nodes.iter().enumerate() {
            if at != victim {
                others.push(Client::new(std::slice::from_ref(&node.announcement.http_addr), None)?);
            }
        }
        let mut informed = 0;
        while informed < others.len() {
            informed = 0;
            for other in &others {
                let sees_it_down = |node: &NodeView| node.name == name && node.state == "down";
                informed += usize::from(members(other).await?.iter().any(sees_it_down));
            }
            if killed.elapsed() > AGREEMENT_TIMEOUT {
                return Err(Failure::new(Kind::Failed, format!("timeout: not all nodes see {name} as down")));
            }
            self.update().await?;
        }
        let noticed_after = killed.elapsed();
        self.say(&format!("both other nodes see {name} as down, {} after the kill", span(noticed_after)))?;
        Ok(noticed_after)
    }

    /// Waits until every job has ended.
    async fn finish_all(&mut self) -> Result<Vec<JobView>, Failure> {
        let deadline = Instant::now() + JOBS_TIMEOUT;
        let mut reported = BTreeSet::new();
        loop {
            let jobs = self.update().await?;
            for job in &jobs {
                let was_lost = job.attempts.iter().any(|attempt| attempt.phase == Phase::Lost);
                if let Some(again) =
                    job.representative_attempt().filter(|attempt| was_lost && attempt.phase != Phase::Lost)
                    && reported.insert(job.id)
                {
                    self.say(&format!(
                        "{} runs again on {}, attempt {}",
                        job.spec.title(),
                        again.node_name.as_str(),
                        again.number
                    ))?;
                }
            }
            let ended = jobs.iter().filter(|job| job.state.is_terminal()).count();
            if ended == self.works.len() || Instant::now() >= deadline {
                self.say(&format!("{ended} of {} jobs have ended", self.works.len()))?;
                return Ok(jobs);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the killed node again with its data, and waits until all nodes agree.
    async fn restart(&mut self, victim: usize, name: &str) -> Result<Duration, Failure> {
        let begun = Instant::now();
        let seed = self.cluster.nodes.iter().enumerate().find(|(at, _)| *at != victim);
        let seed = seed.map(|(_, node)| node.announcement.cluster_addr.clone());
        let Some(place) = self.cluster.nodes.get_mut(victim) else {
            return Err(Failure::internal("the killed node is not in the list"));
        };
        let launch = place.relaunch(seed.as_deref());
        *place = NodeProcess::start(launch).await?;
        self.wait_until_all_agree().await?;
        self.update().await?;
        let took = begun.elapsed();
        self.say(&format!("started {name} again with its data; all nodes agree after {}", span(took)))?;
        Ok(took)
    }

    /// Compares every output with the expected one, and the ledger with the results of flockwork.
    async fn check(
        &mut self,
        jobs: &[JobView],
        interrupted: usize,
        victim: String,
        noticed_after: Duration,
        agreed_again_after: Duration,
        converged_after_heal: Duration,
    ) -> Result<Report, Failure> {
        let known: BTreeMap<ObjectId, &JobView> = jobs.iter().map(|job| (job.id, job)).collect();
        let (mut succeeded, mut lost, mut right, mut completed_twice) = (0, 0, 0, 0);
        for (id, work) in &self.works {
            let Some(job) = known.get(id) else {
                lost += 1;
                continue;
            };
            succeeded += usize::from(job.state == JobState::Succeeded);
            lost += usize::from(!job.state.is_terminal());
            let ledger = work.read_ledger().map_err(|error| {
                Failure::internal(format!("cannot read the ledger of {}: {error}", job.spec.title()))
            })?;
            completed_twice += usize::from(ledger.done > 1);
            let output = self.output_of(job).await;
            let is_right = output.as_deref().is_ok_and(|output| output == work.expected_output());
            right += usize::from(is_right && ledger.done > 0 && ledger.begun >= ledger.done);
            if !is_right {
                let what = output.unwrap_or_else(|failure| failure.message);
                self.say(&format!("the output of {} is wrong: {what:?}", job.spec.title()))?;
            }
        }
        let acknowledged = self.works.len();
        self.say(&format!("{right} of {acknowledged} outputs are correct"))?;
        let took = self.begun.elapsed();
        Ok(Report {
            acknowledged,
            succeeded,
            lost,
            right,
            interrupted,
            completed_twice,
            noticed_after,
            agreed_again_after,
            converged_after_heal,
            took,
            victim,
        })
    }

    /// Returns the standard output of the successful attempt.
    async fn output_of(&self, job: &JobView) -> Result<String, Failure> {
        let number = job.representative_attempt().map_or(1, |attempt| attempt.number).to_string();
        let query = LogQuery { stream: Some(Stream::Stdout), attempt: Some(&number), ..LogQuery::default() };
        let (mut lines, mut output) = (self.client.log_lines(job.id, query).open().await?, String::new());
        while let Some(line) = lines.next_line().await.map_err(Failure::internal)? {
            if let Ok(LogLine::Text { text, .. }) = read_answer(&line) {
                output.push_str(&text);
            }
        }
        Ok(output)
    }
}
