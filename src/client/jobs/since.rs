//! `Since` reads the option `--since` for all commands: a period, or a time in the time zone of this machine.

use std::time::Duration;

use flockwork_model::time::{Timestamp, duration};
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;

use crate::output::render::{local_date_and_time, now, span, warn};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    /// The start moves with the time, as in `ps --watch`.
    Period(Duration),
    Time(Timestamp),
}

impl Since {
    /// Also says how an ambiguous text was read.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.trim_end_matches('M').parse::<u32>().is_ok() {
            duration::parse(text)?;
        }
        let now = now();
        let since = Self::read(text, now, &TimeZone::system())
            .ok_or("write a duration such as 10m, or a time such as 18:00, yesterday or 2026-12-24T10:00")?;
        match since {
            Self::Period(period) if text.contains(':') => {
                warn(format!(
                    "--since {text} means the last {}; for a time of day, leave out the seconds",
                    span(period)
                ));
            }
            Self::Period(period) if text.contains('.') && time_of_day(&text.replace('.', ":")).is_some() => {
                let time = text.replace('.', ":");
                warn(format!("--since {text} means the last {}; for a time of day, write {time}", span(period)));
            }
            Self::Time(time) if time > now => {
                warn(format!("--since {text} means {}, which is in the future", local_date_and_time(time)));
            }
            Self::Period(_) | Self::Time(_) => {}
        }
        Ok(since)
    }

    fn read(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Self> {
        let time = unix_time(text, now).or_else(|| calendar_time(text, now, zone));
        time.map(Self::Time).or_else(|| duration::parse(text).ok().map(Self::Period))
    }

    pub fn start(self, now: Timestamp) -> Timestamp {
        match self {
            Self::Period(period) => now - period,
            Self::Time(time) => time,
        }
    }

    pub fn period(self) -> Duration {
        match self {
            Self::Period(period) => period,
            Self::Time(time) => now().since(time),
        }
    }
}

/// Reads the output of `date +%s`.
fn unix_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    let seconds: f64 = text.parse().ok()?;
    let time = Timestamp((seconds * 1_000.0) as u64);
    (seconds >= duration::MIN_UNIX_SECONDS && time <= now).then_some(time)
}

fn calendar_time(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    let now =
        jiff::Timestamp::from_millisecond(i64::try_from(now.unix_ms()).ok()?).ok()?.to_zoned_datetime(zone.clone());
    let time = match text.parse::<jiff::Timestamp>() {
        Ok(time) => time,
        Err(_) => local_time(text, now.date(), now.time())?.to_zoned_datetime(zone.clone()).ok()?.timestamp(),
    };
    u64::try_from(time.as_millisecond()).ok().map(Timestamp)
}

fn local_time(text: &str, today: Date, now: Time) -> Option<DateTime> {
    let yesterday = today.yesterday().ok()?;
    if let Some(time) = time_of_day(text) {
        return Some(if time <= now { today } else { yesterday }.to_datetime(time));
    }
    match text.split_once(' ').unwrap_or((text, "0:00")) {
        ("today", time) => Some(today.to_datetime(time_of_day(time)?)),
        ("yesterday", time) => Some(yesterday.to_datetime(time_of_day(time)?)),
        // Eight digits are a date if it is a recent one, such as 20261231.
        _ if text.parse::<u64>().is_ok() => {
            text.parse().ok().filter(|time: &DateTime| (2000..=today.year()).contains(&time.year()))
        }
        _ => text.parse().ok(),
    }
}

/// Reads `HOUR:MM`. With seconds, the text is a duration, as in all other options.
fn time_of_day(text: &str) -> Option<Time> {
    let (hour, minute) = text.split_once(':')?;
    Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_local_and_periods_keep_their_meaning() {
        let at =
            |time: &str| Timestamp(format!("{time}+02:00").parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64);
        let read = |text| Since::read(text, at("2027-01-02T09:30"), &TimeZone::fixed(jiff::tz::offset(2)));
        for (text, time) in [
            ("9:00", "2027-01-02T09:00"),
            ("18:00", "2027-01-01T18:00"),
            ("today", "2027-01-02T00:00"),
            ("yesterday 8:15", "2027-01-01T08:15"),
            ("20261231", "2026-12-31T00:00"),
            ("2026-12-24 10:00", "2026-12-24T10:00"),
            ("2026-12-24T10:00Z", "2026-12-24T12:00"),
            ("1798761600", "2027-01-01T02:00"),
        ] {
            assert_eq!(read(text), Some(Since::Time(at(time))), "{text}");
        }
        for (text, seconds) in [("18:00:00", 64_800), ("1800", 1_800), ("1h 30m", 5_400), ("30000101", 30_000_101)] {
            assert_eq!(read(text), Some(Since::Period(Duration::from_secs(seconds))), "{text}");
        }
        assert_eq!(["25:00", "yesterday noon", "2026-02-30", ""].map(read), [None; 4]);
    }
}
