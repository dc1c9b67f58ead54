//! Reads values on the command line that several subcommands take.

use std::time::Duration;

use litefs_py_config::{UnitError, parse_duration};

pub fn duration(text: &str) -> Result<Duration, UnitError> {
    parse_duration(text)
}
