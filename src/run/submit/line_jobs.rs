//! `submit --job-per-line` creates a job for each line of a file, instead of one array.
//!
//! With `--key K`, the job of line N has the key `K/N`.

use flockwork_client::output::error::Failure;
use flockwork_client::spec_check::check;
use flockwork_model::array::{fill_text, has_line};
use flockwork_model::spec::{Spec, Stdin};

use super::lines::{has_line_in_option, job_of_line};

/// Returns the standard input of the jobs, if it is text.
fn input_text(template: &Spec) -> Option<&str> {
    str::from_utf8(&template.stdin.as_ref()?.0).ok()
}

/// Returns the job for the line with this number.
pub(super) fn spec_of_line(template: &Spec, number: u32, line: String) -> Result<Spec, Failure> {
    let fill = |text: &str| fill_text(text, &line, &number.to_string());
    let mut spec = job_of_line(template, number, &line)?;
    // Only tasks get variables with their line and number.
    spec.env = template.env.iter().map(|(name, value)| (fill(name), fill(value))).collect();
    if let Some(text) = input_text(template) {
        spec.stdin = Some(Stdin(fill(text).into_bytes()));
    }
    let texts = template.command.iter().chain(template.env.values()).map(String::as_str);
    if !texts.chain(input_text(template)).any(has_line) && !has_line_in_option(template) {
        spec.command.push(line);
    }
    check(&spec)?;
    Ok(spec)
}
