//! Decides in which directories the tasks of an array run, and checks that they do not overwrite each other's files.

use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::printable;
use flockwork_model::array::{COLUMN_PREFIX, differs_between_tasks, fill_text, with_literal_braces};
use flockwork_model::spec::Spec;

use super::lines::not_blank;

/// Refuses tasks in one directory that keep files with the same names: each would get those of the others.
pub(super) fn check_outputs(template: &Spec) -> Result<(), Failure> {
    let is_shared = |dir: &String| template.cwd_optional || !differs_between_tasks(dir);
    let shares_dir = template.image.is_none() && template.cwd.as_ref().is_some_and(is_shared);
    let Some(pattern) = template.files_out.iter().find(|pattern| shares_dir && !differs_between_tasks(pattern)) else {
        return Ok(());
    };
    let message = format!("--out {}: tasks in one directory would get each other's files", printable(pattern));
    let hint = "give each task a directory with --project, --in or --own-dir, or put {#} into the file's name";
    Err(Failure::usage(message).with_hint(hint))
}

/// Turns the `cwd` of `template` into a path in which only the placeholders of the user are replaced. It is `given` after
/// the current directory. `lines` are the inputs of the tasks.
pub(super) fn settle(template: &mut Spec, given: Option<&str>, lines: &[String]) -> Result<(), Failure> {
    let (Some(given), Some(dir)) = (given, &mut template.cwd) else { return Ok(()) };
    let starts_with_input = ["{}", "{#dir}", COLUMN_PREFIX].iter().any(|input| given.starts_with(input));
    let is_absolute = |line: &str| fill_text(given, line, "").starts_with('/');
    if Path::new(dir).is_dir() {
        // A directory with `{}` in its name exists, so the user means this one.
        *dir = with_literal_braces(dir);
    } else if starts_with_input && not_blank(lines).any(is_absolute) {
        if let Some(line) = not_blank(lines).find(|line| !is_absolute(line)) {
            return Err(Failure::usage(format!("--cwd {given}: some lines are absolute paths, but `{line}` is not"))
                .with_hint("write all lines in one way"));
        }
        *dir = format!("/{given}");
    } else {
        let own = dir.rmatch_indices("{}").take(given.matches("{}").count()).last();
        let (here, own) = dir.split_at(own.map_or(dir.len(), |(at, _)| at));
        *dir = with_literal_braces(here) + own;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled(here: &str, given: &str, lines: &[&str]) -> Option<String> {
        let mut spec = Spec { cwd: Path::new(here).join(given).to_str().map(str::to_owned), ..Spec::default() };
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        settle(&mut spec, Some(given), &lines).ok().and(spec.cwd)
    }

    #[test]
    fn only_braces_of_the_user_stay_placeholders() {
        assert_eq!(settled("/no/a{}", "s{}/{}", &["x"]).unwrap(), "/no/a{braces}/s{}/{}");
        assert_eq!(settled("/no/a{}", "s{#}", &[]).unwrap(), "/no/a{braces}/s{#}");
        let here = tempfile::tempdir().unwrap();
        std::fs::create_dir(here.path().join("s{}")).unwrap();
        assert!(settled(here.path().to_str().unwrap(), "s{}", &[]).unwrap().ends_with("/s{braces}"));
    }

    #[test]
    fn absolute_lines_start_at_the_root() {
        assert_eq!(settled("/no", "{}/src", &["/a", "", "/b"]).unwrap(), "/{}/src");
        assert_eq!(settled("/no", "out/{}", &["/a"]).unwrap(), "/no/out/{}");
        assert_eq!(settled("/no", "{}", &["/a", "b"]), None);
    }
}
