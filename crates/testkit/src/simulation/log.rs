//! Optional logging of simulated nodes to a file. It has its own `tracing` subscriber, because one
//! that creates hash maps would consume seeded randomness and change the run.

use std::fmt::{Debug, Write as _};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// The virtual time in ms, and the index of the node that is running.
static CONTEXT: Mutex<Option<(i64, usize)>> = Mutex::new(None);

/// Sets the virtual time in ms and the index of the node with which the following lines begin.
pub fn set_log_context(time: i64, node: usize) {
    *CONTEXT.lock() = Some((time, node));
}

struct FileSubscriber {
    file: Mutex<File>,
    level: Level,
}

/// Writes the log events of `level` and above to the file `log` in `dir`.
pub(super) fn init_logging(dir: &Path, level: &str) {
    let level = level
        .parse()
        .expect("ISOBAR_SIM_LOG is a level: error, warn, info, debug or trace");
    let file = Mutex::new(File::create(dir.join("log")).expect("a log file"));
    tracing::subscriber::set_global_default(FileSubscriber { file, level })
        .expect("no other subscriber is installed");
}

/// A log line that is being formatted.
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string does not fail.
        let _ = write!(self.0, " {}={value:?}", field.name());
    }
}

impl Subscriber for FileSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // openraft logs each heartbeat at the level `info`.
        let is_noise = *metadata.level() == Level::INFO
            && self.level == Level::INFO
            && metadata.target().starts_with("openraft");
        *metadata.level() <= self.level && !is_noise
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let context = (CONTEXT.lock())
            .map(|(time, node)| format!("{} n{node} ", super::format_elapsed(time)));
        let mut line = Line(format!(
            "{}{} {}",
            context.unwrap_or_default(),
            event.metadata().level(),
            event.metadata().target()
        ));
        event.record(&mut line);
        writeln!(self.file.lock(), "{}", line.0).expect("the log file is writable");
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
