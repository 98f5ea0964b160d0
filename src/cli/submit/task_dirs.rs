//! Turns the `--cwd` of an array into an absolute path in which only the placeholders of the user are replaced.

use std::path::Path;

use flockwork::model::array::with_literal_braces;
use flockwork::model::spec::Spec;

use crate::cli::output::error::Failure;

/// Corrects the `cwd` of `template`, which is `given` after the current directory. `lines` are the inputs of the tasks.
pub(super) fn settle(template: &mut Spec, given: Option<&str>, lines: &[String]) -> Result<(), Failure> {
    let (Some(given), Some(dir)) = (given, &mut template.cwd) else { return Ok(()) };
    let lines = || lines.iter().filter(|line| !line.trim().is_empty());
    if Path::new(dir).is_dir() {
        // A directory with `{}` in its name exists, so the user means this one.
        *dir = with_literal_braces(dir);
    } else if given.starts_with("{}") && lines().any(|line| line.starts_with('/')) {
        if let Some(line) = lines().find(|line| !line.starts_with('/')) {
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
