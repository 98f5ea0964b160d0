//! Carries out the commands of both users with the real binary and a real node.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Action, Command, Plan, Response, System, Terminal};
use crate::cluster::text;

/// Gets its step and its task. The lines before it set `tick`, `fails` and `trace`.
const PROGRAM: &str = r#"line=$1$2@$tick
for file in s*/r*; do [ -e "$file" ] && read -r mark rest <"$file" && line="$line $mark"; done
echo "$line" >r$1$2; echo "$line" >>"$trace"
exit $((fails >> (2 * $1 + $2) & 1))"#;

struct Work {
    id: String,
    /// The newest run of each step in a flow.
    steps: BTreeMap<usize, String>,
}

pub struct Users {
    terminal: Terminal,
    data: Option<String>,
    submits: Vec<String>,
    works: Vec<Work>,
}

impl Users {
    pub fn new(terminal: Terminal) -> Self {
        Self { terminal, data: None, submits: Vec::new(), works: Vec::new() }
    }

    /// Returns the last id that the command prints.
    async fn flockwork(&self, user: u8, words: &str) -> Option<String> {
        self.terminal.run_as(user, words, None).await.1.pop()
    }

    async fn submit(&mut self, plan: Plan) -> Option<String> {
        let name = self.terminal.name(plan.name);
        let program = format!("{}/program", self.terminal.home.path().display());
        let Some(user) = plan.user else {
            let spec = json!({"name": name, "command": ["sh", program, "0", "0"], "files_out": ["r*"]});
            return Some(self.terminal.cluster.submit(0, spec).await);
        };
        let mut options = if plan.is_schedule { "--cron @yearly".to_owned() } else { String::new() };
        if !plan.is_flow {
            return self
                .flockwork(user, &format!("submit {options} --name {name} --own-dir --out r* -- sh {program} 0 0"))
                .await;
        }
        if plan.reads_data {
            if self.data.is_none() {
                self.data = self.flockwork(0, "submit --own-dir --out d -- touch d").await;
            }
            options = format!("--files-from data={}", self.data.as_ref()?);
        }
        let mut file = format!("name = '{name}'\n");
        for step in plan.steps() {
            let (task, array) = if plan.arrays[step] { ("{}", "array.range = '0-1'") } else { ("0", "") };
            let after = Vec::from_iter(plan.after(step).map(|(earlier, condition)| format!("s{earlier}:{condition}")));
            let sources = Vec::from_iter(plan.sources(step).map(|earlier| format!("s{earlier}")));
            file += &format!("[steps.s{step}]\ncommand = ['sh', '{program}', '{step}', '{task}']\n{array}\n");
            file += &format!("files_out = ['r*']\nafter = {after:?}\nfiles_from = {sources:?}\n");
        }
        self.terminal.write("flow.toml", &file);
        self.flockwork(user, &format!("submit -f flow.toml {options}")).await
    }

    /// Waits for a job, or for the flow of a step.
    async fn ended(&self, id: &str) -> Work {
        let cluster = &self.terminal.cluster;
        let id = cluster.job(0, id).await["flow"].as_str().unwrap_or(id).to_owned();
        let whole = cluster.ended(0, &id).await;
        let mut steps: BTreeMap<usize, String> = BTreeMap::new();
        for step in whole["steps"].as_array().into_iter().flatten() {
            let step = cluster.ended(0, &text(&step["id"])).await;
            steps.insert(text(&step["spec"]["command"][2]).parse().unwrap(), text(&step["id"]));
        }
        Work { id, steps }
    }
}

impl System<Command> for Users {
    async fn run(&mut self, Command { action, tick, fails }: Command) -> Response {
        let trace = self.terminal.home.path().join("trace");
        self.terminal.write("program", &format!("tick={tick} fails={fails} trace={}\n{PROGRAM}", trace.display()));
        match action {
            Action::Submit(plan) => {
                let id = self.submit(plan).await?;
                if !plan.is_schedule {
                    let work = self.ended(&id).await;
                    self.works.push(work);
                }
                self.submits.push(id);
            }
            Action::Trigger { submit } => {
                let run = self.flockwork(0, &format!("trigger {} -o id", self.submits[submit])).await?;
                let work = self.ended(&run).await;
                self.works.push(work);
            }
            Action::RetryFlow { work } => {
                let (code, steps) =
                    self.terminal.run_as(0, &format!("retry --wait {}", self.works[work].id), None).await;
                if code > 1 {
                    return None;
                }
                if let Some(step) = steps.last() {
                    let retry = self.ended(step).await;
                    self.works[work].steps.extend(retry.steps);
                }
            }
            Action::RetryStep { work, step, task } => {
                let Work { id, steps } = &self.works[work];
                let task = task.map(|task| format!(".{task}")).unwrap_or_default();
                self.flockwork(0, &format!("retry --wait {}{task}", steps.get(&step).unwrap_or(id))).await?;
            }
            Action::FetchFlow { work } => return self.terminal.fetch(0, &self.works[work].id).await,
            Action::FetchName { name, user, newest } => {
                let option = if newest { "--newest" } else { "" };
                return self.terminal.fetch(user, &format!("{} {option}", self.terminal.name(name))).await;
            }
        }
        Some(self.terminal.take_lines("trace"))
    }
}
