//! The reference model of flows, schedules and names. It keeps only the run that counts for each task.

use std::collections::BTreeMap;

use super::{Action, Command, Exchange, Plan, Response, STEPS, sorted};

#[derive(Clone)]
struct Run {
    tick: usize,
    /// `ok`, `failed` or `skipped`.
    state: &'static str,
    line: Option<String>,
}

#[derive(Clone, Default)]
struct Step {
    rows: BTreeMap<u32, Run>,
    /// When the step was last submitted in a flow, and with which tasks.
    flow_tick: usize,
    flow_tasks: Vec<u32>,
}

impl Step {
    fn state(&self) -> &'static str {
        self.rows.values().map(|run| run.state).find(|state| *state != "ok").unwrap_or("ok")
    }

    fn open_tasks(&self) -> Vec<u32> {
        self.rows.iter().filter(|(_, run)| run.state != "ok").map(|(task, _)| *task).collect()
    }

    fn is_newer_than(&self, tick: usize) -> bool {
        self.rows.values().any(|run| run.tick > tick)
    }

    fn lines(&self) -> Vec<String> {
        self.rows.values().filter_map(|run| run.line.clone()).collect()
    }
}

struct Work {
    submit: usize,
    plan: Plan,
    steps: [Step; STEPS],
    has_failed_at_first: bool,
}

impl Work {
    fn holds(&self, (earlier, condition): (usize, &str)) -> bool {
        condition == "any" || self.steps[earlier].state() == condition
    }

    fn has_failure(&self) -> bool {
        self.steps.iter().any(|step| step.state() == "failed")
    }

    fn has_succeeded(&self) -> bool {
        !self.has_failed_at_first || !self.has_failure() && self.due().is_empty()
    }

    fn lines(&self) -> Vec<String> {
        self.steps.iter().flat_map(Step::lines).collect()
    }

    /// Returns the tasks of each step that the flow, or its retry, submits.
    fn due(&self) -> BTreeMap<usize, Vec<u32>> {
        let mut due: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
        for at in self.plan.steps() {
            let step = &self.steps[at];
            let is_new = |(earlier, _): (usize, &str)| {
                let input = &self.steps[earlier];
                due.contains_key(&earlier)
                    || input.state() == "ok" && step.rows.values().any(|run| input.is_newer_than(run.tick))
            };
            let runs_all = step.rows.is_empty() || self.plan.after(at).any(is_new);
            let tasks = if runs_all { self.plan.tasks(at) } else { step.open_tasks() };
            if !tasks.is_empty() && self.plan.after(at).all(|after| due.contains_key(&after.0) || self.holds(after)) {
                due.insert(at, tasks);
            }
        }
        due
    }

    fn run_task(&self, command: Command, step: usize, task: u32) -> Run {
        let read: Vec<String> = self.plan.sources(step).flat_map(|earlier| self.steps[earlier].lines()).collect();
        let state = if command.fails(step, task) { "failed" } else { "ok" };
        Run { tick: command.tick, state, line: Some(command.line(step, task, &read)) }
    }

    fn run_flow(&mut self, command: Command) -> Vec<String> {
        let mut lines = Vec::new();
        for (at, tasks) in self.due() {
            for &task in &tasks {
                let run = if self.plan.after(at).all(|after| self.holds(after)) {
                    self.run_task(command, at, task)
                } else {
                    Run { tick: command.tick, state: "skipped", line: None }
                };
                lines.extend(run.line.clone());
                self.steps[at].rows.insert(task, run);
            }
            self.steps[at].flow_tick = command.tick;
            self.steps[at].flow_tasks = tasks;
        }
        lines
    }

    /// Applies only to a step that has run, and whose files from other steps still count.
    fn retry_step(&mut self, command: Command, at: usize, task: Option<u32>) -> Response {
        let step = &self.steps[at];
        let mut tasks =
            if self.plan.arrays[at] && task.is_none() { step.open_tasks() } else { vec![task.unwrap_or(0)] };
        tasks.retain(|task| step.flow_tasks.contains(task));
        let has_old_files = self.plan.sources(at).any(|earlier| self.steps[earlier].is_newer_than(step.flow_tick));
        if tasks.is_empty() || step.state() == "skipped" || has_old_files {
            return None;
        }
        let mut lines = Vec::new();
        for task in tasks {
            let run = self.run_task(command, at, task);
            lines.extend(run.line.clone());
            if run.state == "ok" || self.steps[at].rows[&task].state != "ok" {
                self.steps[at].rows.insert(task, run);
            }
        }
        Some(lines)
    }
}

#[derive(Default)]
struct Model {
    submits: Vec<Plan>,
    works: Vec<Work>,
    /// The submits and their retries, each with the lines of its own jobs. The retry of a step or of a run takes no name.
    named: Vec<(usize, Vec<String>)>,
    script: Vec<Exchange<Command>>,
}

pub fn script(steps: &[Command]) -> Vec<Exchange<Command>> {
    let mut model = Model::default();
    for &command in steps {
        let Some(work) = model.apply(command) else { continue };
        let plan = model.works[work].plan;
        if plan.is_flow && command.tick.is_multiple_of(3) {
            let lines = Some(model.works[work].lines());
            model.expect(command, Action::FetchFlow { work }, lines);
        } else {
            model.fetch_name(command, plan.name, (command.tick % 2) as u8);
        }
    }
    model.script
}

impl Model {
    fn expect(&mut self, command: Command, action: Action, lines: Response) {
        self.script.push(Exchange {
            command: Command { action, ..command },
            expected: lines.map(sorted),
            correction: None,
        });
    }

    /// Returns the work that the command concerns, if it applies.
    fn apply(&mut self, command: Command) -> Option<usize> {
        match command.action {
            Action::Submit(plan) => {
                let submit = self.submits.len();
                self.submits.push(plan);
                let lines = self.begin(command, submit);
                self.named.push((submit, lines.clone()));
                if plan.is_schedule {
                    self.expect(command, command.action, Some(Vec::new()));
                }
                let action = if plan.is_schedule { Action::Trigger { submit } } else { command.action };
                self.expect(command, action, Some(lines));
                Some(self.works.len() - 1)
            }
            Action::Trigger { submit } => {
                let submit = (0..self.submits.len()).filter(|at| self.submits[*at].is_schedule).cycle().nth(submit)?;
                let lines = self.begin(command, submit);
                self.expect(command, Action::Trigger { submit }, Some(lines));
                Some(self.works.len() - 1)
            }
            Action::RetryFlow { work } => {
                let work = (0..self.works.len()).filter(|at| self.works[*at].plan.is_flow).cycle().nth(work)?;
                let Work { submit, plan, .. } = self.works[work];
                let lines = self.works[work].run_flow(command);
                if !plan.is_schedule && !lines.is_empty() {
                    self.named.push((submit, lines.clone()));
                }
                self.expect(command, Action::RetryFlow { work }, Some(lines));
                Some(work)
            }
            Action::RetryStep { work, step, task } => {
                let work = work.checked_rem(self.works.len())?;
                let Work { submit, plan, .. } = self.works[work];
                let step = step % plan.steps().len();
                let task = if plan.arrays[step] { task } else { None };
                let lines = self.works[work].retry_step(command, step, task)?;
                if !plan.is_schedule && !plan.is_flow {
                    self.named.push((submit, lines.clone()));
                }
                self.expect(command, Action::RetryStep { work, step, task }, Some(lines));
                Some(work)
            }
            Action::FetchFlow { .. } | Action::FetchName { .. } => None,
        }
    }

    fn begin(&mut self, command: Command, submit: usize) -> Vec<String> {
        let plan = self.submits[submit];
        let mut work = Work { submit, plan, steps: Default::default(), has_failed_at_first: false };
        let lines = work.run_flow(command);
        work.has_failed_at_first = work.has_failure();
        self.works.push(work);
        lines
    }

    fn fetch_name(&mut self, command: Command, name: u8, user: u8) {
        let named = || self.named.iter().rev().filter(|(submit, _)| self.submits[*submit].name == name);
        let has_job_of = |user: Option<u8>| named().any(|(submit, _)| self.submits[*submit].user == user);
        let is_passed_over = |submit: usize| has_job_of(Some(user)) && self.submits[submit].user == Some(1 - user);
        let (submit, own_lines) = named().find(|(submit, _)| !is_passed_over(*submit)).unwrap();
        let plan = self.submits[*submit];
        let work =
            self.works.iter().rfind(|work| work.submit == *submit && (!plan.is_schedule || work.has_succeeded()));
        let lines = if plan.is_flow || plan.is_schedule { work.map(Work::lines) } else { Some(own_lines.clone()) };
        self.expect(command, Action::FetchName { name, user, newest: plan.is_schedule }, lines);
    }
}
