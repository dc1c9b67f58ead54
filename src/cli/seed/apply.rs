//! `litefs-py apply-seed`: repeats the next step of this machine's set-up until none is left. Nobody watches it, so it
//! reports each obstacle as its status, and goes on trying.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::entry::{Entry, enter, has_joined};
use super::host::{OwnMachine, SeedOrigin};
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
use litefs_py_seed::{Machine, Seed, SeedError, machine};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A registry limits how often an image may be asked for, and a cluster how many tokens it has.
const RETRY_DELAY: Duration = Duration::from_secs(15);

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

/// What changes when the file is written or replaced. `None`: it does not exist.
fn version_of(file: &Path) -> Option<(u64, u64, i64, i64)> {
    file.metadata().ok().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec()))
}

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

pub fn run(args: &Args) -> Result<(), Failure> {
    args.file.metadata().map_err(|error| file_failure("read", &args.file, &error))?;
    let mut progress = StatusLine::default();
    while let Some(version) = version_of(&args.file) {
        let is_current = || version_of(&args.file) == Some(version);
        let followed = read(&args.file).and_then(|seed| {
            if seed.has_expired() && args.config.exists() {
                progress.report("done: the seed has expired");
                return Ok(false);
            }
            follow(args, seed, &mut progress, is_current).map(|()| true)
        });
        match followed {
            Ok(true) => {}
            Ok(false) => break,
            Err(failure) => {
                progress.report(&failure.message);
                std::thread::sleep(2 * POLL_INTERVAL);
            }
        }
    }
    if let Ok(config) = load_config(&args.config) {
        // Nothing will be added any more. The directory may be gone.
        let _ = not_added::write(&config.data_dir, &NotAdded::new());
    }
    Ok(())
}

/// Returns when the seed has expired or changed.
fn follow(
    args: &Args,
    seed: Seed,
    progress: &mut StatusLine,
    is_current: impl Fn() -> bool,
) -> Result<(), Failure> {
    let sets_up_machine = args.whole_machine && !args.config.exists();
    if sets_up_machine {
        // This comes first, so that the user can log in whatever else is wrong.
        machine::authorize_keys(&seed, Path::new("/"))?;
    }
    let machine = own_entry(args, &seed)?;
    if sets_up_machine {
        // The clock may be set only once the network works.
        set_up_machine(&seed, &machine)?;
    }
    if seed.has_expired() {
        let why = format!(
            "the seed expired at {}; make a new one, or correct this machine's clock",
            seed.expiry()
        );
        return Err(Failure::new(Exit::Data, why));
    }
    let own = Arc::new(OwnMachine::new(seed, SeedOrigin::File, machine, &args.config)?);
    let _listening = own.listen()?;
    let mut is_done = false;
    while is_current() && !own.seed.has_expired() {
        let outcome = if is_done { Ok(None) } else { advance(&own, progress) };
        is_done = outcome == Ok(None);
        let (status, pause) = match outcome {
            Ok(None) => (
                format!("done: machines with this seed can join until {}", own.seed.expiry()),
                POLL_INTERVAL,
            ),
            Ok(Some(waiting)) => (waiting, POLL_INTERVAL),
            Err(failure) => (failure.message, RETRY_DELAY),
        };
        progress.report(&status);
        std::thread::sleep(pause);
    }
    Ok(())
}

fn own_entry(args: &Args, seed: &Seed) -> Result<Machine, Failure> {
    let configured = args.config.exists().then(|| load_config(&args.config)).transpose()?;
    let Some(name) = configured.map(|it| it.node.name).or_else(|| args.name.clone()) else {
        return Ok(machine::identify(seed)?.clone());
    };
    let entry = seed.machines.iter().find(|one| one.name == name).cloned();
    entry.ok_or_else(|| {
        Failure::new(
            Exit::Data,
            format!("the seed has no machine {name:?}; list all members in it"),
        )
    })
}

fn set_up_machine(seed: &Seed, machine: &Machine) -> Result<(), Failure> {
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::OsError, format!("cannot {what}: {error}"))
    };
    if machine::configure(seed, machine, Path::new("/"))? {
        tool::output(tool::command("networkctl").arg("reload"))
            .map_err(|it| failed("set the address", &it))?;
    }
    rustix::system::sethostname(machine.name.as_bytes())
        .map_err(|it| failed("set the host name", &it))
}

/// Takes the next step. Returns what the machine waits for, or `None` if nothing is left.
fn advance(own: &OwnMachine, progress: &mut StatusLine) -> Result<Option<String>, Failure> {
    if own.state().map_err(|why| Failure::new(Exit::Config, why))? == State::Blank {
        if let Entry::Waiting(why) = enter(own)? {
            return Ok(Some(why));
        }
        systemctl(&["start", "--no-block", "litefs-py.service"]).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot start the node: {error}"))
        })?;
        return Ok(Some(format!("{} has entered the cluster {}", own.name(), own.seed.cluster)));
    }
    let status = block_on(own.status());
    let Some(status) = status.ok().filter(has_joined) else {
        return Ok(Some("waiting until the node is ready and votes".to_owned()));
    };
    // A witness that is down holds up no application.
    let witness = add_witness(own, &status);
    let waiting = add_applications(own, progress)?;
    witness.map(|()| waiting)
}

fn add_witness(own: &OwnMachine, status: &Status) -> Result<(), Failure> {
    let Some(witness) = own.seed.witness.as_ref().filter(|_| status.witness.is_none()) else {
        return Ok(());
    };
    let body = Json(WitnessBody { address: witness.address.clone(), token: witness.token.clone() });
    let added = own.target.ask(&AddWitness { body, timeout: Timeout::DEFAULT });
    added.map(drop).map_err(|Failure { exit, message }| {
        Failure::new(exit, format!("cannot add the witness: {message}; it is tried again"))
    })
}

fn add_applications(
    own: &OwnMachine,
    progress: &mut StatusLine,
) -> Result<Option<String>, Failure> {
    let missing = seeded::serve_and_list_missing(&own.seed, &own.target)?;
    let data_dir = load_config(&own.target.config)?.data_dir;
    let mut reasons = not_added::read(&data_dir);
    let report = |reasons: &NotAdded| {
        not_added::write(&data_dir, reasons)
            .map_err(|error| file_failure("write to", &data_dir, &error))
    };
    reasons.retain(|name, _| missing.iter().any(|(other, _)| *other == name));
    report(&reasons)?;
    let Some((first, _)) = missing.first() else { return Ok(None) };
    let earlier = own.seed.machines.iter().take_while(|other| **other != own.machine);
    let states = block_on(async { Ok(exchange::ask_for_states(&own.tls, earlier).await) })?;
    if let Some((adder, _)) = states.iter().find(|(_, state)| *state == Ok(State::Member)) {
        return Ok(Some(format!("waiting for {} to add {first}", adder.name)));
    }
    for (name, _) in &missing {
        reasons
            .entry((*name).clone())
            .or_insert_with(|| "it is in the seed, and is being added".to_owned());
    }
    report(&reasons)?;
    let mut outcome = Ok(None);
    for (name, application) in missing {
        progress.report(&format!("adding {name}"));
        if let Err(Failure { exit, message }) =
            seeded::add(name, application, &own.seed, &own.target)
        {
            reasons.insert(name.clone(), message.replace(char::is_control, " "));
            report(&reasons)?;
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
