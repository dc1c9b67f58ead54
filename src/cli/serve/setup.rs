//! Turns the options of `litefs-py serve` into a machine of a seed, and into its node's configuration.

use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use super::arguments::Args;
use crate::config_file::{config_failure, load_config, load_own_config, read_bytes, read_file};
use crate::seed::host::{OwnMachine, SeedOrigin};
use crate::{Exit, Failure, file_failure};
use litefs_py_config::{self as config, Config, EngineKind, TlsSettings};
use litefs_py_guard::health::{BadUrl, HealthUrl};
use litefs_py_guard::{User, normalize};
use litefs_py_mesh::write_private;
use litefs_py_node::DataDirectory;
use litefs_py_seed::description::Settings;
use litefs_py_seed::{Secret, Seed};

pub const SECRET_VARIABLE: &str = "LITEFS_PY_SECRET";
/// It is in the data directory, with the certificates, so that one volume has all of a node or nothing.
const CONFIG_FILE: &str = "config.yml";

pub struct Setup {
    pub own: Arc<OwnMachine>,
    pub user: User,
    pub health: Option<HealthUrl>,
    /// The engine, if one was asked for.
    engine: Option<EngineKind>,
}

impl Setup {
    pub fn new(args: &Args) -> Result<Self, Failure> {
        let user = user(args.user.as_deref())?;
        let health = args.health.as_deref().map(str::parse).transpose();
        let health =
            health.map_err(|error: BadUrl| Failure::new(Exit::Usage, error.to_string()))?;
        let secret = secret(args.secret_file.as_deref(), &user)?;
        let Settings { config, engine } = settings(args, &user)?;
        let seed = Seed::of_peers(&args.cluster, &args.peers, &secret, &config)?;
        let name = args.name.clone().unwrap_or_else(host_name);
        let machine =
            seed.machines.iter().find(|it| it.name == name).cloned().ok_or_else(|| {
                let why =
                    format!("{name:?} is not among the peers; correct --name or the host name");
                Failure::new(Exit::Usage, why)
            })?;
        let data_dir = &config.data_dir;
        DataDirectory::make(data_dir).map_err(|error| file_failure("make", data_dir, &error))?;
        let own = Arc::new(OwnMachine::new(
            seed,
            SeedOrigin::Peers,
            machine,
            &data_dir.join(CONFIG_FILE),
        )?);
        Ok(Self { own, user, health, engine })
    }

    /// Writes the present settings and addresses into the configuration of a member. Its identity and its engine stay.
    pub fn renew_config(&self) -> Result<Config, Failure> {
        let OwnMachine { seed, settings, machine, target, .. } = &*self.own;
        let path = &target.config;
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
        config.mesh.tls = TlsSettings { validity: settings.mesh.tls.validity, ..mesh.tls };
        config.check().map_err(|error| config_failure(path, &error))?;
        let text = config::show_changed(&config).map_err(|it| file_failure("write", path, &it))?;
        write_private(path, &text).map_err(|error| file_failure("write", path, &error))?;
        load_config(path)
    }
}

fn host_name() -> String {
    let whole = rustix::system::uname().nodename().to_string_lossy().into_owned();
    whole.split('.').next().unwrap_or_default().to_owned()
}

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

fn read_private(file: &Path, user: &User) -> Result<Vec<u8>, Failure> {
    let found = file.metadata().map_err(|error| file_failure("read", file, &error))?;
    let belongs_to_application = found.uid() == user.uid && !user.is_current();
    if found.mode() & 0o044 != 0 || belongs_to_application {
        let why = format!(
            "others can read {}, which lets a machine join: give it to the node's user, and chmod 600 it",
            file.display()
        );
        return Err(Failure::new(Exit::NoPermission, why));
    }
    read_bytes(file)
}

fn settings(args: &Args, user: &User) -> Result<Settings, Failure> {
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
