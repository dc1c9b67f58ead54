//! Finds the directories that a confined service needs for sending mail. The machine's `sendmail` runs within the
//! confinement of its caller, and hands the mail over in files.

use litefs_py_base::accounts::Accounts;
use std::path::{Path, PathBuf};

/// Each mail system with its queue, on Debian and on other distributions. Those that hand over by a socket need none.
const QUEUES: [(&str, &[&str]); 5] = [
    ("postfix", &["/var/spool/postfix", "/var/lib/postfix/queue"]),
    ("exim", &["/var/spool/exim4", "/var/spool/exim"]),
    ("dma", &["/var/spool/dma"]),
    ("sendmail", &["/var/spool/mqueue-client", "/var/spool/clientmqueue", "/var/lib/sendmail"]),
    ("nullmailer", &["/var/spool/nullmailer"]),
];

const SENDMAIL: &str = "/usr/sbin/sendmail";

/// The `sendmail` of these systems also delivers to local users, in a child.
const DELIVERING: [&str; 2] = ["exim", "dma"];
const MAILBOXES: &str = "/var/mail";
const IN_HOME: [&str; 2] = ["mail", "Maildir"];
const MAILBOX_SERVERS: [&str; 3] = ["dovecot", "courier", "cyrus"];

/// Whether a name such as `exim4` or `courier-imap` belongs to this mail system.
fn is_of(name: &str, system: &str) -> bool {
    name.strip_prefix(system).is_some_and(|rest| !rest.starts_with(char::is_alphabetic))
}

fn is_mail_server(service: &str) -> bool {
    QUEUES.iter().map(|it| it.0).chain(MAILBOX_SERVERS).any(|it| is_of(service, it))
}

/// The existing mailboxes, if this service is a mail server. It writes them as their owners, so none of its lasting
/// processes shows that. This call blocks.
pub fn mailboxes_of(service: &str) -> Vec<PathBuf> {
    if !is_mail_server(service) {
        return Vec::new();
    }
    let users = Accounts::users();
    let in_homes = users.homes_of_persons().flat_map(|home| IN_HOME.map(|name| home.join(name)));
    in_homes.chain([MAILBOXES.into()]).filter(|it| it.is_dir()).collect()
}

/// The directories that a service with this name may write for sending mail. A mail server does not get those that have
/// its own data, which has to be replicated. This call blocks.
pub fn directories_for(service: &str) -> Vec<PathBuf> {
    let sendmail = Path::new(SENDMAIL).canonicalize().unwrap_or_default();
    choose(service, &sendmail.file_name().unwrap_or_default().to_string_lossy())
}

/// Like [`directories_for`]. `sendmail` is the name of the program to which [`SENDMAIL`] leads.
fn choose(service: &str, sendmail: &str) -> Vec<PathBuf> {
    let others = QUEUES.iter().filter(|it| !is_of(service, it.0));
    let has_mailboxes = is_mail_server(service);
    let delivers = !has_mailboxes && DELIVERING.iter().any(|system| is_of(sendmail, system));
    let queues = others.flat_map(|(_, queues): &(_, &[&str])| queues.iter().copied());
    queues.chain(delivers.then_some(MAILBOXES)).map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mail_server_cannot_leave_its_own_data_on_the_machine() {
        for (service, sendmail, wanted) in [
            ("apache2", "exim4", [true, true]),
            ("apache2", "sendmail", [true, false]),
            ("dovecot", "exim4", [true, false]),
            ("exim4", "exim4", [false, false]),
        ] {
            let chosen = choose(service, sendmail);
            let has = ["/var/spool/exim4", MAILBOXES].map(|it| chosen.contains(&it.into()));
            assert_eq!(has, wanted, "{service} {sendmail}");
        }
    }
}
