//! Answers the other machines of a seed, on a thread of its own.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use tokio::sync::{Mutex, oneshot};

use crate::config_file::load_config;
use crate::output::tell;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_api::requests::{
    CreateToken, GetStatus, Json, ListMembers, RemoveMember, SwitchOver, SwitchoverBody, Timeout,
    TokenBody,
};
use litefs_py_base::engine::{MemberStatus, Role, Status};
use litefs_py_base::members::{MemberChange, Told};
use litefs_py_config::{Config, EngineKind};
use litefs_py_mesh::{SharedTls, listening_address, open_port};
use litefs_py_node::DataDirectory;
use litefs_py_seed::exchange::{self, Host, State};
use litefs_py_seed::{Machine, Seed};

const TOKEN_VALIDITY: &str = "2m";

/// Where a seed comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeedOrigin {
    File,
    /// `litefs-py serve` has made it of a list of peers.
    Peers,
}

/// This machine, as one of a seed.
pub struct OwnMachine {
    pub seed: Seed,
    pub origin: SeedOrigin,
    pub settings: Config,
    pub tls: SharedTls,
    pub machine: Machine,
    pub target: Target,
    /// Rule 83: it is set before a member is asked for a token, so that the first machine does not take this one for blank
    /// and found a second cluster.
    pub is_entering: AtomicBool,
    /// Rule 190: while it is locked, this machine gives the role of LiteFS's primary to nobody who asks for it.
    pub primary_role: Mutex<()>,
}

impl OwnMachine {
    /// `config` is where its node's configuration is, or will be.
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
            target: Target::of(config),
            is_entering: AtomicBool::new(false),
            primary_role: Mutex::new(()),
        })
    }

    pub async fn status(&self) -> Result<Status, Failure> {
        self.target.send(&GetStatus {}).await
    }

    /// Passes the role of LiteFS's primary to this member, or else to any.
    pub async fn give_up_primary_role(&self, to: Option<&str>) -> Result<(), Failure> {
        let later = |why: &str| Failure::new(Exit::TryAgain, format!("{} {why}", self.name()));
        let _role = self.primary_role.try_lock().map_err(|_| later("is migrating"))?;
        let is_litefs = load_config(&self.target.config)?.engine == EngineKind::Litefs;
        // A replica would pass the request on, and so take the role from whichever node has it.
        if !is_litefs || self.status().await?.role != Role::Primary {
            return Err(later("is not the primary"));
        }
        let body = Json(SwitchoverBody { to: to.map(str::to_owned) });
        self.target.send(&SwitchOver { timeout: Timeout::DEFAULT, body }).await.map(drop)
    }

    async fn token_for(&self, machine: &Machine) -> Result<String, Failure> {
        let client = self.target.client().await?;
        let name = &machine.name;
        let later = |why: String| Err(Failure::new(Exit::TryAgain, why));
        let members = client.send(&ListMembers {}).await?;
        match members.iter().find(|member| member.name == *name) {
            Some(old) if old.reachable => {
                return later(format!("a member {name} is running at {}", old.address));
            }
            Some(MemberStatus { waiting: Some(change), .. })
                if change.change == MemberChange::Removal =>
            {
                return later(change.describe(name));
            }
            Some(old) => {
                // A member may be out of reach for a moment. It is lost only if the machine at its address is a new one.
                let there = exchange::ask_for_states(&self.tls, [machine].into_iter()).await;
                let is_new = there.iter().all(|(_, state)| *state == Ok(State::Entering));
                if old.address != machine.mesh_address() || !is_new {
                    let address = &old.address;
                    return later(format!(
                        "the member {name} at {address} may still exist; if it is gone, run litefs-py member remove {name}"
                    ));
                }
                tell(&format!("{name} has been reinstalled; removing the member that it was"));
                let remove = RemoveMember { name: name.clone(), timeout: Timeout::DEFAULT };
                if let Told::Accepted { what } = client.send(&remove).await? {
                    return later(what);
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

    /// Answers until the result is dropped.
    pub fn listen(self: &Arc<Self>) -> Result<Listening, Failure> {
        let mut address =
            listening_address(self.settings.mesh.listen, &self.machine.mesh_address());
        address.set_port(self.machine.exchange_port());
        let failed = move |error| {
            Failure::new(Exit::OsError, format!("cannot listen on {address}: {error}"))
        };
        let listener = open_port(address).map_err(failed)?;
        let own = Arc::clone(self);
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let served = block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).map_err(failed)?;
                tokio::select! {
                    () = exchange::serve(listener, &own.tls, &*own) => Ok(()),
                    _ = stopped => Ok(()),
                }
            });
            if let Err(failure) = served {
                tell(&failure.message);
            }
        });
        Ok(Listening(Some((stop, thread))))
    }
}

impl Host for OwnMachine {
    fn name(&self) -> &str {
        &self.machine.name
    }

    fn state(&self) -> Result<State, String> {
        if self.is_entering.load(Ordering::SeqCst) {
            return Ok(State::Entering);
        }
        let config = &self.target.config;
        let data_dir = &self.settings.data_dir;
        if config.try_exists().unwrap_or(true) {
            let cluster = load_config(config).map_err(|it| it.message)?.cluster;
            let other = || {
                format!(
                    "{} is a node of the cluster {cluster}, which the seed is not for",
                    self.name()
                )
            };
            return (cluster == self.seed.cluster).then_some(State::Member).ok_or_else(other);
        }
        match DataDirectory::whose(data_dir).map_err(|it| it.to_string())? {
            None => Ok(State::Blank),
            Some(_) => Err(format!(
                "{} has a node's data but no configuration; restore {}, or empty {}",
                self.name(),
                config.display(),
                data_dir.display()
            )),
        }
    }

    async fn invite(&self, name: &str) -> Result<String, String> {
        let machine =
            self.seed.machines.iter().find(|one| one.name == name && one.name != self.name());
        // Rule 83: after the loss of its data, this machine would found a second cluster beside a member that it does not list.
        let machine = machine.ok_or_else(|| match self.origin {
            SeedOrigin::File => format!("the seed has no other machine {name:?}"),
            SeedOrigin::Peers => {
                format!("its peers lack {name:?}; restart it with the longer list")
            }
        })?;
        if self.state()? != State::Member || self.seed.has_expired() {
            return Err(format!("{} cannot let machines in", self.name()));
        }
        self.token_for(machine).await.map_err(|failure| failure.message)
    }

    async fn hand_over(&self, name: &str) -> Result<(), String> {
        self.give_up_primary_role(Some(name)).await.map_err(|failure| failure.message)
    }
}

pub struct Listening(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Drop for Listening {
    /// Returns when the port is free.
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // A panic of the thread has been printed.
            let _ = thread.join();
        }
    }
}
