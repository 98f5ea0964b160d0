//! Measures how far the clocks of the nodes are ahead, so that a time of theirs can be compared with that of a local file.
//!
//! The clock of a laptop can be minutes behind after a suspend. `python/flockrun/node_clock.py` measures in the same way.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::header::{DATE, HeaderMap};

/// The largest lead that the answers to this command have shown.
static LEAD_SECONDS: AtomicU64 = AtomicU64::new(0);

pub(super) fn handle_answer(headers: &HeaderMap) {
    if let Some(lead) = headers.get(DATE).and_then(|date| lead_seconds(date.as_bytes(), SystemTime::now())) {
        LEAD_SECONDS.fetch_max(lead, Ordering::Relaxed);
    }
}

/// Returns the earliest time of this machine that a time of a node can mean.
pub fn to_local(time: SystemTime) -> SystemTime {
    time - Duration::from_secs(LEAD_SECONDS.load(Ordering::Relaxed))
}

/// `None` if the node is not ahead. The header has no fractions, so the result is rounded up by a second more.
fn lead_seconds(date: &[u8], now: SystemTime) -> Option<u64> {
    let seconds = DateTimeParser::new().parse_timestamp(date).ok()?.as_second();
    let of_node = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().ok()?);
    Some(of_node.duration_since(now).ok()?.as_secs() + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lead_is_rounded_up_and_an_equal_clock_has_none() {
        let lead_at = |millis| {
            lead_seconds(b"Thu, 01 Jan 1970 00:10:00 GMT", SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
        };
        assert_eq!([300_500, 600_500, 900_000].map(lead_at), [Some(301), None, None]);
    }
}
