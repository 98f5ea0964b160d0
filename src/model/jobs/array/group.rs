//! A group is the arrays into which one long list was split. Their keys have a common base, so no record stores the group.

use std::time::Duration;

use crate::id::ObjectId;
use crate::spec::Spec;

/// Begins the base of the keys, if the user gave none.
pub const GROUP_KEY_PREFIX: &str = "group-";

const ID_DIGITS: usize = 12;

/// How many bytes of lines are copied each second for the sake of new counts.
const REFRESHED_BYTES_PER_SECOND: u32 = 128 << 10;

const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Whether `text` has the form of a group's id: `g` and twelve hexadecimal digits.
pub fn is_group_id(text: &str) -> bool {
    text.strip_prefix('g')
        .is_some_and(|digits| digits.len() == ID_DIGITS && digits.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Returns the number of arrays in a base that the command has generated, or 0 if it was unknown. `None` for a user's key.
pub fn planned_arrays(base: &str) -> Option<usize> {
    let (random, arrays) = base.strip_prefix(GROUP_KEY_PREFIX)?.split_once('-')?;
    let is_generated = random.len() == 16 && random.bytes().all(|digit| digit.is_ascii_hexdigit());
    if is_generated { arrays.parse().ok() } else { None }
}

/// Returns the first number in the `range` of an array.
pub fn first_number(range: &str) -> Option<u32> {
    range.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
}

/// Returns how often arrays with so many bytes of lines may be written or read, if only their counts have changed.
pub fn refresh_interval(line_bytes: usize) -> Duration {
    (Duration::from_secs(line_bytes as u64) / REFRESHED_BYTES_PER_SECOND).min(MAX_REFRESH_INTERVAL)
}

#[doc(hidden)]
impl Spec {
    /// Returns the id of the group to which this array belongs.
    pub fn group(&self) -> Option<String> {
        let array = self.array.as_ref().filter(|array| !array.lines.is_empty())?;
        let (base, part) = self.key.as_ref()?.rsplit_once('/')?;
        let is_part = planned_arrays(base).is_some() || part.parse() == Ok(first_number(array.range.as_ref()?)?);
        // Each user and each queue has its own keys.
        let scope = (base, &self.submitted_by, self.queue.as_ref().map(|queue| &queue.name));
        let hash = blake3::hash(&serde_json::to_vec(&scope).ok()?);
        is_part.then(|| format!("g{:.ID_DIGITS$}", hash.to_hex()))
    }

    /// Returns the jobs whose files this job gets.
    pub fn sources(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.files_from.values().flat_map(|job| source_group(&self.source_groups, job)).copied()
    }
}

/// Returns the jobs for which a value of `files_from` stands.
pub fn source_group<'a>(groups: &'a [Vec<ObjectId>], job: &'a ObjectId) -> &'a [ObjectId] {
    groups.iter().find(|group| group.first() == Some(job)).map_or(std::slice::from_ref(job), Vec::as_slice)
}
