//! The options of `litefs-py serve`, which runs a node and an application in one container, and their checks.
//!
//! [`Setup::new`] turns the list of peers and their shared secret into a *seed*, the description from which machines
//! without data form a cluster by themselves. Every container derives the same one. After the node has become a member,
//! [`Setup::renew_config`] rewrites its configuration file at each start, so that changed options take effect.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::config_file::{config_failure, load_config, load_own_config, read_bytes, read_file};
use crate::seed::host::{LocalMachine, SeedOrigin};
use crate::{Exit, Failure, file_failure};
use litefs_py_config::{self as config, Config, EngineKind, TlsSettings};
use litefs_py_guard::health::{BadUrl, HealthUrl};
use litefs_py_guard::{User, normalize};
use litefs_py_mesh::write_private;
use litefs_py_node::DataDirectory;
use litefs_py_seed::description::Settings;
use litefs_py_seed::{Secret, Seed};

/// The environment variable with the peers' secret. It is removed from the environment of all child processes.
pub const SECRET_VARIABLE: &str = "LITEFS_PY_SECRET";
/// The node's configuration file. It is in the data directory, with the certificates, so that one volume has all of a
/// node.
const CONFIG_FILE: &str = "config.yml";

/// The arguments of `litefs-py serve`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// All nodes, with commas between them. Each is NAME=HOST, or a name that is also its host.
    #[arg(long, required = true, value_delimiter = ',', env = "LITEFS_PY_PEERS")]
    pub(super) peers: Vec<String>,
    /// This node's name among the peers. By default, it is the host name up to its first dot.
    #[arg(long, env = "LITEFS_PY_NAME")]
    pub(super) name: Option<String>,
    /// The file with the secret that all peers share: at least 32 random characters. Without it, the secret is read from
    /// the variable `LITEFS_PY_SECRET`.
    #[arg(long, value_name = "FILE", env = "LITEFS_PY_SECRET_FILE")]
    pub(super) secret_file: Option<PathBuf>,
    /// The cluster's name: lower-case letters, digits and hyphens.
    #[arg(long, default_value = "app", env = "LITEFS_PY_CLUSTER")]
    pub(super) cluster: String,
    /// The engine. By default, a new cluster gets embedded, and an existing one keeps its own.
    #[arg(long, value_parser = crate::engine::parser(), env = "LITEFS_PY_ENGINE")]
    pub(super) engine: Option<EngineKind>,
    /// The mount point, where the application finds the databases.
    #[arg(long, value_name = "DIR")]
    pub(super) mount: Option<PathBuf>,
    /// A file with further settings as in config.yml, without cluster, node, members and bootstrap. It is read at each
    /// start.
    #[arg(long, value_name = "FILE", env = "LITEFS_PY_SETTINGS")]
    pub(super) settings: Option<PathBuf>,
    /// The user that runs the application and the migration, and owns the mount. Root has to give one.
    #[arg(long, env = "LITEFS_PY_USER")]
    pub(super) user: Option<String>,
    /// A shell command that has to succeed before the application starts. One node runs it at a time, and can write
    /// meanwhile.
    #[arg(long, value_name = "COMMAND")]
    pub(super) migrate: Option<String>,
    /// A shell command that only reads, and succeeds if there is nothing to migrate. With LiteFS, the node then need not
    /// become the primary.
    #[arg(long, value_name = "COMMAND", requires = "migrate")]
    pub(super) migrate_unless: Option<String>,
    /// A URL that answers a GET with a status below 400 while the application works. Without it, only the application's
    /// process is watched.
    #[arg(long, value_name = "URL", env = "LITEFS_PY_HEALTH_URL", hide_env_values = true)]
    pub(super) health: Option<String>,
    /// The application and its arguments. It has to stay in the foreground, and is started again unless it exits with 0.
    #[arg(last = true, required = true)]
    pub(super) command: Vec<OsString>,
}

/// The checked options of `serve`.
pub struct Setup {
    /// This container as a machine of the seed.
    pub local: Arc<LocalMachine>,
    /// The user that runs the application and its migration.
    pub user: User,
    pub health: Option<HealthUrl>,
    /// The replication engine (the built-in one or LiteFS), if one was asked for.
    engine: Option<EngineKind>,
}

impl Setup {
    /// Checks the options, makes the seed, and creates the data directory.
    pub fn new(args: &Args) -> Result<Self, Failure> {
        let user = user(args.user.as_deref())?;
        let health = args.health.as_deref().map(str::parse).transpose();
        let health =
            health.map_err(|error: BadUrl| Failure::new(Exit::Usage, error.to_string()))?;
        let secret = secret(args.secret_file.as_deref(), &user)?;
        let Settings { config, engine } = settings(args, &user)?;
        let seed = Seed::from_peers(&args.cluster, &args.peers, &secret, &config)?;
        let name = args.name.clone().unwrap_or_else(host_name);
        let machine =
            seed.machines.iter().find(|peer| peer.name == name).cloned().ok_or_else(|| {
                let why =
                    format!("{name:?} is not among the peers; correct --name or the host name");
                Failure::new(Exit::Usage, why)
            })?;
        let data_dir = &config.data_dir;
        DataDirectory::make(data_dir).map_err(|error| file_failure("make", data_dir, &error))?;
        let local = Arc::new(LocalMachine::new(
            seed,
            SeedOrigin::Peers,
            machine,
            &data_dir.join(CONFIG_FILE),
        )?);
        Ok(Self { local, user, health, engine })
    }

    /// Rewrites the configuration file of a node that is a member already, with the settings and the peers' addresses of
    /// this start. The node's identity, its certificates and its engine stay as they are. Returns the configuration that
    /// the node will run with.
    pub fn renew_config(&self) -> Result<Config, Failure> {
        let LocalMachine { seed, settings, machine, target, .. } = &*self.local;
        let path = &target.config;
        // These parts are kept from the stored file. `load_own_config` ignores the file of overrides beside it.
        let Config { cluster, node, mut members, bootstrap, engine, mesh, .. } =
            load_own_config(path)?;
        let refuse = |why: String| Err(Failure::new(Exit::Config, why));
        if node.name != machine.name {
            return refuse(format!(
                "{} has the data of {}, not of {}; give each node a volume of its own",
                settings.data_dir.display(),
                node.name,
                machine.name
            ));
        }
        if self.engine.is_some_and(|asked| asked != engine) {
            return refuse(format!(
                "the cluster {cluster} has the engine {engine}, which a start cannot change; ask for that one, or for none"
            ));
        }
        for member in &mut members {
            if let Some(peer) = seed.machines.iter().find(|peer| peer.name == member.name) {
                member.address = peer.mesh_address();
            }
        }
        let mut config = Config { cluster, node, members, bootstrap, engine, ..settings.clone() };
        // The paths of the certificates are kept too. Only their period of validity comes from the new settings.
        config.mesh.tls = TlsSettings { validity: settings.mesh.tls.validity, ..mesh.tls };
        config.check().map_err(|error| config_failure(path, &error))?;
        // The file gets only the settings that differ from the defaults.
        let text =
            config::show_changed(&config).map_err(|error| file_failure("write", path, &error))?;
        write_private(path, &text).map_err(|error| file_failure("write", path, &error))?;
        // Reading it back applies the overrides.
        load_config(path)
    }
}

/// Returns the host name up to its first dot.
fn host_name() -> String {
    let whole = rustix::system::uname().nodename().to_string_lossy().into_owned();
    whole.split('.').next().unwrap_or_default().to_owned()
}

/// Returns the user of `--user`, or else the current one, which must not be root.
fn user(name: Option<&str>) -> Result<User, Failure> {
    let usage = |why: String| Failure::new(Exit::Usage, why);
    match name {
        Some(name) => User::named(name).map_err(|error| usage(format!("--user {name}: {error}"))),
        None if User::current().uid == 0 => Err(usage(
            "the application would run as root, with the node's keys; give --user, such as www-data".into(),
        )),
        None => Ok(User::current()),
    }
}

/// Reads the peers' secret from the file or from the environment. Exactly one of the two has to be given.
fn secret(file: Option<&Path>, user: &User) -> Result<Secret, Failure> {
    let bytes = match (file, std::env::var_os(SECRET_VARIABLE)) {
        (Some(file), None) => read_private(file, user)?,
        (None, Some(text)) => text.into_vec(),
        _ => {
            let why = format!(
                "give the peers' secret either in --secret-file or in {SECRET_VARIABLE}; make one with: openssl rand -hex 32"
            );
            return Err(Failure::new(Exit::Usage, why));
        }
    };
    Ok(Secret::new(&bytes)?)
}

/// Reads a file, and refuses it if the group, other users or the application's user could read it too.
fn read_private(file: &Path, user: &User) -> Result<Vec<u8>, Failure> {
    let metadata = file.metadata().map_err(|error| file_failure("read", file, &error))?;
    let belongs_to_application = metadata.uid() == user.uid && !user.is_current();
    if metadata.mode() & 0o044 != 0 || belongs_to_application {
        let why = format!(
            "others can read {}, which lets a machine join: give it to the node's user, and chmod 600 it",
            file.display()
        );
        return Err(Failure::new(Exit::NoPermission, why));
    }
    read_bytes(file)
}

/// Reads the file of `--settings`, and applies the other options. The mount belongs to `user` unless the file names an
/// owner.
fn settings(args: &Args, user: &User) -> Result<Settings, Failure> {
    // This is what error messages name as the origin of the settings.
    let source = args.settings.as_deref().unwrap_or(Path::new("the options"));
    let invalid = |error| config_failure(source, &error);
    let mut settings: Settings = match &args.settings {
        Some(file) => config::parse_yaml(&read_file(file)?).map_err(invalid)?,
        None => Settings::default(),
    };
    let mount = &mut settings.config.mount;
    if let Some(path) = &args.mount {
        mount.path = normalize(path);
    }
    if mount.owner == Settings::default().config.mount.owner {
        mount.owner = user.uid.to_string();
    }
    settings.with_engine(args.engine).map_err(invalid)
}
