//! Builds and writes the configuration file and the certificates of a new node, for `litefs-py init` and `litefs-py join`.
//!
//! [`NodeSetup::build_config`] changes nothing, so a caller can use it to find mistakes early. [`NodeSetup::write`] then
//! stores the result, and keeps the files that it replaces.
//!
//! The *mesh* is the nodes' mutual TLS. The *engine* is the part that replicates, the built-in one or LiteFS. A
//! configuration file can have *overrides*, a second file beside it whose settings take precedence. The set-up never
//! writes that file, but checks the new configuration together with it.

use std::path::{Path, PathBuf};

use crate::config_file::{check_with_overrides, load_own_config};
use crate::output::eprint_line;
use crate::{CONFIG_PATH, Exit, Failure};
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::member_address::Reach;
use litefs_py_config::{self as config, Config, EngineKind, Member};
use litefs_py_guard::normalize;
use litefs_py_mesh::{CaError, write_private, write_public};
use litefs_py_node::founding_file;

/// The options that `init` and `join` share, which describe the node to set up.
#[derive(Debug, clap::Args)]
pub struct NodeSetup {
    /// This node's name: lower-case letters, digits and hyphens.
    #[arg(long)]
    pub(super) name: String,
    /// The address at which the other nodes reach this node's mesh port.
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) address: String,
    /// The configuration file to write.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    pub(super) config: PathBuf,
    /// The directory in which the node stores its data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The mount point, where applications find the databases.
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// The cluster's engine. `init` chooses it, and the default is `embedded`. `join` takes it from the cluster, and with
    /// this option refuses another one.
    #[arg(long, value_parser = crate::engine::parser())]
    pub(super) engine: Option<EngineKind>,
    /// Set up a machine again that already has a node. It leaves its present cluster, but keeps its other settings. The
    /// old configuration is saved as FILE.old, and the old certificates and keys in a directory beside the new ones.
    #[arg(long)]
    pub(super) replace: bool,
    /// The settings that a new configuration begins with, if they are not the defaults.
    #[arg(skip)]
    settings: Option<Box<Config>>,
}

/// A certificate or a key that the set-up writes.
pub(super) struct PemFile {
    path: PathBuf,
    text: String,
    /// Whether only the owner may read it.
    is_private: bool,
}

impl PemFile {
    pub(super) fn key(path: PathBuf, text: String) -> Self {
        Self { path, text, is_private: true }
    }

    pub(super) fn certificate(path: PathBuf, text: String) -> Self {
        Self { path, text, is_private: false }
    }
}

impl NodeSetup {
    /// Returns a set-up whose configuration begins with `settings`, for callers without a command line. A new cluster
    /// gets the engine of `settings`, and a node that joins gets that of its cluster.
    pub fn with_settings(name: String, address: String, config: PathBuf, settings: Config) -> Self {
        let settings = Some(Box::new(settings));
        Self {
            name,
            address,
            config,
            data_dir: None,
            mount: None,
            engine: None,
            replace: false,
            settings,
        }
    }

    /// Describes this node as a member with this id.
    pub(super) fn member(&self, id: u64) -> Member {
        Member { id, name: self.name.clone(), address: self.address.clone() }
    }

    /// Checks the configuration that a join would write, with placeholders for the cluster's name and this node's id.
    pub(super) fn check_trial_config(&self, engine: Option<EngineKind>) -> Result<(), Failure> {
        self.build_config("checked", 1, vec![self.member(1)], engine).map(drop)
    }

    /// Builds and checks the configuration to write. With `--replace`, it keeps the settings of the present one. `engine`
    /// overrides the engine of the settings, if it is given.
    pub(super) fn build_config(
        &self,
        cluster: &str,
        id: u64,
        members: Vec<Member>,
        engine: Option<EngineKind>,
    ) -> Result<Config, Failure> {
        if Reach::for_address(&self.address) == Reach::Nobody {
            let why = format!(
                "--address: {} is no address that others can reach; give the one that they connect to",
                self.address
            );
            return Err(Failure::new(Exit::Usage, why));
        }
        let identity = Config::new(cluster, id, members);
        let mut config = if self.config.exists() {
            if !self.replace {
                return Err(Failure::new(Exit::CannotCreate, self.already_set_up_message()));
            }
            with_identity(load_own_config(&self.config)?, identity)
        } else {
            self.first_config(identity)
        };
        if let Some(path) = &self.data_dir {
            config.data_dir = normalize(path);
        }
        if let Some(path) = &self.mount {
            config.mount.path = normalize(path);
        }
        config.engine = engine.unwrap_or(config.engine);
        config.check().map_err(|error| {
            let lines: Vec<String> = error.0.iter().map(ToString::to_string).collect();
            Failure::new(Exit::Usage, lines.join("\n"))
        })?;
        // This is the engine that the node would run, which the overrides may have changed.
        let running = check_with_overrides(&self.config, &config)?.engine;
        if let Some(engine) = engine
            && engine != running
        {
            let why = format!(
                "the cluster has engine: {engine}, and the overrides of {} say engine: {running}; nothing was changed",
                self.config.display()
            );
            return Err(Failure::new(Exit::Config, why));
        }
        Ok(config)
    }

    /// The configuration of a machine that has none yet. It has the cluster, the node and the members of `identity`,
    /// listens on the port of `--address`, and has its certificates in `tls/` beside it.
    fn first_config(&self, identity: Config) -> Config {
        let mut config = match &self.settings {
            Some(settings) => with_identity(Config::clone(settings), identity),
            None => identity,
        };
        if let Some((_, port)) = self.address.rsplit_once(':')
            && let Ok(port) = port.parse()
        {
            config.mesh.listen.set_port(port);
        }
        // `normalize` makes a path absolute.
        let tls = normalize(&self.config).with_file_name("tls");
        config.mesh.tls.ca = tls.join("ca.crt");
        config.mesh.tls.cert = tls.join("node.crt");
        config.mesh.tls.key = tls.join("node.key");
        config
    }

    /// Returns the message for a machine that is set up already, which says why `--replace` is needed.
    fn already_set_up_message(&self) -> String {
        let path = self.config.display();
        match load_own_config(&self.config) {
            Ok(existing) => format!(
                "{path} is there already: this machine is {} of the cluster {:?}; nothing was changed. \
                 --replace leaves that cluster, keeps the settings, and makes the node a new one",
                existing.node.name, existing.cluster
            ),
            Err(_) => format!("{path} is there already, and cannot be read; nothing was changed"),
        }
    }

    /// Writes `files` and then the configuration, in that order because a node cannot start without its certificates.
    /// The old ones are kept. `ca_key` is the path of the CA's key, if this node has it.
    pub(super) fn write(
        &self,
        config: &mut Config,
        files: &[PemFile],
        ca_key: Option<PathBuf>,
    ) -> Result<(), Failure> {
        config.mesh.tls.ca_key = ca_key;
        let failed = |path: &Path, error: &std::io::Error| {
            let exit = match error.kind() {
                std::io::ErrorKind::PermissionDenied => Exit::NoPermission,
                _ => Exit::CannotCreate,
            };
            Failure::new(exit, format!("cannot write {}: {error}", path.display()))
        };
        back_up_certificates(config, files)?;
        for PemFile { path, text, is_private } in files {
            if let Some(directory) = path.parent() {
                std::fs::create_dir_all(directory).map_err(|error| failed(directory, &error))?;
            }
            let written =
                if *is_private { write_private(path, text) } else { write_public(path, text) };
            written.map_err(|error| failed(path, &error))?;
        }
        if self.config.exists() {
            let mut old = self.config.clone().into_os_string();
            old.push(".old");
            std::fs::copy(&self.config, &old).map_err(|error| failed(Path::new(&old), &error))?;
        }
        if let Some(directory) = self.config.parent() {
            std::fs::create_dir_all(directory).map_err(|error| failed(directory, &error))?;
        }
        let text = config::show_changed(config)
            .map_err(|error| Failure::new(Exit::Software, format!("cannot write YAML: {error}")))?;
        write_public(&self.config, &text).map_err(|error| failed(&self.config, &error))
    }
}

/// Returns `settings` with the cluster, the node and the members of `identity`.
fn with_identity(settings: Config, identity: Config) -> Config {
    let Config { cluster, node, members, .. } = identity;
    Config { cluster, node, members, bootstrap: false, ..settings }
}

/// Copies the old certificates and keys into a directory of their own, before `files` replace them. The old cluster may
/// still need its CA's key to let new members in. The marker file that says that the old cluster was founded is moved
/// there too.
fn back_up_certificates(config: &Config, files: &[PemFile]) -> Result<(), Failure> {
    let tls = &config.mesh.tls;
    let founding_marker = founding_file(&tls.cert);
    let ca_key = tls.ca.with_file_name("ca.key");
    let mut old: Vec<&Path> = files.iter().map(|file| file.path.as_path()).collect();
    old.extend([ca_key.as_path(), founding_marker.as_path()]);
    old.retain(|path| path.is_file());
    old.sort_unstable();
    old.dedup();
    if old.is_empty() {
        return Ok(());
    }
    let aside = tls.cert.with_file_name(format!("before-{}", unix_seconds()));
    let failed = |path: &Path, error: &std::io::Error| {
        Failure::new(Exit::CannotCreate, format!("cannot keep {}: {error}", path.display()))
    };
    std::fs::create_dir_all(&aside).map_err(|error| failed(&aside, &error))?;
    for path in old {
        let kept = aside.join(path.file_name().unwrap_or_default());
        // The copy has the same mode, so a key stays private.
        std::fs::copy(path, &kept).map_err(|error| failed(path, &error))?;
        let copy = std::fs::File::open(&kept).map_err(|error| failed(path, &error))?;
        copy.sync_all().map_err(|error| failed(path, &error))?;
    }
    // The marker must not apply to the new cluster.
    match std::fs::remove_file(&founding_marker) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(failed(&founding_marker, &error));
        }
        _ => {}
    }
    eprint_line(&format!("the old certificates and keys are kept in {}", aside.display()));
    Ok(())
}

pub(super) fn certificate_failure(error: &CaError) -> Failure {
    Failure::new(Exit::Usage, error.to_string())
}
