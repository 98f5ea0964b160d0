//! Reads the values of Slurm's options: times, memory and signals.

use std::time::Duration;

use flockwork_model::resources::Memory;
use jiff::civil::{Date, DateTime, Time};
use jiff::{Span, ZonedDateTime};

/// Reads a time limit: `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`. `None` stands for no limit, as
/// a limit of zero does.
pub(super) fn time_limit(text: &str) -> Result<Option<Duration>, String> {
    if ["UNLIMITED", "INFINITE", "-1"].iter().any(|none| text.eq_ignore_ascii_case(none)) {
        return Ok(None);
    }
    let parse = || {
        let (days, rest) = match text.split_once('-') {
            Some((days, rest)) => (Some(days.parse::<u64>().ok()?), rest),
            None => (None, text),
        };
        let parts = rest.split(':').map(|part| part.parse().ok()).collect::<Option<Vec<u64>>>()?;
        // Without days, one or two parts begin with the minutes.
        let [hours, minutes, seconds] = match (days, parts.as_slice()) {
            (Some(_), [hours]) => [*hours, 0, 0],
            (Some(_), [hours, minutes]) => [*hours, *minutes, 0],
            (None, [minutes]) => [0, *minutes, 0],
            (None, [minutes, seconds]) => [0, *minutes, *seconds],
            (_, [hours, minutes, seconds]) => [*hours, *minutes, *seconds],
            _ => return None,
        };
        let hours = days.unwrap_or_default().checked_mul(24)?.checked_add(hours)?;
        hours.checked_mul(3_600)?.checked_add(minutes.checked_mul(60)?)?.checked_add(seconds).map(Duration::from_secs)
    };
    parse()
        .map(|limit| Some(limit).filter(|limit| !limit.is_zero()))
        .ok_or_else(|| "write minutes, M:S, H:M:S, D-H, D-H:M or D-H:M:S".to_owned())
}

/// Writes a duration as Slurm does: `D-HH:MM:SS`, or without days `HH:MM:SS`.
pub(super) fn clock_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    let time = format!("{hours:02}:{minutes:02}:{:02}", seconds % 60);
    if days > 0 { format!("{days}-{time}") } else { time }
}

/// Reads an amount of memory: MiB without a unit, and K, M, G or T as powers of 1,024. A `B` after the unit has no
/// effect.
pub(super) fn memory(text: &str) -> Result<Memory, String> {
    let parse = || {
        let upper = text.to_ascii_uppercase();
        let number_end = upper.find(|c: char| !c.is_ascii_digit()).unwrap_or(upper.len());
        let factor: u64 = match &upper[number_end..] {
            "K" | "KB" | "KIB" => 1 << 10,
            "" | "M" | "MB" | "MIB" => 1 << 20,
            "G" | "GB" | "GIB" => 1 << 30,
            "T" | "TB" | "TIB" => 1 << 40,
            _ => return None,
        };
        upper[..number_end].parse::<u64>().ok()?.checked_mul(factor).filter(|bytes| *bytes < 1 << 63)
    };
    parse().map(|bytes| Memory { bytes }).ok_or_else(|| "write a number and K, M, G or T, such as 4G".to_owned())
}

/// Reads the time at which a job may start, and returns how long that is after `now`.
pub(super) fn delay(text: &str, now: &ZonedDateTime) -> Result<Duration, String> {
    let wrong = || "write HH:MM, YYYY-MM-DD, YYYY-MM-DDTHH:MM or now+COUNTminutes".to_owned();
    let at = moment(text, now).ok_or_else(wrong)?;
    Ok(now.duration_until(&at).try_into().unwrap_or_default())
}

/// Reads a point in time: `now`, `now+2hours`, `now-1days`, `midnight`, `noon`, `today`, `tomorrow`, a date, a time, or
/// both. A time that has passed today is that of tomorrow.
pub(super) fn moment(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let lower = text.to_ascii_lowercase();
    if let Some(offset) = lower.strip_prefix("now") {
        return match offset.split_at_checked(1) {
            None => Some(now.clone()),
            Some(("+", offset)) => now.checked_add(span(offset)?).ok(),
            Some(("-", offset)) => now.checked_sub(span(offset)?).ok(),
            Some(_) => None,
        };
    }
    let at = |time: DateTime| time.to_zoned_datetime(now.time_zone().clone()).ok();
    let next = |time: Time| {
        let today = at(now.date().to_datetime(time))?;
        if today > *now { Some(today) } else { at(now.date().tomorrow().ok()?.to_datetime(time)) }
    };
    match lower.as_str() {
        "midnight" => return next(Time::midnight()),
        "noon" => return next(Time::constant(12, 0, 0, 0)),
        "today" => return at(now.date().to_datetime(Time::midnight())),
        "tomorrow" => return at(now.date().tomorrow().ok()?.to_datetime(Time::midnight())),
        "elevenses" => return next(Time::constant(11, 0, 0, 0)),
        "fika" => return next(Time::constant(15, 0, 0, 0)),
        "teatime" => return next(Time::constant(16, 0, 0, 0)),
        _ => {}
    }
    let compact = lower.replace(' ', "");
    if let Some(time) = ["%H:%M", "%I:%M%p", "%I:%M:%S%p"].iter().find_map(|form| Time::strptime(form, &compact).ok()) {
        return next(time);
    }
    if let Some(time) =
        ["%m/%d/%y-%H:%M:%S", "%m/%d/%y-%H:%M"].iter().find_map(|form| DateTime::strptime(form, text).ok())
    {
        return at(time);
    }
    if let Some(date) = ["%m/%d/%y", "%m.%d.%y"].iter().find_map(|form| Date::strptime(form, text).ok()) {
        return at(date.to_datetime(Time::midnight()));
    }
    if let Ok(time) = text.parse::<DateTime>() {
        return at(time);
    }
    match text.parse::<Date>() {
        Ok(date) => at(date.to_datetime(Time::midnight())),
        Err(_) => next(text.parse().ok()?),
    }
}

/// Reads `30`, `30seconds`, `5minutes`, `2hours`, `1days` or `1weeks`.
fn span(text: &str) -> Option<Span> {
    let number_end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let count: i64 = text[..number_end].parse().ok()?;
    match text[number_end..].trim_end_matches('s') {
        "" | "second" => Span::new().try_seconds(count).ok(),
        "minute" => Span::new().try_minutes(count).ok(),
        "hour" => Span::new().try_hours(count).ok(),
        "day" => Span::new().try_days(count).ok(),
        "week" => Span::new().try_weeks(count).ok(),
        _ => None,
    }
}

/// The signals that jobs can get, with their numbers on Linux.
const SIGNALS: [(&str, i32); 12] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ABRT", 6),
    ("KILL", 9),
    ("USR1", 10),
    ("USR2", 12),
    ("ALRM", 14),
    ("TERM", 15),
    ("CONT", 18),
    ("STOP", 19),
    ("TSTP", 20),
];

/// Reads a signal: `USR1`, `SIGUSR1` or `10`.
pub(super) fn signal(text: &str) -> Result<i32, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let known = SIGNALS.iter().find(|(known, number)| *known == name || number.to_string() == name);
    known.map(|(_, number)| *number).ok_or_else(|| format!("`{text}` is no signal, such as USR1"))
}

/// A signal that a job gets before its time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct EarlySignal {
    /// Number of the signal.
    pub(super) signal: i32,
    /// How many seconds before the time limit it is sent.
    pub(super) seconds_before: u64,
    /// Whether only the shell of the script gets it. Otherwise the processes that `srun` has started get it.
    pub(super) to_script: bool,
}

/// Reads `[B:]SIGNAL[@SECONDS]`.
pub(super) fn early_signal(text: &str) -> Result<EarlySignal, String> {
    // `R:` concerns reservations, which flockwork does not have.
    let prefixed = text.split_once(':').filter(|(prefix, _)| ["B", "R", "BR", "RB"].contains(prefix));
    let (rest, to_script) = prefixed.map_or((text, false), |(prefix, rest)| (rest, prefix.contains('B')));
    let (name, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let seconds_before = seconds.parse().map_err(|_| format!("`{seconds}` is no number of seconds"))?;
    Ok(EarlySignal { signal: signal(name)?, seconds_before, to_script })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_have_six_forms() {
        for (text, seconds) in
            [("5", 300), ("5:30", 330), ("2:00:01", 7_201), ("1-2", 93_600), ("1-2:30", 95_400), ("1-02:30:05", 95_405)]
        {
            assert_eq!(time_limit(text), Ok(Some(Duration::from_secs(seconds))), "{text}");
        }
        for none in ["UNLIMITED", "0", "00:00:00", "0-0", "-1"] {
            assert_eq!(time_limit(none), Ok(None), "{none}");
        }
        for wrong in ["", "x", "1:2:3:4", "-5", "1-", "5m", "99999999999999999999", "18446744073709551615"] {
            assert!(time_limit(wrong).is_err(), "{wrong}");
        }
        assert_eq!(clock_text(Duration::from_secs(95_405)), "1-02:30:05");
        assert_eq!(clock_text(Duration::from_secs(59)), "00:00:59");
    }

    #[test]
    fn memory_is_in_mebibytes_without_a_unit() {
        for (text, bytes) in [("100", 100 << 20), ("4GB", 4 << 30), ("4g", 4 << 30), ("512K", 512 << 10), ("0", 0)] {
            assert_eq!(memory(text), Ok(Memory { bytes }), "{text}");
        }
        for wrong in ["", "G", "4X", "1.5G", "-1", "99999999999T"] {
            assert!(memory(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn times_of_the_day_are_in_the_future() {
        let now: ZonedDateTime = "2026-12-23T12:00:00+01:00[Europe/Berlin]".parse().unwrap();
        for (text, seconds) in [
            ("now", 0),
            ("now+1hour", 3_600),
            ("now+90", 90),
            ("now+2days", 172_800),
            ("13:00", 3_600),
            ("11:00", 82_800),
            ("midnight", 43_200),
            ("tomorrow", 43_200),
            ("teatime", 14_400),
            ("1:30PM", 5_400),
            ("9:00", 75_600),
            ("12/24/26", 43_200),
            ("2026-12-24", 43_200),
            ("2026-12-23T12:30", 1_800),
            ("2026-12-23T12:00:05", 5),
            ("2020-01-01", 0),
        ] {
            assert_eq!(delay(text, &now), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for wrong in ["", "soon", "now*2", "now+", "now+2fortnights", "25:00", "2026-13-01"] {
            assert!(delay(wrong, &now).is_err(), "{wrong}");
        }
    }

    #[test]
    fn early_signals_name_their_receiver_and_time() {
        let signal = |signal, seconds_before, to_script| Ok(EarlySignal { signal, seconds_before, to_script });
        assert_eq!(early_signal("USR2@90"), signal(12, 90, false));
        assert_eq!(early_signal("B:SIGTERM@5"), signal(15, 5, true));
        assert_eq!(early_signal("10"), signal(10, 60, false));
        for wrong in ["", "NOPE", "USR1@", "USR1@soon", "X:USR1"] {
            assert!(early_signal(wrong).is_err(), "{wrong}");
        }
    }
}
