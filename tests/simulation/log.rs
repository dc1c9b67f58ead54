//! Prints what the nodes and the simulation log, with `--verbose`.
//!
//! Every run evaluates the fields of its events, which may take locks, and only their printing is optional. The subscribers
//! of `tracing-subscriber` would also change a seed's course, because they draw random numbers for their hash tables.

use std::fmt::{Debug, Write};

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::os::threads::{self, machine};

pub fn begin(is_printed: bool) {
    tracing::subscriber::set_global_default(Log { is_printed }).unwrap();
}

struct Log {
    is_printed: bool,
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        if !self.is_printed {
            return;
        }
        let seconds = machine().now as f64 / 1e9;
        let level = event.metadata().level();
        let target = event.metadata().target();
        let mut line = format!("{seconds:.6} n{} {level} {target}:", threads::node());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        crate::say(&line);
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
