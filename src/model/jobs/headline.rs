//! Chooses the title that stands for a job.
//!
//! Nodes apply this rule to records, and the command line applies it to the answers of nodes.

use super::array::COLUMN_PREFIX;
use super::array::shown_line::as_typed;

/// Longer titles are cut.
const MAX_TITLE_BYTES: usize = 1 << 10;

/// The fields of a spec from which its title comes.
#[derive(Debug, Clone, Copy)]
pub struct TitleParts<'a> {
    /// The field `name`.
    pub name: Option<&'a str>,
    /// The field `handler`.
    pub handler: Option<&'a str>,
    /// The field `image`.
    pub image: Option<&'a str>,
    /// The number of steps of a flow.
    pub steps: usize,
}

impl TitleParts<'_> {
    /// Returns the name, else the handler, the number of steps, the command or the image. A title is cut after 1,024
    /// bytes.
    pub fn title(self, command: &[impl std::borrow::Borrow<str>]) -> String {
        let title = match (self.name.or(self.handler), self.image) {
            (Some(name), _) => name.to_owned(),
            (None, None) if self.steps > 0 => format!("flow of {} steps", self.steps),
            (None, Some(image)) if command.is_empty() => image.to_owned(),
            (None, _) => as_typed(command, MAX_TITLE_BYTES).unwrap_or_else(|| command.join(" ")),
        };
        let title = if title.contains(COLUMN_PREFIX) { title.replace(COLUMN_PREFIX, "{") } else { title };
        if title.len() <= MAX_TITLE_BYTES {
            title
        } else {
            format!("{}…", &title[..title.floor_char_boundary(MAX_TITLE_BYTES)])
        }
    }
}
