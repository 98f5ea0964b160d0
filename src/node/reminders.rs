//! Decides when the node repeats a warning in its log: at growing intervals, while the cause lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::time::Moment;

/// The time after which a warning is repeated for the first time. It doubles with each repetition.
const MIN_REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum time between two repetitions.
const MAX_REMINDER_INTERVAL: Duration = Duration::from_secs(3_600);

/// The warnings whose cause still lasts, by their text.
#[derive(Debug, Default)]
pub(super) struct Reminders(BTreeMap<String, Reminder>);

#[derive(Debug)]
struct Reminder {
    due: Moment,
    interval: Duration,
}

impl Reminders {
    /// Takes all current warnings. Returns those to log now: new warnings, and those that are due again.
    pub(super) fn due<'a>(&mut self, now: Moment, warnings: &'a [String]) -> Vec<&'a str> {
        self.0.retain(|known, _| warnings.contains(known));
        let mut due = Vec::new();
        for warning in warnings {
            let reminder =
                self.0.entry(warning.clone()).or_insert(Reminder { due: now, interval: MIN_REMINDER_INTERVAL });
            if now >= reminder.due {
                due.push(warning.as_str());
                reminder.due = now + reminder.interval;
                reminder.interval = (reminder.interval * 2).min(MAX_REMINDER_INTERVAL);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_repeated_at_growing_intervals() {
        let mut reminders = Reminders::default();
        let warning = ["no seed has answered".to_owned()];
        let mut logged = Vec::new();
        for second in 0..20_000 {
            if !reminders.due(Moment::START + Duration::from_secs(second), &warning).is_empty() {
                logged.push(second);
            }
        }
        assert_eq!(logged, [0, 30, 90, 210, 450, 930, 1_890, 3_810, 7_410, 11_010, 14_610, 18_210]);
        // If the cause returns after a while, the warning counts as new.
        let later = Moment::START + Duration::from_secs(20_000);
        assert!(reminders.due(later, &[]).is_empty());
        assert_eq!(reminders.due(later, &warning), ["no seed has answered"]);
    }
}
