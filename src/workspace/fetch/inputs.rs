//! `fetch --inputs` copies the files that a job was sent, so that the user can inspect or repeat it.
//!
//! The directory must be empty. So nothing is overwritten, no two versions mix, and hidden files can do no harm.

use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{note, printable};
use flockwork_views::{JobView, short_id};

use super::file_list::FileList;
use super::merging::Merged;
use super::selection::select;
use super::{Fetch, Source, cannot_write, print_path};

/// The name of the file that gets the standard input.
const STDIN_FILE: &str = "flockwork-stdin";

impl Fetch<'_> {
    /// Copies the inputs of `job`, and of the further arrays of its list.
    pub(super) async fn copy_inputs(self, job: &JobView, further: &[String]) -> Outcome {
        let (id, to) = (job.short_id(), self.args.to.as_path());
        if !job.spec.steps.is_empty() {
            return Err(Failure::new(Kind::Refused, format!("{id} is a flow, and only its steps have inputs"))
                .with_hint(format!("name a step; `flockwork ps {id}` lists them")));
        }
        if to.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(Failure::usage(format!("--inputs needs an empty directory, but `{}` is not", to.display()))
                .with_hint(format!("name a new one, such as `--to inputs-{id}`")));
        }
        let mut sources = vec![Source::of(job, self.args.version)];
        for array in further {
            sources.push(Source::of(&self.client.job(array).await?, self.args.version));
        }
        let mut lists = Vec::new();
        for source in &sources {
            lists.push(FileList::read(self.client, source).await?);
        }
        let stdin = job.spec.stdin.as_ref().filter(|_| self.args.paths.is_empty());
        if !self.args.paths.is_empty() {
            select(&self.args.paths, &mut lists)?;
        }
        let mut all = Merged::of(&lists, false)
            .map_err(|path| Failure::new(Kind::Refused, format!("the arrays got different files `{path}`")))?;
        for (path, source) in &job.spec.files_from {
            let (path, source) = (printable(path), short_id(source));
            note(&format!(
                "not copied: `{path}`, which has the files of job {source}; `flockwork fetch {source}` copies them"
            ));
        }
        if all.tree.entries() == 0 && stdin.is_none() {
            return Err(self.args.version.nothing_in(job));
        }
        if job.retry_of.is_some() {
            note(&format!("these are the inputs of the retry {id}; the id of an earlier run gives the earlier ones"));
        }
        all.write(self, job, to).await?;
        // The usual hint names `retry`, which cannot make an input again.
        self.arrived.take().check(self.losses).map_err(|failure| Failure { hint: None, ..failure })?;
        if let Some(stdin) = stdin {
            let path = to.join(STDIN_FILE);
            let written =
                std::fs::File::create_new(&path).and_then(|mut file| std::io::Write::write_all(&mut file, &stdin.0));
            written.map_err(|error| cannot_write(&path, &error))?;
            print_path(self.session, &path)?;
        }
        Ok(exit::SUCCESS)
    }
}
