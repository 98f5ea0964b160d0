//! Chooses the title and the attempt that stand for a job.
//!
//! Nodes apply these rules to records, and the command line applies them to the answers of nodes.

use super::array::COLUMN_PREFIX;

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
            (None, _) => command.join(" "),
        };
        let title = if title.contains(COLUMN_PREFIX) { title.replace(COLUMN_PREFIX, "{") } else { title };
        if title.len() <= MAX_TITLE_BYTES {
            title
        } else {
            format!("{}…", &title[..title.floor_char_boundary(MAX_TITLE_BYTES)])
        }
    }
}

/// Returns the attempt that describes a job best: the first that succeeded, else the current one, else the last one.
/// `order` sorts the attempts from old to new.
pub fn representative_attempt<A, K: Ord>(
    succeeded: impl Iterator<Item = A>,
    order: impl FnMut(&A) -> K,
    current: impl FnOnce() -> Option<A>,
    last: impl FnOnce() -> Option<A>,
) -> Option<A> {
    succeeded.min_by_key(order).or_else(current).or_else(last)
}
