//! Fills in the names of output files: `%j`, `%A_%a` and others.

/// The values for the placeholders of a file name.
#[derive(Debug, Clone, Default)]
pub(super) struct FileNameValues {
    /// `%j`: the number of the job. Each task of an array has its own.
    pub(super) job: String,
    /// `%s`: the number of the step, which `%J` adds to that of the job. A script has none.
    pub(super) step: Option<u32>,
    /// `%A`: the number of the array, or that of a job without tasks.
    pub(super) array: String,
    /// `%a`: the number of the task in its array.
    pub(super) task: String,
    /// `%x`
    pub(super) job_name: String,
    /// `%N`
    pub(super) node: String,
    /// `%n`: the number of the node among those of the step.
    pub(super) node_number: usize,
    /// `%t`: the number of the process among those of one `srun`.
    pub(super) process: u32,
    /// `%u`
    pub(super) user: String,
}

impl FileNameValues {
    /// Replaces the placeholders of `pattern`. `%4a` fills a number up with zeros. A backslash turns off all
    /// placeholders, and is removed. Unknown ones stay. `none` stands for no file.
    pub(super) fn fill(&self, pattern: &str) -> String {
        if pattern.eq_ignore_ascii_case("none") {
            return "/dev/null".to_owned();
        }
        if pattern.contains('\\') {
            return pattern.replace('\\', "");
        }
        let step = self.step.map_or_else(|| "batch".to_owned(), |step| step.to_string());
        let job_and_step = self.step.map_or_else(|| self.job.clone(), |step| format!("{}.{step}", self.job));
        let mut filled = String::new();
        let mut rest = pattern;
        while let Some(at) = rest.find('%') {
            filled.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            let width_end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
            let (process, node_number) = (self.process.to_string(), self.node_number.to_string());
            let value = match rest[width_end..].chars().next() {
                Some('%') => "%",
                Some('j') => &self.job,
                Some('J') => &job_and_step,
                Some('s') => &step,
                Some('b') => self.task.get(self.task.len().saturating_sub(1)..).unwrap_or_default(),
                Some('A') => &self.array,
                Some('a') => &self.task,
                Some('x') => &self.job_name,
                Some('N') => &self.node,
                Some('n') => &node_number,
                Some('t') => &process,
                Some('u') => &self.user,
                Some(_) | None => {
                    filled.push('%');
                    continue;
                }
            };
            // Slurm allows at most 10 digits.
            let width = rest[..width_end].parse().unwrap_or(0).min(10);
            let is_number = value.bytes().all(|byte| byte.is_ascii_digit());
            filled.push_str(&if is_number { format!("{value:0>width$}") } else { value.to_owned() });
            rest = &rest[width_end + 1..];
        }
        filled + rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced() {
        let values = FileNameValues {
            job: "20".into(),
            step: Some(1),
            array: "17".into(),
            task: "3".into(),
            job_name: "train".into(),
            node: "node-1".into(),
            node_number: 0,
            process: 2,
            user: "ana".into(),
        };
        for (pattern, name) in [
            ("slurm-%j.out", "slurm-20.out"),
            ("%A_%4a.out", "17_0003.out"),
            ("logs/%x-%N-%u-%n%t", "logs/train-node-1-ana-02"),
            ("%J-%s-%b", "20.1-1-3"),
            ("100%%", "100%"),
            ("%", "%"),
            ("%q-%5", "%q-%5"),
            ("\\%j", "%j"),
            ("%99999999999999999999a", "3"),
            ("é%aé", "é3é"),
        ] {
            assert_eq!(values.fill(pattern), name, "{pattern}");
        }
    }
}
