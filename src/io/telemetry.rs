//! Sets up the log and reports panics for the program.
//!
//! - All events go to standard error: one line of text, or one JSON object.
//! - The environment variable `FLOCKWORK_LOG` selects events by level and target (`debug`, `flockwork::io=trace`, ...).
//! - Every panic is logged as an error in the same format, with its place in the code. If `RUST_BACKTRACE` is set, the
//!   backtrace is included. [`panics`] counts them for the metrics, because each panic is a defect of this program.
//! - A panic still unwinds only its task or thread.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::IsTerminal;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::journal::{Level, Stderr};
use crate::log::{error, warn};
use tracing::Subscriber;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::util::SubscriberInitExt;

/// The environment variable that selects which events are logged.
pub const FILTER_VARIABLE: &str = "FLOCKWORK_LOG";

const DEFAULT_FILTER: &str = "info";
const LAYERS: [&str; 5] =
    ["flockwork::protocol", "flockwork::io", "flockwork::node", "flockwork::api", "flockwork::cli"];

/// The format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// One line of text for each event, for people.
    #[default]
    Text,
    /// One JSON object for each event, for programs.
    Json,
}

/// Why the log could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The environment variable does not contain a valid filter.
    #[error("{FILTER_VARIABLE}={text} is not a log filter ({reason}): use levels or target=level, with commas")]
    Filter {
        /// The value of the variable.
        text: String,
        /// The error in the filter.
        reason: String,
    },
    /// Another part of this process has already set up a log.
    #[error("this process already has a log")]
    AlreadySet,
}

static PANICS: AtomicU64 = AtomicU64::new(0);

/// The number of panics since [`init`].
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// Sets up the log on standard error, and logs and counts panics from now on. Programs that use flockwork as a library
/// set up their own log instead.
///
/// # Errors
/// The filter in the environment is invalid, or the process already has a log.
pub fn init(format: LogFormat) -> Result<(), TelemetryError> {
    let text = std::env::var(FILTER_VARIABLE).unwrap_or_default();
    let colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    subscriber(format, filter(&text)?, colour, Stderr(Level::INFO))
        .try_init()
        .map_err(|_| TelemetryError::AlreadySet)?;
    std::panic::set_hook(Box::new(log_panic));
    for part in text.split(',').filter(|part| looks_mistyped(part)) {
        // The mistyped filter would hide this warning.
        let unfiltered = subscriber(format, filter(DEFAULT_FILTER)?, colour, Stderr(Level::INFO));
        tracing::subscriber::with_default(unfiltered, || {
            warn!("{part:?} in {FILTER_VARIABLE} names no level, and none of the targets {}", LAYERS.join(", "));
        });
    }
    Ok(())
}

/// The library takes any word for a target. Another target than ours is plausible only with a level, as in `hyper=debug`.
fn looks_mistyped(part: &str) -> bool {
    let target = part.trim().split(['=', '[']).next().unwrap_or_default();
    let is_ours = LAYERS.iter().any(|layer| layer.starts_with(target) || target.starts_with(layer));
    let is_foreign = part.contains('=') && !target.starts_with("flock");
    !is_ours && !is_foreign && target.parse::<LevelFilter>().is_err()
}

fn filter(text: &str) -> Result<EnvFilter, TelemetryError> {
    let text = if text.trim().is_empty() { DEFAULT_FILTER } else { text };
    EnvFilter::try_new(text)
        .map_err(|error| TelemetryError::Filter { text: text.to_owned(), reason: error.to_string() })
}

fn subscriber<W>(format: LogFormat, filter: EnvFilter, colour: bool, writer: W) -> Box<dyn Subscriber + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    // A line that cannot be written is omitted. By default, the library would report the error to standard error, which
    // has just failed, and the attempt would panic.
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).log_internal_errors(false);
    match format {
        LogFormat::Text => {
            Box::new(builder.compact().fmt_fields(debug_fn(write_field).delimited(" ")).with_ansi(colour).finish())
        }
        LogFormat::Json => Box::new(builder.json().flatten_event(true).finish()),
    }
}

/// Writes a field of the text log. Its value can come from any program that connects to the node. Control characters could
/// forge a line or control a terminal, so this function escapes them.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    match field.name() {
        "message" => {}
        "backtrace" => return write!(line, "{field}={value:?}"),
        _ => write!(line, "{field}=")?,
    }
    let write = |c: char| if c.is_control() { write!(line, "{}", c.escape_default()) } else { line.write_char(c) };
    format!("{value:?}").chars().try_for_each(write)
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    PANICS.fetch_add(1, Ordering::Relaxed);
    let place = panic.location().map_or_else(|| "an unknown location".to_owned(), ToString::to_string);
    let reason = panic.payload_as_str().unwrap_or("no message");
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("unnamed");
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| tracing::field::display(&backtrace));
    error!(reason, place, thread, backtrace, "panic");
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn logged(format: LogFormat, filter_text: &str, action: impl FnOnce()) -> String {
        let buffer = LogBuffer::default();
        let writer = buffer.clone();
        let subscriber = subscriber(format, filter(filter_text).unwrap(), false, move || writer.clone());
        tracing::subscriber::with_default(subscriber, action);
        String::from_utf8(buffer.0.lock().clone()).unwrap()
    }

    #[test]
    fn panic_is_logged_with_its_location_and_counted() {
        let before = panics();
        let text = logged(LogFormat::Json, "", || {
            let previous_hook = std::panic::take_hook();
            std::panic::set_hook(Box::new(log_panic));
            std::panic::catch_unwind(|| panic!("the {} broke", "axle")).unwrap_err();
            std::panic::set_hook(previous_hook);
        });
        assert!(panics() > before);
        let event: serde_json::Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
        assert_eq!(event["level"], "ERROR");
        assert_eq!(event["reason"], "the axle broke");
        assert!(event["place"].as_str().unwrap().contains("telemetry.rs:"));
    }

    #[test]
    fn text_log_follows_the_filter_and_has_no_colours_in_a_pipe() {
        let text = logged(LogFormat::Text, "", || {
            tracing::info!(job = 7, "claimed");
            tracing::debug!("a detail");
        });
        assert!(text.contains("claimed") && text.contains("job=7") && !text.contains("a detail"), "{text}");
        assert!(!text.contains('\u{1b}'));
        assert!(logged(LogFormat::Text, "debug", || tracing::debug!("a detail")).contains("a detail"));
    }

    #[test]
    fn error_names_the_invalid_filter() {
        let error = filter("flockwork=loud").unwrap_err().to_string();
        assert!(error.contains("FLOCKWORK_LOG=flockwork=loud"), "{error}");
    }

    #[test]
    fn mistyped_levels_and_targets_are_noticed() {
        for part in ["debg", "flockwork::protocl=trace", "flockwork:protocol=trace"] {
            assert!(looks_mistyped(part), "{part}");
        }
        for part in ["", "DEBUG", "flockwork=debug", "flockwork::io::store=trace", "hyper=debug"] {
            assert!(!looks_mistyped(part), "{part}");
        }
    }

    #[test]
    fn value_cannot_forge_a_line_of_the_text_log() {
        let text = logged(LogFormat::Text, "", || tracing::warn!(error = %"a\n\u{1b}[2J", "refused {}", "b\r"));
        assert!(text.ends_with("refused b\\r error=a\\n\\u{1b}[2J\n"), "{text}");
    }
}
