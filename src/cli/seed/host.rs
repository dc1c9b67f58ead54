//! This machine's part in forming a cluster from a seed, for `litefs-py apply-seed` and `litefs-py serve`.
//!
//! A *seed* lists the machines of a cluster, and has the secret with which they authenticate each other before any
//! cluster exists. A machine is *blank* while it has neither a node's configuration nor its data. [`enter`] asks the
//! other machines for their states, and makes a blank machine found or join the cluster.
//!
//! [`LocalMachine`] also answers those questions for the others, on a thread of its own. It reports its state, gives
//! join tokens to blank machines, and hands over the role of primary if the cluster replicates with LiteFS, where only
//! the primary can write.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use tokio::sync::{Mutex, oneshot};

use crate::backup::new_cluster::RestoreArgs;
use crate::config_file::load_config;
use crate::join::{self, NodeSetup};
use crate::output::eprint_line;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on};
use litefs_py_api::requests::{
    CreateToken, GetStatus, Json, ListMembers, RemoveMember, SwitchOver, SwitchoverBody, Timeout,
    TokenBody,
};
use litefs_py_base::engine::{MemberRole, MemberStatus, Role, Status};
use litefs_py_base::members::{MemberChange, Told};
use litefs_py_config::{Config, EngineKind};
use litefs_py_mesh::{SharedTls, listening_address, open_port};
use litefs_py_node::DataDirectory;
use litefs_py_seed::exchange::{self, Host, State, Step};
use litefs_py_seed::{Machine, Seed};

/// How long a join token for another machine is valid. That machine uses it at once.
const TOKEN_VALIDITY: &str = "2m";

/// Where a seed comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeedOrigin {
    /// `litefs-py apply-seed` has read it from a file.
    File,
    /// `litefs-py serve` has made it from a list of peers and a shared secret.
    Peers,
}

/// This machine, with the seed that lists it.
pub struct LocalMachine {
    pub seed: Seed,
    pub origin: SeedOrigin,
    /// The seed's settings, with which the node's configuration begins.
    pub settings: Config,
    /// The TLS configuration for connections between the machines of the seed.
    pub tls: SharedTls,
    /// This machine's entry in the seed.
    pub machine: Machine,
    /// The address of this machine's node for API requests, and the path of its configuration. The node may not run yet.
    pub target: NodeArgs,
    /// Whether this machine is founding or joining right now. It is set before a member is asked for a token. Otherwise
    /// the seed's first machine could take this one for blank, and found a second cluster.
    pub is_entering: AtomicBool,
    /// This is locked while `litefs-py serve` migrates the application's schema, for which this machine has to stay
    /// LiteFS's primary. If it gave that role away, the next primary would run the interrupted migration again, and apply
    /// a part of it twice.
    pub migration_lock: Mutex<()>,
}

impl LocalMachine {
    /// Describes this machine. `config` is the path at which its node's configuration is, or will be.
    pub fn new(
        seed: Seed,
        origin: SeedOrigin,
        machine: Machine,
        config: &Path,
    ) -> Result<Self, Failure> {
        Ok(Self {
            settings: seed.settings()?,
            tls: seed.tls()?,
            seed,
            origin,
            machine,
            target: NodeArgs::for_config(config),
            is_entering: AtomicBool::new(false),
            migration_lock: Mutex::new(()),
        })
    }

    pub async fn status(&self) -> Result<Status, Failure> {
        self.target.send(&GetStatus {}).await
    }

    /// Passes the role of LiteFS's primary to the member `to`, or with `None` to any. Fails while this machine
    /// migrates, and if it is not the primary.
    pub async fn give_up_primary_role(&self, to: Option<&str>) -> Result<(), Failure> {
        let try_again = |why: &str| Failure::new(Exit::TryAgain, format!("{} {why}", self.name()));
        let _no_migration =
            self.migration_lock.try_lock().map_err(|_| try_again("is migrating"))?;
        let is_litefs = load_config(&self.target.config)?.engine == EngineKind::Litefs;
        // A replica would pass the request on, and so take the role from whichever node has it.
        if !is_litefs || self.status().await?.role != Role::Primary {
            return Err(try_again("is not the primary"));
        }
        let body = Json(SwitchoverBody { to: to.map(str::to_owned) });
        self.target.send(&SwitchOver { timeout: Timeout::DEFAULT, body }).await.map(drop)
    }

    /// Creates a join token for another machine. If that machine was reinstalled, the member that it used to be is
    /// removed first.
    async fn prepare_join(&self, machine: &Machine) -> Result<String, Failure> {
        let client = self.target.client().await?;
        let name = &machine.name;
        let try_again = |why: String| Err(Failure::new(Exit::TryAgain, why));
        let members = client.send(&ListMembers {}).await?;
        // The cluster may still have a member of this name. The order of the arms matters.
        match members.iter().find(|member| member.name == *name) {
            Some(old) if old.reachable => {
                return try_again(format!("a member {name} is running at {}", old.address));
            }
            // The removal of the old member has been requested, and is not complete yet.
            Some(MemberStatus { waiting: Some(change), .. })
                if change.change == MemberChange::Removal =>
            {
                return try_again(change.describe(name));
            }
            Some(old) => {
                // The old member may only be out of reach for a moment. It is certainly gone if the machine at its
                // address answers that it is joining right now.
                let answers = exchange::ask_for_states(&self.tls, [machine].into_iter()).await;
                // There is one answer, because one machine was asked.
                let is_entering = answers.iter().all(|(_, state)| *state == Ok(State::Entering));
                if old.address != machine.mesh_address() || !is_entering {
                    let address = &old.address;
                    return try_again(format!(
                        "the member {name} at {address} may still exist; if it is gone, run litefs-py member remove {name}"
                    ));
                }
                eprint_line(&format!(
                    "{name} has been reinstalled; removing the member that it was"
                ));
                let remove = RemoveMember { name: name.clone(), timeout: Timeout::DEFAULT };
                // `Accepted` means that the removal has only begun.
                if let Told::Accepted { what } = client.send(&remove).await? {
                    return try_again(what);
                }
            }
            None => {}
        }
        let body = Json(TokenBody { learner: false, ttl: Some(TOKEN_VALIDITY.to_owned()) });
        match client.send(&CreateToken { body, timeout: Timeout::DEFAULT }).await? {
            Told::Token { token, .. } => Ok(token),
            _ => Err(Failure::new(Exit::Software, "the node has not answered with a token")),
        }
    }

    /// Starts to answer the other machines on a thread, until the result is dropped.
    pub fn listen(self: &Arc<Self>) -> Result<Listening, Failure> {
        // The machines talk on the IP address of the node's own connections (the mesh), but on a separate port.
        let mut address =
            listening_address(self.settings.mesh.listen, &self.machine.mesh_address());
        address.set_port(self.machine.exchange_port());
        let failed = move |error| {
            Failure::new(Exit::OsError, format!("cannot listen on {address}: {error}"))
        };
        let listener = open_port(address).map_err(failed)?;
        let local = Arc::clone(self);
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let served = block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).map_err(failed)?;
                tokio::select! {
                    () = exchange::serve(listener, &local.tls, &*local) => Ok(()),
                    _ = stopped => Ok(()),
                }
            });
            if let Err(failure) = served {
                eprint_line(&failure.message);
            }
        });
        Ok(Listening(Some((stop, thread))))
    }
}

/// The answers to the other machines' requests. Each error is a sentence for the user of the machine that has asked.
impl Host for LocalMachine {
    fn name(&self) -> &str {
        &self.machine.name
    }

    fn state(&self) -> Result<State, String> {
        if self.is_entering.load(Ordering::SeqCst) {
            return Ok(State::Entering);
        }
        let config = &self.target.config;
        let data_dir = &self.settings.data_dir;
        // If that cannot be checked, the file counts as present, so that an error never makes the machine blank.
        if config.try_exists().unwrap_or(true) {
            let cluster = load_config(config).map_err(|failure| failure.message)?.cluster;
            if cluster != self.seed.cluster {
                return Err(format!(
                    "{} is a node of the cluster {cluster}, which the seed is not for",
                    self.name()
                ));
            }
            return Ok(State::Member);
        }
        match DataDirectory::read_owner(data_dir).map_err(|error| error.to_string())? {
            None => Ok(State::Blank),
            Some(_) => Err(format!(
                "{} has a node's data but no configuration; restore {}, or empty {}",
                self.name(),
                config.display(),
                data_dir.display()
            )),
        }
    }

    /// Returns a join token for the machine `name`.
    async fn invite(&self, name: &str) -> Result<String, String> {
        let machine =
            self.seed.machines.iter().find(|other| other.name == name && other.name != self.name());
        // A machine that this seed does not list is refused. If this machine lost its data later, it would ask only the
        // listed machines whether a cluster exists. It would miss the unlisted member, and could found a second cluster.
        let machine = machine.ok_or_else(|| match self.origin {
            SeedOrigin::File => format!("the seed has no other machine {name:?}"),
            SeedOrigin::Peers => {
                format!("its peers lack {name:?}; restart it with the longer list")
            }
        })?;
        if self.state()? != State::Member || self.seed.has_expired() {
            return Err(format!("{} cannot let machines in", self.name()));
        }
        self.prepare_join(machine).await.map_err(|failure| failure.message)
    }

    /// Makes the member `name` LiteFS's primary.
    async fn hand_over(&self, name: &str) -> Result<(), String> {
        self.give_up_primary_role(Some(name)).await.map_err(|failure| failure.message)
    }
}

/// The thread that answers the other machines, and the sender whose drop stops it.
pub struct Listening(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Drop for Listening {
    /// Stops the thread, and returns when the port is free.
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // A panic of the thread has been printed.
            let _ = thread.join();
        }
    }
}

/// The result of an attempt of a blank machine to enter the cluster.
pub enum EnterOutcome {
    /// The node's configuration and its certificates are written.
    Done,
    /// Nothing has changed. The text says what the machine waits for.
    Waiting(String),
}

/// Returns whether the node is ready and votes.
pub fn has_joined(status: &Status) -> bool {
    let votes = status
        .members
        .iter()
        .any(|member| member.id == status.id && member.role != MemberRole::Learner);
    status.not_ready.is_empty() && votes
}

/// Asks the other machines for their states, and then founds or joins the cluster if that is possible now.
pub fn enter(local: &LocalMachine) -> Result<EnterOutcome, Failure> {
    let LocalMachine { seed, settings, tls, machine, .. } = local;
    let others = seed.machines.iter().filter(|other| *other != machine);
    let states = block_on(async { Ok(exchange::ask_for_states(tls, others).await) })?;
    // Only the seed's first machine may found the cluster.
    let founder = &seed.machines[0];
    let step = exchange::next_step(machine, founder, &states);
    if let Step::Wait(why) = step {
        return Ok(EnterOutcome::Waiting(why));
    }
    // The seed's settings name secret files, which have to be on this machine before its node starts.
    seed.write_secrets()?;
    let setup = NodeSetup::with_settings(
        machine.name.clone(),
        machine.mesh_address(),
        local.target.config.clone(),
        settings.clone(),
    );
    // If the containers of `serve` have all lost their volumes, they found the cluster anew with the data of its backup.
    let backup = match (&step, local.origin) {
        (Step::CreateCluster, SeedOrigin::Peers) => {
            RestoreArgs::from_own_backup(settings, &seed.cluster)?
        }
        _ => RestoreArgs::default(),
    };
    local.is_entering.store(true, Ordering::SeqCst);
    let outcome = if let Step::Join(members) = step {
        join_through(local, &members, &setup)
    } else {
        join::found_cluster(&setup, &seed.cluster, &backup).map(|_ca_key| EnterOutcome::Done)
    };
    local.is_entering.store(false, Ordering::SeqCst);
    outcome
}

/// Asks the members for a join token, and joins through the first that gives one. If all refuse, the outcome has the
/// first member's reason. `members` is not empty, because the step is `Join` only if a member has answered.
fn join_through(
    local: &LocalMachine,
    members: &[&Machine],
    setup: &NodeSetup,
) -> Result<EnterOutcome, Failure> {
    let mut first_refusal = None;
    for member in members {
        let answer = block_on(async {
            Ok(exchange::ask_for_invitation(&local.tls, member, local.name()).await)
        })?;
        match answer {
            Ok(token) => {
                join::join_cluster(setup, &join::read_token(&token)?, &[member.mesh_address()])?;
                return Ok(EnterOutcome::Done);
            }
            Err(why) => {
                first_refusal
                    .get_or_insert(format!("waiting to join through {}: {why}", member.name));
            }
        }
    }
    Ok(first_refusal.map_or(EnterOutcome::Done, EnterOutcome::Waiting))
}
