//! The ticket with which a command proves that it can write to the node's data directory.
//!
//! Running a command in an application, offering its definition and withdrawing an approval of one all need a ticket,
//! because they decide which code runs as root. Access to the API is not enough for that, and neither is being root in
//! a container that has the API's socket.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::{hex, unhex};

const SECRET_BYTES: usize = 16;

/// An empty file with a name that nobody can guess. It is removed when it is used or dropped.
pub struct RootTicket {
    secret: String,
    path: PathBuf,
}

fn path_of(data_dir: &Path, secret: &str) -> PathBuf {
    data_dir.join(format!("exec-ticket-{secret}"))
}

impl RootTicket {
    /// Creates the ticket's file. The command then sends its [secret](Self::secret) with the request.
    pub fn issue(data_dir: &Path, random: [u8; SECRET_BYTES]) -> io::Result<Self> {
        let secret = hex(&random);
        let path = path_of(data_dir, &secret);
        File::create_new(&path)?;
        Ok(Self { secret, path })
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// Uses up the ticket with this secret, and returns whether there was one.
    pub fn redeem(data_dir: &Path, secret: &str) -> bool {
        unhex::<SECRET_BYTES>(secret).is_some()
            && fs::remove_file(path_of(data_dir, secret)).is_ok()
    }
}

impl Drop for RootTicket {
    fn drop(&mut self) {
        // It is gone if the node has redeemed it.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A guessed or a reused secret gives no access.
    #[test]
    fn only_an_issued_ticket_counts_and_only_once() {
        let data = tempfile::tempdir().unwrap();
        let ticket = RootTicket::issue(data.path(), [1; SECRET_BYTES]).unwrap();
        assert!(!RootTicket::redeem(data.path(), &hex(&[2; SECRET_BYTES])));
        assert!(!RootTicket::redeem(data.path(), ""));
        assert!(RootTicket::redeem(data.path(), ticket.secret()));
        assert!(!RootTicket::redeem(data.path(), ticket.secret()));
    }
}
