//! Exit codes of processes.

use super::guard::SILENT;

/// Explains an exit code of LiteFS to users.
pub fn explain(code: i32) -> String {
    match code {
        0 => "it stopped normally".to_owned(),
        1 => "it failed; see its last log lines for the error".to_owned(),
        2 => "it rejects its configuration; its last log lines say why".to_owned(),
        99 => {
            "a transaction that SQLite had committed could not be applied, so LiteFS gave up; its \
               databases are compared with the primary's before it continues"
                .to_owned()
        }
        SILENT => "its guard ended it, because this daemon was paused or hung".to_owned(),
        code if code > 128 => format!("signal {} ended it", code - 128),
        code => format!("exit code {code}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_explained() {
        assert!(explain(99).contains("could not be applied"));
        assert!(explain(137).contains("signal 9"));
        assert!(explain(2).contains("configuration"));
        assert!(explain(SILENT).contains("paused"));
    }
}
