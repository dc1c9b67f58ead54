//! Where the machine's `sendmail` writes. It runs within the confinement of its caller, and hands the mail over in files.

use std::path::{Path, PathBuf};

/// Each mail system with its queue, on Debian and on other distributions. Those that hand over by a socket need none.
const QUEUES: [(&str, &[&str]); 5] = [
    ("postfix", &["/var/spool/postfix", "/var/lib/postfix/queue"]),
    ("exim", &["/var/spool/exim4", "/var/spool/exim"]),
    ("dma", &["/var/spool/dma"]),
    ("sendmail", &["/var/spool/mqueue-client", "/var/spool/clientmqueue", "/var/lib/sendmail"]),
    ("nullmailer", &["/var/spool/nullmailer"]),
];

/// The `sendmail` of these systems also delivers to local users, in a child.
const DELIVERING: [&str; 2] = ["exim", "dma"];
const MAILBOXES: &str = "/var/mail";

/// The directories for a program with this name. A mail system gets none for itself, because they are its data. Blocks.
pub fn directories_for(program: &str) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for (system, queues) in QUEUES {
        if program.trim_end_matches(char::is_numeric) == system {
            continue;
        }
        all.extend(queues.iter().map(PathBuf::from));
        if DELIVERING.contains(&system) && queues.iter().any(|queue| Path::new(queue).exists()) {
            all.push(MAILBOXES.into());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_of_a_guarded_mail_server_is_its_data() {
        let queue = PathBuf::from("/var/spool/exim4");
        assert!(directories_for("apache2").contains(&queue));
        assert!(!directories_for("exim4").contains(&queue));
    }
}
