//! Lets the nodes of a `litefs-py dev` cluster stand in for machines that run applications.
//!
//! The nodes share one machine, which has neither systemd nor root to offer. So an application is a command of the
//! user who runs the cluster, and each node has its installations in its own directory.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::error::Error;
use litefs_py_guard::error::failed;
use litefs_py_guard::{GuardError, Options};

const LOOPBACK: &str = "127.0.0.1";

/// One node of a `dev` cluster.
pub struct DevMachine {
    pub data_dir: PathBuf,
    pub mount: PathBuf,
    /// The directory of its installations.
    pub installations: PathBuf,
    /// The output of its `litefs-py app serve`.
    pub agent_log: PathBuf,
    /// The mounts of all nodes.
    pub mounts: Vec<PathBuf>,
}

impl DevMachine {
    /// Fails unless the current user owns the cluster. Only the owner may approve a definition, so that nobody else
    /// runs code as that user. Root is refused too, because the node could not read the approval that root has written.
    pub fn check_user(&self) -> Result<(), Error> {
        let owner = self.data_dir.metadata().map_err(failed("open", &self.data_dir))?.uid();
        if owner == rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        let why = format!(
            "the applications of this dev cluster run as the user {owner}, who owns it; run this as that user"
        );
        Err(Error::NoPermission(why))
    }

    /// Replaces the path of any node's mount in `word` by this node's. Real machines all have their mounts at the same
    /// path.
    fn with_own_mount(&self, word: &str) -> String {
        let own = &self.mount;
        self.mounts.iter().fold(word.to_owned(), |word, mount| {
            word.replace(&*mount.to_string_lossy(), &own.to_string_lossy())
        })
    }

    /// Replaces 127.0.0.1 in `word` by a loopback address of this node's own. Real machines each have their own
    /// interface.
    fn with_own_loopback(&self, word: &str) -> String {
        let position = self.mounts.iter().position(|mount| *mount == self.mount).unwrap_or(0);
        word.replace(LOOPBACK, &format!("127.0.2.{}", position + 1))
    }

    /// The options and the command of an application for this node. Fails if they need real machines.
    pub fn adapt(
        &self,
        options: &Options,
        command: &[String],
    ) -> Result<(Options, Vec<OsString>), Error> {
        // These would change the one machine that all nodes share.
        let of_real_machines = [
            ("compose", !options.compose.is_empty()),
            ("unit", !options.unit.is_empty()),
            ("replicate", !options.replicate.is_empty()),
            ("address", options.address.is_some()),
        ];
        if let Some((option, _)) = of_real_machines.iter().find(|(_, is_given)| *is_given) {
            let why = format!(
                "--{option} needs real machines, and the nodes of a dev cluster share this one; give a command after --, \
                 with --listen and --to for its port"
            );
            return Err(Error::Usage(why));
        }
        let mut texts = options.texts()?;
        let names_loopback = |word: &String| word.contains(LOOPBACK);
        let can_be_apart =
            |to: &Vec<String>| to.iter().all(names_loopback) && command.iter().any(names_loopback);
        if options.every_machine && !texts.get("to").is_none_or(can_be_apart) {
            return Err(Error::Usage(format!(
                "the instances of a dev cluster share this machine, so each gets its own address in place of {LOOPBACK}; \
                 name that in --to and in the command"
            )));
        }
        let adapt = |word: &str| {
            let word = self.with_own_mount(word);
            if options.every_machine { self.with_own_loopback(&word) } else { word }
        };
        for (_, values) in texts.iter_mut().filter(|(name, _)| *name != "listen") {
            *values = values.iter().map(|value| adapt(value)).collect();
        }
        Ok((Options::from_texts(&texts)?, command.iter().map(|word| adapt(word).into()).collect()))
    }

    /// Fails if an address is in use. The guards of the nodes share their ports with each other, so they would not notice
    /// that another cluster has one.
    pub fn check_unused(address: SocketAddr) -> Result<(), Error> {
        match TcpListener::bind(address) {
            // On a machine without IPv6, a guard falls back to IPv4.
            Err(source) if source.raw_os_error() != Some(libc::EAFNOSUPPORT) => {
                Err(GuardError::Listen { address, source }.into())
            }
            _ => Ok(()),
        }
    }
}
