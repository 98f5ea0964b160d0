//! Defines the two kinds of time that the protocol uses, and reads and writes durations.
//!
//! - A [`Moment`] is monotonic and belongs to one process. All timeouts use it.
//! - A [`Timestamp`] is wall time, which can be wrong by hours. It is shown to users, and decides when schedules begin
//!   their runs and when records expire.
//! - Callers pass the time in. No code in `model` or `protocol` reads a clock.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The maximum of every duration in a spec: 100 years. The limit keeps sums of durations in range.
pub const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// A point of the monotonic clock, relative to the start of this process or simulation.
///
/// [`START`](Self::START) is far above zero, so that moments before the start can be represented too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(
    /// Nanoseconds. They suffice for 500 years and take half the memory of a `Duration`.
    u64,
);

impl Default for Moment {
    fn default() -> Self {
        Self::START
    }
}

impl Moment {
    /// The start of the process: ten years after zero.
    pub const START: Self = Self(10 * 365 * 24 * 3_600 * 1_000_000_000);

    /// The moment at which the process had run for `since_start`.
    pub fn from_start(since_start: Duration) -> Self {
        Self::START + since_start
    }

    /// How long the process had run at this moment.
    pub fn since_start(self) -> Duration {
        self.since(Self::START)
    }

    /// Rounds down to a multiple of 65.536 µs, which takes six bytes instead of eight.
    pub fn to_coarse(self) -> CoarseMoment {
        let [a, b, c, d, e, f, _, _] = self.0.to_be_bytes();
        CoarseMoment([a, b, c, d, e, f])
    }

    /// The time from `earlier` to this moment. Zero if `earlier` is the later one.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A [`Moment`] that is rounded down to a multiple of 65.536 µs. It takes six bytes instead of eight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoarseMoment([u8; 6]);

impl CoarseMoment {
    /// The greatest value.
    pub const LAST: Self = Self([u8::MAX; 6]);

    /// Converts back to a [`Moment`].
    pub fn moment(self) -> Moment {
        let [a, b, c, d, e, f] = self.0;
        Moment(u64::from_be_bytes([a, b, c, d, e, f, 0, 0]))
    }

    /// The next greater value.
    pub fn after(self) -> Self {
        Moment(self.moment().0.saturating_add(1 << 16)).to_coarse()
    }
}

/// Converts a duration to nanoseconds, at most `u64::MAX`.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, after: Duration) -> Self {
        Self(self.0.saturating_add(nanos(after)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Self;

    fn sub(self, before: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(before)))
    }
}

/// Wall time, in milliseconds since 1970. As text, it is RFC 3339.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Milliseconds since 1970.
    pub fn unix_ms(self) -> u64 {
        self.0
    }

    /// The number of full hours since 1970.
    pub fn hour(self) -> u32 {
        u32::try_from(self.0 / 3_600_000).unwrap_or(u32::MAX)
    }

    /// The time from `earlier` to this timestamp. Zero if `earlier` is the later one, for example because clocks
    /// differ.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, after: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(after.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl Timestamp {
    /// Creates a timestamp from the seconds since 1970.
    pub fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1_000))
    }

    /// The number of full seconds since 1970, at most `u32::MAX`. This is enough until 2106.
    pub fn to_secs(self) -> u32 {
        u32::try_from(self.0 / 1_000).unwrap_or(u32::MAX)
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    fn sub(self, before: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(before.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match i64::try_from(self.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()) {
            Some(time) => write!(f, "{time:.3}"),
            None => write!(f, "{}ms", self.0),
        }
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return u64::deserialize(deserializer).map(Self);
        }
        let text = String::deserialize(deserializer)?;
        let time: jiff::Timestamp = text.parse().map_err(de::Error::custom)?;
        u64::try_from(time.as_millisecond()).map(Self).map_err(|_| de::Error::custom("must be in 1970 or later"))
    }
}

/// The time of both clocks at one instant. Functions that depend on time take it as an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// The monotonic time, for timeouts.
    pub moment: Moment,
    /// The wall time, for users, schedules and expiry times.
    pub wall: Timestamp,
}

impl Now {
    /// The wall time of an earlier moment, computed from the present time of the wall clock.
    pub fn wall_at(self, earlier: Moment) -> Timestamp {
        let ago = u64::try_from(self.moment.since(earlier).as_millis()).unwrap_or(u64::MAX);
        Timestamp(self.wall.0.saturating_sub(ago))
    }
}

/// Reads and writes a duration as a field: `#[serde(with = "time::duration")]`.
///
/// - JSON and settings: text such as "1m30s", or a number of seconds.
/// - Wire and disk: milliseconds, or seconds and nanoseconds if the milliseconds are not whole.
///
/// Nothing is rounded, because all nodes must have equal values.
pub mod duration {
    use jiff::SpanRelativeTo;
    use jiff::fmt::friendly::SpanParser;

    use super::{Deserialize, Deserializer, Duration, Serialize, Serializer, de, fmt};

    /// September 2001. As a period, so many seconds would be over 30 years, so a user who writes more means a Unix time.
    pub const MIN_UNIX_SECONDS: f64 = 1e9;

    /// 365.25 days.
    const YEAR: Duration = Duration::from_secs(31_557_600);
    /// 30.44 days.
    const MONTH: Duration = Duration::from_secs(2_630_016);
    const DAY: Duration = Duration::from_hours(24);

    /// The units that [`format()`] writes.
    const UNITS: [(&str, Duration); 9] = [
        ("year", YEAR),
        ("month", MONTH),
        ("day", DAY),
        ("h", Duration::from_hours(1)),
        ("m", Duration::from_mins(1)),
        ("s", Duration::from_secs(1)),
        ("ms", Duration::from_millis(1)),
        ("us", Duration::from_micros(1)),
        ("ns", Duration::from_nanos(1)),
    ];

    /// Returns text such as "2days 1h 30m", which [`parse`] reads exactly.
    ///
    /// This text is stored, and programs read it, so it must not change. No printer of jiff writes both "days" and "h".
    pub fn format(duration: Duration) -> String {
        let mut rest = duration.as_nanos();
        let mut terms = Vec::new();
        for (unit, length) in UNITS {
            let count = rest / length.as_nanos();
            rest %= length.as_nanos();
            if count > 0 {
                let plural = if count > 1 && length >= DAY { "s" } else { "" };
                terms.push(format!("{count}{unit}{plural}"));
            }
        }
        if terms.is_empty() { "0s".to_owned() } else { terms.join(" ") }
    }

    /// Writes `duration`.
    pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(&format(*duration))
        } else if duration.subsec_nanos().is_multiple_of(1_000_000)
            && let Ok(ms) = u64::try_from(duration.as_millis())
        {
            ms.serialize(serializer)
        } else {
            (duration.as_secs(), duration.subsec_nanos()).serialize(serializer)
        }
    }

    /// Reads a duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(Visitor)
        } else {
            deserializer.deserialize_any(NumberVisitor)
        }
    }

    /// Parses "1m30s", "90", "1.5", "01:30:00" or "1H30M".
    ///
    /// # Errors
    /// The text is not a duration, or its only unit in upper case is `M`, as in "30M". The message gives examples.
    pub fn parse(text: &str) -> Result<Duration, String> {
        if let Ok(seconds) = text.parse::<f64>() {
            return from_seconds(seconds);
        }
        let months = text.replace('M', "months");
        if months != text && from_terms(&months).is_some() {
            let minutes = text.replace('M', "m");
            return Err(format!("`{text}` can mean minutes or months: write {minutes} or {months}"));
        }
        from_terms(&text.to_ascii_lowercase()).or_else(|| from_clock(text)).ok_or_else(|| {
            format!("`{text}` is not a duration: write \"1m30s\", \"500ms\", \"01:30:00\" or a number of seconds")
        })
    }

    /// Adds up terms such as "1.5d" and "30 min".
    ///
    /// jiff cannot read the whole text, because it refuses a fraction of a day, and a smaller unit before a larger one.
    fn from_terms(text: &str) -> Option<Duration> {
        let mut sum = Duration::ZERO;
        let mut rest = text.trim_start();
        loop {
            let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
            let tail = tail.trim_start();
            let (unit, tail) = tail.split_at(tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len()));
            sum = sum.checked_add(multiply(number, length_of(unit)?)?)?;
            rest = tail.trim_start();
            if rest.is_empty() {
                return Some(sum);
            }
        }
    }

    /// Returns the length of a unit in any spelling, such as "h", "hrs" or "hour".
    fn length_of(unit: &str) -> Option<Duration> {
        let span = SpanParser::new().parse_span(format!("1{unit}")).ok()?;
        // For jiff, the length of these two depends on a date.
        match (span.get_years(), span.get_months()) {
            (1, _) => Some(YEAR),
            (_, 1) => Some(MONTH),
            _ => Some(span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.unsigned_abs()),
        }
    }

    /// Multiplies `unit` by a decimal number, without the rounding of a float. `None` if the nanoseconds are not whole.
    fn multiply(number: &str, unit: Duration) -> Option<Duration> {
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(unit.as_nanos())?;
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        let nanos = scaled / scale;
        (scaled.is_multiple_of(scale) && nanos <= Duration::MAX.as_nanos()).then(|| Duration::from_nanos_u128(nanos))
    }

    /// Reads `HOURS:MM:SS`. Two parts could also be minutes and seconds, so they are refused.
    fn from_clock(text: &str) -> Option<Duration> {
        let parts: Vec<u32> = text.split(':').map(|part| part.parse().ok()).collect::<Option<_>>()?;
        let [hours, minutes @ ..60, seconds @ ..60] = parts[..] else { return None };
        Some(Duration::from_secs(u64::from(hours) * 3_600 + u64::from(minutes * 60 + seconds)))
    }

    fn from_seconds(seconds: f64) -> Result<Duration, String> {
        Duration::try_from_secs_f64(seconds)
            .map_err(|_| format!("{seconds} is not a duration: it must be zero or more, in seconds"))
    }

    /// Reads the encoding that [`serialize`] uses on the wire and on disk.
    struct NumberVisitor;

    impl<'de> de::Visitor<'de> for NumberVisitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("milliseconds, or seconds and nanoseconds")
        }

        fn visit_u64<E: de::Error>(self, ms: u64) -> Result<Duration, E> {
            Ok(Duration::from_millis(ms))
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, mut parts: A) -> Result<Duration, A::Error> {
            let missing = |at| de::Error::invalid_length(at, &self);
            let secs: u64 = parts.next_element()?.ok_or_else(|| missing(0))?;
            let nanos: u32 = parts.next_element()?.ok_or_else(|| missing(1))?;
            // `Duration::new` would panic if the sum were too large.
            let whole = Duration::from_secs(secs).checked_add(Duration::from_nanos(nanos.into()));
            whole.ok_or_else(|| de::Error::custom("the duration is too long"))
        }
    }

    struct Visitor;

    impl de::Visitor<'_> for Visitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration: \"1m30s\" or a number of seconds")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
            parse(text).map_err(E::custom)
        }

        fn visit_u64<E: de::Error>(self, seconds: u64) -> Result<Duration, E> {
            Ok(Duration::from_secs(seconds))
        }

        fn visit_i64<E: de::Error>(self, seconds: i64) -> Result<Duration, E> {
            from_seconds(seconds as f64).map_err(E::custom)
        }

        fn visit_f64<E: de::Error>(self, seconds: f64) -> Result<Duration, E> {
            from_seconds(seconds).map_err(E::custom)
        }
    }

    /// The same for an optional field: `#[serde(default, with = "time::duration::option")]`.
    pub mod option {
        use super::{Deserialize, Deserializer, Duration, Serializer};

        #[derive(Deserialize)]
        struct Wrapped(#[serde(with = "super")] Duration);

        /// Writes the duration, or null.
        pub fn serialize<S: Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
            match duration {
                Some(duration) => super::serialize(duration, serializer),
                None => serializer.serialize_none(),
            }
        }

        /// Reads a duration, or null.
        pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
            Ok(Option::<Wrapped>::deserialize(deserializer)?.map(|wrapped| wrapped.0))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_and_refuses_negative_ones() {
        assert_eq!(duration::parse("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration::parse("1.5"), Ok(Duration::from_millis(1_500)));
        for text in ["01:30:00", "1H30M", "1.5H", "90MIN"] {
            assert_eq!(duration::parse(text), Ok(Duration::from_secs(5_400)), "{text}");
        }
        assert!(duration::parse("1:30").is_err() && duration::parse("1:60:00").is_err());
        assert!(duration::parse("-1").is_err());
        assert!(duration::parse("soon").is_err());
        assert!(duration::parse("NaN").is_err());
        assert!(duration::parse("1e300").is_err());
        assert!(duration::parse("18446744073709551615s 1000000000ns").is_err());
    }

    #[test]
    fn each_spelling_of_a_unit_keeps_its_length() {
        for (spellings, nanos) in [
            ("nanos nsec ns", 1),
            ("usec us µs", 1_000),
            ("millis msec ms", 1_000_000),
            ("seconds second secs sec s", 1_000_000_000),
            ("minutes minute mins min m", 60_000_000_000),
            ("hours hour hrs hr h", 3_600_000_000_000),
            ("days day d", 86_400_000_000_000),
            ("weeks week wks wk w", 604_800_000_000_000),
            ("months month", 2_630_016_000_000_000),
            ("years year yrs yr y", 31_557_600_000_000_000),
        ] {
            for unit in spellings.split(' ') {
                assert_eq!(duration::parse(&format!("3{unit}")), Ok(Duration::from_nanos(3 * nanos)), "{unit}");
            }
        }
    }

    #[test]
    fn terms_have_any_order_and_any_of_them_a_fraction() {
        for text in ["1.5d", "12h 1day", "12h1d", " 0.5 d 24 h ", "18h 18h"] {
            assert_eq!(duration::parse(text), Ok(Duration::from_hours(36)), "{text}");
        }
        for text in ["", " ", "h", "1h 30", "-1h", "+1h", "1h ago", "1,5h", "1.2.3h", "1.5ns", "P1D", "1 parsec"] {
            assert!(duration::parse(text).is_err(), "{text}");
        }
        assert_eq!(duration::parse("30M"), Err("`30M` can mean minutes or months: write 30m or 30months".into()));
    }

    #[test]
    fn text_of_a_duration_stays_as_earlier_releases_wrote_it() {
        for (duration, text) in [
            (Duration::ZERO, "0s"),
            (Duration::from_millis(90_500), "1m 30s 500ms"),
            (Duration::from_hours(24), "1day"),
            (Duration::from_hours(14 * 24), "14days"),
            (Duration::from_hours(90 * 24), "2months 29days 2h 52m 48s"),
            (Duration::new(31_557_600 + 2_630_016, 2_003), "1year 1month 2us 3ns"),
            (Duration::MAX, "584542046090years 7months 15days 17h 5m 3s 999ms 999us 999ns"),
        ] {
            assert_eq!(duration::format(duration), text);
            assert_eq!(duration::parse(text), Ok(duration));
        }
    }

    #[test]
    fn durations_keep_their_nanoseconds_on_the_wire() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Wrapper(#[serde(with = "duration")] Duration);
        for nanos in [0, 1, 999_999, 1_000_000, 1_500_000_000, 1_500_000_001] {
            let value = Wrapper(Duration::from_nanos(nanos));
            let packed = rmp_serde::to_vec_named(&value).unwrap();
            assert_eq!(rmp_serde::from_slice::<Wrapper>(&packed).unwrap(), value);
        }
        let longest = rmp_serde::to_vec_named(&Wrapper(Duration::MAX)).unwrap();
        assert_eq!(rmp_serde::from_slice::<Wrapper>(&longest).unwrap(), Wrapper(Duration::MAX));
        let too_long = rmp_serde::to_vec(&(u64::MAX, u32::MAX)).unwrap();
        assert!(rmp_serde::from_slice::<Wrapper>(&too_long).is_err());
    }

    #[test]
    fn timestamp_is_rfc_3339_in_json_and_a_number_on_the_wire() {
        let time = Timestamp(1_700_000_000_123);
        assert_eq!(serde_json::to_string(&time).unwrap(), "\"2023-11-14T22:13:20.123Z\"");
        assert_eq!(serde_json::from_str::<Timestamp>("\"2023-11-14T22:13:20.123Z\"").unwrap(), time);
        let packed = rmp_serde::to_vec_named(&time).unwrap();
        assert_eq!(rmp_serde::from_slice::<Timestamp>(&packed).unwrap(), time);
    }
}
