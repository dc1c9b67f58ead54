//! `litefs-py upgrade`: upgrades this machine's operating system, one machine of the cluster at a time.
//!
//! While a machine has its turn, it keeps an [`UpgradeClaim`] with the stage of the upgrade in its node's data
//! directory, and the other machines wait. The claim outlives a reboot and a failure. [`run`] reads it, and decides
//! whether to begin an upgrade, to finish one after its reboot, or to end a failed one. The steps themselves are in
//! [`Machine`].

mod machine;

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::config_file::load_config;
use crate::output::print;
use crate::target::NodeArgs;
use crate::{CONFIG_PATH, Exit, Failure, file_failure};
use litefs_py_base::engine::UpgradeStage;
use litefs_py_base::upgrade::UpgradeClaim;
use litefs_py_config::parse_duration;
use machine::Machine;

/// The default upgrade script on Debian and Ubuntu.
///
/// It first completes an interrupted run of dpkg, and keeps the configuration files that the administrator has changed.
/// `apt-get update` does not wait for the lock that apt's daily job may hold, so it is repeated.
const APT: &str = "\
    export DEBIAN_FRONTEND=noninteractive
    if [ -n \"$(ls /var/lib/dpkg/updates)\" ]; then dpkg --force-confdef --force-confold --configure --pending; fi
    update() { apt-get update -o APT::Update::Error-Mode=any; }
    update || { sleep 10; update; } || { sleep 60; update; } || exit
    apt-get dist-upgrade --yes -o DPkg::Lock::Timeout=600 \
        -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold";

/// The arguments of `litefs-py upgrade`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Reboot after the command. The next machine begins when this one serves again.
    #[arg(long)]
    reboot: bool,
    /// Give up when one step takes longer, such as the upgrade of another machine. The command itself has no limit.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    /// Run no command, but end an upgrade of this machine that has failed or was interrupted.
    #[arg(long, conflicts_with_all = ["reboot", "command"])]
    finish: bool,
    /// Continues an upgrade after its reboot.
    #[arg(long, hide = true)]
    after_reboot: bool,
    /// The configuration file of this machine's node.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    config: PathBuf,
    /// The command that upgrades the system. By default, it is apt-get's update and dist-upgrade, and on NixOS
    /// `nixos-rebuild switch --upgrade`.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Returns the command that the user has given, or else the default for this system.
fn command(given: &[OsString]) -> Result<Command, Failure> {
    let words: Vec<OsString> = if !given.is_empty() {
        given.to_vec()
    } else if Path::new("/etc/NIXOS").exists() {
        ["nixos-rebuild", "switch", "--upgrade"].map(Into::into).into()
    } else if Path::new("/usr/bin/apt-get").exists() {
        ["sh", "-c", APT].map(Into::into).into()
    } else {
        return Err(Failure::new(
            Exit::Usage,
            "give the command that upgrades this system, after --",
        ));
    };
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    Ok(command)
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = load_config(&args.config)?;
    // This file lock only keeps a second command on this machine out. Other machines are kept out by the claim.
    let path = config.data_dir.join("upgrade.lock");
    let lock = match File::create(&path) {
        // The node has never run.
        Err(_) if args.after_reboot && !config.data_dir.exists() => return Ok(()),
        lock => lock.map_err(|error| file_failure("create", &path, &error))?,
    };
    match lock.try_lock() {
        Ok(()) => {}
        // The upgrade command may itself start the service that passes `--after-reboot`, while the first process has
        // the lock.
        Err(TryLockError::WouldBlock) if args.after_reboot => return Ok(()),
        Err(TryLockError::WouldBlock) => {
            return Err(Failure::new(
                Exit::TryAgain,
                "litefs-py upgrade is already running on this machine",
            ));
        }
        Err(TryLockError::Error(error)) => return Err(file_failure("lock", &path, &error)),
    }
    let machine = Machine {
        name: config.node.name,
        data_dir: config.data_dir,
        target: NodeArgs::for_config(&litefs_py_guard::normalize(&args.config)),
        timeout: args.timeout,
    };
    let mut stored_claim =
        UpgradeClaim::read(&machine.data_dir).map_err(|error| machine.claim_failure(&error))?;
    // An interrupted command that was only asking for its turn has changed nothing, so its claim is dropped.
    if stored_claim.as_ref().is_some_and(|claim| claim.stage == UpgradeStage::Asking) {
        machine.remove_claim()?;
        stored_claim = None;
    }
    // The order of the arms matters. A systemd service runs this command with `--after-reboot` at every boot.
    match stored_claim {
        None if args.finish || args.after_reboot => {
            print("this machine has no unfinished upgrade\n")
        }
        // The machine went down in the middle of the upgrade, or the upgrade had failed before. The command still
        // succeeds, because a failed unit would also fail the next `nixos-rebuild switch`.
        Some(claim) if args.after_reboot && claim.stage != UpgradeStage::Rebooting => {
            machine.store_claim(&claim, UpgradeStage::Failed)?;
            print(&(UpgradeStage::Failed.describe(&machine.name) + "\n"))
        }
        // This is the planned reboot. `during_turn` marks the claim as failed if the machine does not serve again.
        Some(claim) if args.after_reboot => {
            machine.during_turn(&claim, || machine.finish(&claim, "is upgraded"))
        }
        // With `--finish`, the operator accepts the machine as it is. So the claim's list of applications that have to be
        // able to run here again is emptied.
        Some(claim) if args.finish => machine.during_turn(&claim, || {
            machine.finish(
                &UpgradeClaim { applications: Vec::new(), ..claim.clone() },
                "has given up its turn",
            )
        }),
        // Begin an upgrade, or repeat one that has failed or was interrupted.
        stored_claim => machine.upgrade(stored_claim, command(&args.command)?, args.reboot),
    }
}
