//! Reads values on the command line that several subcommands take.

use std::time::Duration;

use litefs_py_base::config::{UnitError, parse_duration};
use litefs_py_base::{DatabaseName, NameError};

pub fn duration(text: &str) -> Result<Duration, UnitError> {
    parse_duration(text)
}

pub fn database_name(text: &str) -> Result<DatabaseName, NameError> {
    DatabaseName::of_path(text)
}
