//! `litefs-py init` sets up the first node of a new cluster, which can start with the data of a backup.
//!
//! The nodes talk over mutual TLS, with certificates from the cluster's own CA. [`found_cluster`] creates that CA, and
//! writes the certificates and the configuration file through [`NodeSetup`]. It does not start the node. The unattended
//! set-ups (`apply-seed` and `serve`) call it too.

use std::path::PathBuf;

use super::node_setup::{NodeSetup, PemFile, certificate_failure};
use crate::backup::new_cluster::RestoreArgs;
use crate::config_file::check_with_overrides;
use crate::output::{eprint_line, print};
use crate::{Exit, Failure};
use litefs_py_base::member_address::Reach;
use litefs_py_mesh::{Ca, new_key_and_request};
use litefs_py_node::{DataDirectory, DataDirectoryError};

/// The arguments of `litefs-py init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// The cluster's name: lower-case letters, digits and hyphens.
    #[arg(long)]
    cluster: String,
    // It is accepted only so that old scripts keep working.
    /// It has no effect, and causes a warning.
    #[arg(long)]
    flat: bool,
    #[command(flatten)]
    setup: NodeSetup,
    #[command(flatten)]
    backup: RestoreArgs,
}

/// Sets up a cluster of one node, which others can join.
pub fn init(args: &InitArgs) -> Result<(), Failure> {
    if args.flat {
        warn_of_flat();
    }
    let ca_key = found_cluster(&args.setup, &args.cluster, &args.backup)?;
    print(&format!(
        "{} is written. Start the node (systemctl start litefs-py, or litefs-py node), then let others \
         in with litefs-py token create.\nThe CA's key is in {}: once the node has run, move it to a \
         safe place and remove the setting mesh.tls.ca_key.\n",
        args.setup.config.display(),
        ca_key.display(),
    ))
}

/// Warns that the option `--flat` is accepted but ignored.
pub fn warn_of_flat() {
    eprint_line(
        "warning: --flat has no effect; the mount also holds directories and ordinary files",
    );
}

/// Sets this machine up as the only node of a new cluster, with the data of a backup if `backup` names one. Returns the
/// path of the CA's key.
pub fn found_cluster(
    setup: &NodeSetup,
    cluster: &str,
    backup: &RestoreArgs,
) -> Result<PathBuf, Failure> {
    // The founder is node 1, and the only member.
    let mut config = setup.build_config(cluster, 1, vec![setup.member(1)], setup.engine)?;
    config.bootstrap = true;
    let data_dir = &config.data_dir;
    let failed = |error: DataDirectoryError| {
        let exit =
            if matches!(error, DataDirectoryError::InUse(_)) { Exit::TryAgain } else { Exit::Io };
        Failure::new(exit, error.to_string())
    };
    // Check and prepare everything, without changing the machine yet.
    if let Some((cluster, node)) = DataDirectory::read_owner(data_dir).map_err(failed)?
        && !setup.replace
    {
        let why = format!(
            "{} holds the data of node {node} of the cluster {cluster:?}; nothing was changed. To continue with \
             it, put back the configuration and the certificates of that node; --replace sets the data aside",
            data_dir.display()
        );
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    let tls = config.mesh.tls.clone();
    let ca_key = tls.ca.with_file_name("ca.key");
    let ca = Ca::create(cluster).map_err(|error| certificate_failure(&error))?;
    let (key_pem, request) = new_key_and_request().map_err(|error| certificate_failure(&error))?;
    let (chain_pem, _) = ca
        .sign(&setup.name, &request, tls.validity)
        .map_err(|error| certificate_failure(&error))?;
    // This is `None` unless the cluster starts from a backup.
    let restored = backup.download(&check_with_overrides(&setup.config, &config)?)?;
    // The old data is moved aside as late as possible: from here on, only the disk can fail.
    let old_data = DataDirectory::set_aside_for_new_cluster(data_dir).map_err(failed)?;
    if let Some(old_data) = old_data {
        eprint_line(&format!("the old data is kept in {}", old_data.display()));
    }
    if let Some(restored) = restored {
        restored.install(&config)?;
    }
    if Reach::for_address(&setup.address) == Reach::ThisMachine {
        eprint_line(&format!(
            "{} is reached from this machine alone: nodes on other machines cannot join (litefs-py member \
             address changes it)",
            setup.address
        ));
    }
    setup.write(
        &mut config,
        &[
            PemFile::key(ca_key.clone(), ca.key_pem()),
            PemFile::certificate(tls.ca.clone(), ca.certificate_pem().to_owned()),
            PemFile::key(tls.key.clone(), key_pem),
            PemFile::certificate(tls.cert.clone(), chain_pem),
        ],
        Some(ca_key.clone()),
    )?;
    Ok(ca_key)
}
