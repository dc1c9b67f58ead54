//! A temporary firewall that keeps clients from an application, in tables of nftables that are its own.
//!
//! The *guard* that supervises the application needs it while a new release is *on trial* (has not passed its first
//! health check), so that a failed release can be rolled back without losing a client's writes. It also uses it before
//! a planned stop. The guard itself and the application's own programs are admitted by their control groups and their
//! containers' addresses. Those appear only as the application starts, so [`Firewall::renew`] keeps replacing the
//! [`Rules`], and [`WaitingStarts`] delays each start of a service until they include it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::control_groups::{ControlGroup, OwnGroup};
use super::networks::Addresses;
use super::rules::{ANSWERS_CHAIN, Families, Rules, removal, table_name};
use crate::address::netlink::last_interface;
use crate::blocking;
use crate::observation::{Port, Protocol};
use crate::payload::Payload;
use crate::settings::Settings;
use crate::systemd::{PERMITS, Units};
use crate::tool;

/// A connection on localhost is made at once, unless a rule drops its first packet.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Why this process cannot have a firewall. Returns `None` if it can.
pub fn obstacle() -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        Some("the guard does not run as root")
    } else if !tool::is_installed("nft".as_ref()) {
        Some("nftables is not installed")
    } else {
        None
    }
}

/// Which traffic the firewall holds back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// New connections to the application.
    Clients,
    /// The answers to the application's own connections too, because those can bring it work, as a tunnel or a queue
    /// does.
    ClientsAndAnswers,
}

/// Runs a script of `nft`. This call blocks.
fn run(script: String) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    // If nft ends early, its own error says why.
    std::thread::Builder::new().spawn(move || writer.write_all(script.as_bytes()))?;
    let output = tool::command("nft").args(["--file", "-"]).stdin(reader).output()?;
    if output.status.success() {
        return Ok(());
    }
    // The lines after the first one only point at the place.
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("nft has failed: {}", stderr.lines().next().unwrap_or_default())))
}

/// Whether a counter in this output of `nft list` is above zero.
fn has_counted(listing: &str) -> bool {
    listing.split("counter packets ").skip(1).any(|rest| !rest.starts_with("0 "))
}

/// Removes the application's tables of these families. A failure is only logged. This call blocks.
fn remove_tables(application: &str, families: &[&str]) {
    let script = families.iter().map(|it| removal(it, &table_name(application))).collect();
    if !families.is_empty()
        && let Err(error) = run(script)
    {
        tracing::warn!("cannot open the ports of {application}: {error}");
    }
}

/// Removes the tables that a killed guard may have left. This call blocks.
pub fn remove(application: &str) {
    if obstacle().is_some() {
        return;
    }
    let table = table_name(application);
    // Listing them is much quicker than a change. It fails on a kernel without nftables.
    let tables = tool::output(tool::command("nft").args(["list", "tables"])).unwrap_or_default();
    let is_there = |family: &&str| tables.lines().any(|it| it == format!("table {family} {table}"));
    let families: Vec<_> = ["inet", "bridge"].into_iter().filter(is_there).collect();
    remove_tables(application, &families);
}

/// The installed firewall of one application. It stays in the kernel until [`Self::uninstall`].
pub struct Firewall {
    application: String,
    /// The command, the units or the Compose project whose programs are admitted.
    payload: Arc<Payload>,
    /// The control group of the guard, whose health checks are admitted.
    own_group: OwnGroup,
    /// The rules that the kernel has at present.
    rules: Rules,
    /// The families of its tables. A running script holds the lock, because it goes on when its caller is cancelled.
    installed: Arc<Mutex<Families>>,
    hold: Hold,
    /// It is `None` unless the application is a service whose answers are held.
    starts: Option<WaitingStarts>,
}

impl Firewall {
    /// Closes these ports of the machine, all other ports of the application's programs, and those of its containers.
    /// Fails if that cannot be done, or would keep the guard out too.
    pub async fn install(
        settings: &Settings,
        payload: &Arc<Payload>,
        ports: BTreeSet<Port>,
        hold: Hold,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle() {
            return Err(io::Error::other(why));
        }
        let mut rules = Rules { listen: settings.listen.clone(), ports, ..Rules::default() };
        if payload.project().is_some() {
            let docker = blocking::run(|| Ok(ControlGroup::for_docker())).await?;
            rules.docker = Some(docker.ok_or(io::Error::other("Docker has no control group"))?);
            rules.last_interface = last_interface()?;
            let seen =
                payload.mode.observation().into_iter().flat_map(|it| it.ports.values().flatten());
            rules.container_udp_ports =
                seen.filter(|it| it.protocol == Protocol::Udp).map(|it| it.number).collect();
        }
        let own_group = blocking::run(OwnGroup::enter).await?;
        // The guard connects to a closed port of its own as a test. In a container, a kernel before 6.12 does not
        // recognise the groups, and would keep the health check out too.
        let test_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let test_address = test_listener.local_addr()?;
        rules.ports.insert(Port::new(test_address.ip(), test_address.port(), Protocol::Tcp));
        let (application, payload) = (settings.name.clone(), Arc::clone(payload));
        let has_starts = hold == Hold::ClientsAndAnswers && payload.units().is_some();
        let starts = has_starts.then(|| WaitingStarts::listen(&application)).transpose()?;
        let installed = Arc::default();
        let mut firewall = Self { application, payload, own_group, rules, installed, hold, starts };
        let rules = firewall.wanted_rules().await?;
        firewall.load(rules).await?;
        let connect = move || TcpStream::connect_timeout(&test_address, SELF_TEST_TIMEOUT);
        if blocking::run(connect).await.is_err() {
            firewall.uninstall().await;
            return Err(io::Error::other("the firewall does not recognise the guard"));
        }
        Ok(firewall)
    }

    /// The rules for the control groups and the containers that the application has now.
    async fn wanted_rules(&self) -> io::Result<Rules> {
        let mut rules = self.rules.clone();
        rules.holds_answers = self.hold == Hold::ClientsAndAnswers;
        if let Some((project, (model, _))) = self.payload.planned_project() {
            rules.containers = Addresses::for_project(project, &model.config).await?;
            // Shared networks need a table of the family `bridge`. Once that exists, it has to be kept up to date, and
            // removed in the end.
            rules.containers.is_shared |= self.rules.containers.is_shared;
        }
        let payload = Arc::clone(&self.payload);
        let find_groups = move || {
            let mut names = Vec::new();
            for unit in payload.units().into_iter().flat_map(Units::all) {
                names.push(unit.show("ControlGroup")?.get("ControlGroup").to_owned());
            }
            names.extend(payload.project().map(|project| project.cgroup.parent.clone()));
            Ok(names.iter().filter_map(|name| ControlGroup::named(name)).collect())
        };
        rules.groups = blocking::run(find_groups).await?;
        rules.groups.push(self.own_group.group.clone());
        Ok(rules)
    }

    /// Waits until no script is running, and locks the list of the installed families.
    async fn installed(&self) -> OwnedMutexGuard<Families> {
        Arc::clone(&self.installed).lock_owned().await
    }

    /// Replaces the tables in the kernel by these rules.
    async fn load(&mut self, rules: Rules) -> io::Result<()> {
        let script = rules.script(&table_name(&self.application));
        let (families, mut installed) = (rules.families(), self.installed().await);
        blocking::run(move || run(script).map(|()| *installed = families)).await?;
        self.rules = rules;
        Ok(())
    }

    /// Returns when a service is about to start, which then waits for the next [`Self::renew`].
    pub async fn until_start(&mut self) {
        match &mut self.starts {
            Some(starts) => starts.next().await,
            None => std::future::pending().await,
        }
    }

    /// Admits the parts of the application that have started meanwhile. If that fails, they only wait for the next call.
    pub async fn renew(&mut self) {
        let Ok(rules) = self.wanted_rules().await else { return };
        if rules != self.rules
            && let Err(error) = self.load(rules).await
        {
            tracing::debug!(%error, "the firewall stays as it is");
        } else if let Some(starts) = &mut self.starts {
            starts.release();
        }
    }

    /// Lets the answers to the application's own connections pass from now on.
    pub async fn admit_answers(&mut self) {
        self.hold = Hold::Clients;
        self.starts = None;
        self.renew().await;
    }

    /// Whether an answer has been dropped since the last change of the rules. Fails if somebody has removed the tables,
    /// as a reload of the machine's own firewall does.
    pub async fn has_held_answer(&self) -> io::Result<bool> {
        let table = table_name(&self.application);
        let mut listing = String::new();
        let families = *self.installed().await;
        for family in families {
            let mut list = tool::command("nft");
            list.args(["list", "chain", family, &table, ANSWERS_CHAIN]);
            let removed = |_| io::Error::other("its rules were removed from the firewall");
            listing += &tool::output_async(list).await.map_err(removed)?;
        }
        Ok(has_counted(&listing))
    }

    /// Removes the tables, which opens the ports.
    pub async fn uninstall(&self) {
        let (application, families) = (self.application.clone(), self.installed().await);
        // The work itself cannot fail.
        let _ = tokio::task::spawn_blocking(move || remove_tables(&application, *families)).await;
    }
}

/// The socket at which a service waits for the firewall. It is in the directory of the units' permit files, because a
/// service with a root directory of its own can see that too.
fn socket_of(application: &str) -> PathBuf {
    Path::new(PERMITS).join(format!("{application}.trial"))
}

/// Waits until the firewall knows the control group of the calling service. It is called from the unit's
/// `ExecCondition`, and returns at once unless the application is on trial here. This call blocks.
pub fn await_firewall(application: &str) -> io::Result<()> {
    let connected = std::os::unix::net::UnixStream::connect(socket_of(application));
    let Err(error) = connected.and_then(|mut guard| guard.read_to_end(&mut Vec::new())) else {
        return Ok(());
    };
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Ok(()),
        _ => Err(error),
    }
}

/// The starts of services that wait until the firewall knows their control groups.
///
/// systemd makes that group anew for each start, and a rule can only name one that exists. The unit's `ExecCondition`
/// already runs in it, and connects to this socket. Closing the connection lets the service go on, so all starts go on
/// when this is dropped.
pub struct WaitingStarts {
    path: PathBuf,
    listener: UnixListener,
    waiting: Vec<UnixStream>,
}

impl WaitingStarts {
    pub fn listen(application: &str) -> io::Result<Self> {
        let path = socket_of(application);
        // A killed guard may have left one.
        let _ = fs::remove_file(&path);
        Ok(Self { listener: UnixListener::bind(&path)?, path, waiting: Vec::new() })
    }

    /// Returns when a further start has begun to wait.
    pub async fn next(&mut self) {
        match self.listener.accept().await {
            Ok((start, _)) => self.waiting.push(start),
            // The connection stays in the queue for the next call.
            Err(_) => std::future::pending().await,
        }
    }

    /// Lets all waiting starts go on.
    pub fn release(&mut self) {
        self.waiting.clear();
    }
}

impl Drop for WaitingStarts {
    fn drop(&mut self) {
        // A socket without a listener makes nobody wait.
        let _ = fs::remove_file(&self.path);
    }
}
