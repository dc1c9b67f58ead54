//! `litefs-py apply-seed`: sets up this machine from a seed, without a user. A systemd service runs it at boot.
//!
//! A *seed* is one secret file that describes a whole cluster: its machines, its settings, its applications, and its
//! witness (a tie-breaker for two nodes). Every machine gets the same file. [`advance`] takes the next step that is
//! still missing:
//!
//! 1. A *blank* machine, one without a node's configuration or data, founds or joins the cluster, and starts its node.
//! 2. Once that node votes, the machine adds the witness and the applications that the cluster does not have yet.
//!
//! All the while, and until the seed expires, it answers the other machines, so that they can join too. Nobody watches
//! the command, so it reports each obstacle as the status of its service, and keeps trying. It starts over when the
//! file changes.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::host::{EnterOutcome, LocalMachine, SeedOrigin, enter, has_joined};
use crate::app::seeded;
use crate::config_file::load_config;
use crate::progress::StatusLine;
use crate::{CONFIG_PATH, Exit, Failure, block_on, file_failure};
use litefs_py_api::requests::{AddWitness, Json, Timeout, WitnessBody};
use litefs_py_base::engine::Status;
use litefs_py_base::not_added::{self, NotAdded};
use litefs_py_guard::{systemctl, tool};
use litefs_py_seed::exchange::{self, Host, State};
use litefs_py_seed::media::SEED_PATH;
use litefs_py_seed::{Machine, Seed, SeedError, machine as machine_setup};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed step. It is long because a registry limits how often an image may be pulled, and a cluster
/// how many join tokens it has.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The arguments of `litefs-py apply-seed`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// The file litefs-py.seed of `litefs-py seed`. It is read again when it changes.
    file: PathBuf,
    /// This machine's name in the seed. By default, it is found by its MAC address or its IP address.
    #[arg(long, env = "LITEFS_PY_SEED_NAME")]
    name: Option<String>,
    /// Also give a blank machine the seed's SSH keys, its host name and, if it has `mac`, its address.
    #[arg(long, env = "LITEFS_PY_WHOLE_MACHINE")]
    whole_machine: bool,
    /// The configuration file to write.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    config: PathBuf,
}

/// The metadata of a file that changes when it is written or replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    changed_seconds: i64,
    changed_nanoseconds: i64,
}

/// Returns `None` if the file does not exist.
fn version_of(file: &Path) -> Option<FileVersion> {
    let metadata = file.metadata().ok()?;
    Some(FileVersion {
        inode: metadata.ino(),
        bytes: metadata.len(),
        changed_seconds: metadata.ctime(),
        changed_nanoseconds: metadata.ctime_nsec(),
    })
}

/// Reads a seed, and refuses a file to which all users have access.
fn read(path: &Path) -> Result<Seed, Failure> {
    let unreadable = |error| file_failure("read", path, &error);
    let file = File::open(path).map_err(unreadable)?;
    if file.metadata().map_err(unreadable)?.mode() & 0o007 != 0 {
        let why =
            format!("others can read {}, which lets a machine join: chmod 600 it", path.display());
        return Err(Failure::new(Exit::NoPermission, why));
    }
    Seed::read(file, path).map_err(|why| match why {
        SeedError::File { .. } => why.into(),
        _ => Failure::new(Exit::Data, format!("{}: {why}", path.display())),
    })
}

/// Follows the seed until its file is removed, or until it has expired on a machine that is set up.
pub fn run(args: &Args) -> Result<(), Failure> {
    args.file.metadata().map_err(|error| file_failure("read", &args.file, &error))?;
    let mut progress = StatusLine::default();
    while let Some(version) = version_of(&args.file) {
        let is_current = || version_of(&args.file) == Some(version);
        let followed = match read(&args.file) {
            Ok(seed) if seed.has_expired() && args.config.exists() => {
                progress.report("done: the seed has expired");
                break;
            }
            Ok(seed) => follow(args, seed, &mut progress, is_current),
            Err(failure) => Err(failure),
        };
        if let Err(failure) = followed {
            progress.report(&failure.message);
            std::thread::sleep(2 * POLL_INTERVAL);
        }
    }
    if let Ok(config) = load_config(&args.config) {
        // The node reports the applications in this list as not added yet (see `add_applications`). Nothing will be
        // added any more, so the list is cleared. An error is ignored, because the directory may be gone.
        let _ = not_added::write(&config.data_dir, &NotAdded::new());
    }
    Ok(())
}

/// Sets the machine up from one version of the seed, and answers the other machines. Returns when the seed has expired,
/// or when `is_current` says that its file has changed.
fn follow(
    args: &Args,
    seed: Seed,
    progress: &mut StatusLine,
    is_current: impl Fn() -> bool,
) -> Result<(), Failure> {
    let sets_up_machine = args.whole_machine && !args.config.exists();
    if sets_up_machine {
        // This comes first, so that the user can log in whatever else is wrong.
        machine_setup::authorize_keys(&seed, Path::new("/"))?;
    }
    let machine = find_local_machine(args, &seed)?;
    if sets_up_machine {
        // This comes before the check of the expiry, because the clock may be right only once the network works.
        set_up_machine(&seed, &machine)?;
    }
    if seed.has_expired() {
        let why = format!(
            "the seed expired at {}; make a new one, or correct this machine's clock",
            seed.expiry()
        );
        return Err(Failure::new(Exit::Data, why));
    }
    let local = Arc::new(LocalMachine::new(seed, SeedOrigin::File, machine, &args.config)?);
    // A thread answers the other machines until this is dropped.
    let _listening = local.listen()?;
    let mut is_done = false;
    while is_current() && !local.seed.has_expired() {
        let outcome = if is_done { Ok(StepOutcome::Done) } else { advance(&local, progress) };
        is_done = matches!(outcome, Ok(StepOutcome::Done));
        let (status, pause) = match outcome {
            Ok(StepOutcome::Done) => (
                format!("done: machines with this seed can join until {}", local.seed.expiry()),
                POLL_INTERVAL,
            ),
            Ok(StepOutcome::Continue { status }) => (status, POLL_INTERVAL),
            Err(failure) => (failure.message, RETRY_DELAY),
        };
        progress.report(&status);
        std::thread::sleep(pause);
    }
    Ok(())
}

/// Finds this machine in the seed: by the name in its configuration, by `--name`, or else by its MAC or IP address.
fn find_local_machine(args: &Args, seed: &Seed) -> Result<Machine, Failure> {
    let config = if args.config.exists() { Some(load_config(&args.config)?) } else { None };
    let Some(name) = config.map(|config| config.node.name).or_else(|| args.name.clone()) else {
        return Ok(machine_setup::identify(seed)?.clone());
    };
    let entry = seed.machines.iter().find(|machine| machine.name == name).cloned();
    entry.ok_or_else(|| {
        Failure::new(
            Exit::Data,
            format!("the seed has no machine {name:?}; list all members in it"),
        )
    })
}

/// Gives this machine the network address and the host name that the seed has for it.
fn set_up_machine(seed: &Seed, machine: &Machine) -> Result<(), Failure> {
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::OsError, format!("cannot {what}: {error}"))
    };
    let has_network_changed = machine_setup::configure(seed, machine, Path::new("/"))?;
    if has_network_changed {
        tool::output(tool::command("networkctl").arg("reload"))
            .map_err(|error| failed("set the address", &error))?;
    }
    rustix::system::sethostname(machine.name.as_bytes())
        .map_err(|error| failed("set the host name", &error))
}

/// The result of one step of the set-up.
enum StepOutcome {
    /// Nothing is left to do.
    Done,
    /// More steps follow. `status` tells the user what has happened, or what the machine waits for.
    Continue { status: String },
}

/// Takes the next step.
fn advance(local: &LocalMachine, progress: &mut StatusLine) -> Result<StepOutcome, Failure> {
    if local.state().map_err(|why| Failure::new(Exit::Config, why))? == State::Blank {
        // `enter` founds or joins the cluster, which writes the node's configuration.
        if let EnterOutcome::Waiting(why) = enter(local)? {
            return Ok(StepOutcome::Continue { status: why });
        }
        systemctl(&["start", "--no-block", "litefs-py.service"]).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot start the node: {error}"))
        })?;
        let status = format!("{} has entered the cluster {}", local.name(), local.seed.cluster);
        return Ok(StepOutcome::Continue { status });
    }
    let status = block_on(local.status());
    let Some(status) = status.ok().filter(has_joined) else {
        return Ok(StepOutcome::Continue {
            status: "waiting until the node is ready and votes".to_owned(),
        });
    };
    // The applications are added even if the witness is down. Its failure is reported afterwards.
    let witness = add_witness(local, &status);
    let step = add_applications(local, progress)?;
    witness.map(|()| step)
}

/// Adds the seed's witness, unless the cluster has one already.
fn add_witness(local: &LocalMachine, status: &Status) -> Result<(), Failure> {
    let (Some(witness), None) = (&local.seed.witness, &status.witness) else {
        return Ok(());
    };
    let body = Json(WitnessBody { address: witness.address.clone(), token: witness.token.clone() });
    let added = local.target.send_blocking(&AddWitness { body, timeout: Timeout::DEFAULT });
    added.map(drop).map_err(|Failure { exit, message }| {
        Failure::new(exit, format!("cannot add the witness: {message}; it is tried again"))
    })
}

/// Returns the name of a member that comes before this machine in the seed, if there is one. Only the first member adds
/// applications, so that two machines do not add the same one.
fn earlier_member(local: &LocalMachine) -> Result<Option<String>, Failure> {
    let earlier = local.seed.machines.iter().take_while(|other| **other != local.machine);
    let states = block_on(async { Ok(exchange::ask_for_states(&local.tls, earlier).await) })?;
    let member = states.iter().find(|(_, state)| *state == Ok(State::Member));
    Ok(member.map(|(machine, _)| machine.name.clone()))
}

/// Adds the seed's applications that the cluster lacks, or leaves that to an [earlier member](earlier_member).
/// A failure does not keep the other applications from being tried, and the last one is returned.
fn add_applications(
    local: &LocalMachine,
    progress: &mut StatusLine,
) -> Result<StepOutcome, Failure> {
    let missing = seeded::start_service_and_list_missing(&local.seed, &local.target)?;
    let data_dir = load_config(&local.target.config)?.data_dir;
    // A file in the data directory has the reason why each application is not added yet. The node reports those reasons
    // as problems of the cluster.
    let mut reasons = not_added::read(&data_dir);
    let save_reasons = |reasons: &NotAdded| {
        not_added::write(&data_dir, reasons)
            .map_err(|error| file_failure("write to", &data_dir, &error))
    };
    reasons.retain(|name, _| missing.iter().any(|(other, _)| *other == name));
    save_reasons(&reasons)?;
    let Some((first, _)) = missing.first() else { return Ok(StepOutcome::Done) };
    if let Some(adder) = earlier_member(local)? {
        return Ok(StepOutcome::Continue { status: format!("waiting for {adder} to add {first}") });
    }

    for (name, _) in &missing {
        reasons
            .entry((*name).clone())
            .or_insert_with(|| "it is in the seed, and is being added".to_owned());
    }
    save_reasons(&reasons)?;
    let mut outcome = Ok(StepOutcome::Done);
    for (name, application) in missing {
        progress.report(&format!("adding {name}"));
        if let Err(Failure { exit, message }) =
            seeded::add(name, application, &local.seed, &local.target)
        {
            reasons.insert(name.clone(), message.replace(char::is_control, " "));
            save_reasons(&reasons)?;
            outcome = Err(Failure::new(
                exit,
                format!(
                    "cannot add {name}: {message}; it is tried again, also with a new seed in {SEED_PATH}"
                ),
            ));
        }
    }
    outcome
}
