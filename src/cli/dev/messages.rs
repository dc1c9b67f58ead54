//! Messages of the running `litefs-py dev`, on standard error.

use crate::output::tell;

pub fn say(text: &str) {
    tell(&format!("litefs-py dev: {text}"));
}
