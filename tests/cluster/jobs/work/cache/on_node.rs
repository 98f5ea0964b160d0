//! Carries out commands as a user does, with the real binary and a real node.

use super::{Action, Chain, Command, Response, STEPS, System, Terminal};

pub struct User {
    terminal: Terminal,
    /// The jobs of the last submit.
    steps: Vec<String>,
}

impl User {
    pub fn new(terminal: Terminal) -> Self {
        for (file, text) in [("1", "one"), ("2", "two"), ("list", "1\n2\n")] {
            terminal.write(file, text);
        }
        Self { terminal, steps: Vec::new() }
    }

    async fn flockwork(&self, words: &str) -> Response {
        let (code, lines) = self.terminal.run_as(0, words, None).await;
        (code == 0).then_some(lines)
    }

    fn program(&self, chain: Chain, step: usize, version: u8) -> String {
        let task = if chain.arrays[step] { "{}" } else { "1" };
        format!("sh {}/program {step} {task} {version}", self.terminal.home.path().display())
    }

    async fn submit_flow(&mut self, chain: Chain, versions: [u8; STEPS]) -> Response {
        let mut file = String::new();
        for (step, version) in versions.into_iter().enumerate() {
            file += &format!("[steps.s{step}]\nrun = '{}'\nfiles_out = ['r*']\n", self.program(chain, step, version));
            if chain.arrays[step] {
                file += "array.range = '1-2'\n";
            }
            if step > 0 {
                file += &format!("{} = ['s{}']\n", if chain.reads[step] { "files_from" } else { "after" }, step - 1);
            }
        }
        self.terminal.write("flow.toml", &file);
        self.steps = self.flockwork("submit -f flow.toml --cache --wait").await?;
        self.terminal.fetch(0, "--flow last").await
    }

    async fn submit_jobs(&mut self, chain: Chain, versions: [u8; STEPS]) -> Response {
        self.steps.clear();
        let mut lines: Vec<String> = Vec::new();
        for (step, version) in versions.into_iter().enumerate() {
            let array = if chain.arrays[step] { "-a list --in {}" } else { "--own-dir" };
            let link = match step {
                0 => "",
                _ if chain.reads[step] => "--files-from d=last",
                _ => "--after last",
            };
            let program = self.program(chain, step, version);
            let ids = self.flockwork(&format!("submit {array} {link} --out r* --cache --wait -- {program}")).await?;
            self.steps.extend(ids);
            lines.extend(self.terminal.fetch(0, "last").await?);
        }
        Some(lines)
    }
}

impl System<Command> for User {
    async fn run(&mut self, Command { action, tick, chain }: Command) -> Response {
        self.terminal.write("program", &format!("echo $1$2@{tick} >r$2"));
        match action {
            Action::Submit { versions } if chain.is_flow => self.submit_flow(chain, versions).await,
            Action::Submit { versions } => self.submit_jobs(chain, versions).await,
            Action::Redo { step, task } => {
                let old = self.steps[step].as_str();
                let task = task.map(|task| format!(".{task}")).unwrap_or_default();
                self.flockwork(&format!("retry --wait {old}{task}")).await?;
                self.terminal.fetch(0, if chain.arrays[step] { old } else { "last" }).await
            }
        }
    }
}
