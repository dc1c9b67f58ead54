//! `litefs-py init` sets up the first node of a new cluster, and `litefs-py join` each further node.
//!
//! The nodes talk over the *mesh*, which is mutual TLS with certificates from the cluster's own CA. [`found_cluster`]
//! creates that CA, and can start from a backup. [`join_cluster`] sends a certificate request to a member, together
//! with a join token from `litefs-py token create`, and gets a certificate, a node id and the list of members. Both
//! then write the certificates and the configuration file through [`NodeSetup`]. They do not start the node.
//!
//! The unattended set-ups (`apply-seed` and `serve`) call the same two functions. The *engine* in the options is the part
//! that replicates, the built-in one or LiteFS, and has to be the same on all nodes.
//!
//! A configuration file can have *overrides*, a second file beside it whose settings take precedence. The set-up never
//! writes that file, but checks the new configuration together with it.

use std::io::{BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};

use super::backup::new_cluster::RestoreArgs;
use super::config_file::{check_with_overrides, load_own_config};
use super::output::{eprint_line, print};
use super::{CONFIG_PATH, Exit, Failure, block_on};
use litefs_py_base::clock::{unix_ms, unix_seconds};
use litefs_py_base::member_address::Reach;
use litefs_py_base::text;
use litefs_py_config::{self as config, Config, EngineKind, Member};
use litefs_py_guard::normalize;
use litefs_py_mesh::{
    Admission, CLOCK_SKEW_WARNING_MS, Ca, CaError, JoinAnswer, JoinError, JoinRequest, JoinToken,
    ask_to_join, new_key_and_request, write_private, write_public,
};
use litefs_py_node::{DataDirectory, DataDirectoryError, founding_file};

/// The size limit of a file with a token. A token has about 150 bytes.
const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;

/// The options that `init` and `join` share, which describe the node to set up.
#[derive(Debug, clap::Args)]
pub struct NodeSetup {
    /// This node's name: lower-case letters, digits and hyphens.
    #[arg(long)]
    name: String,
    /// The address at which the other nodes reach this node's mesh port.
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// The configuration file to write.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    config: PathBuf,
    /// The directory in which the node stores its data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The mount point, where applications find the databases.
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// The cluster's engine. `init` chooses it, and the default is `embedded`. `join` takes it from the cluster, and with
    /// this option refuses another one.
    #[arg(long, value_parser = super::engine::parser())]
    engine: Option<EngineKind>,
    /// Set up a machine again that already has a node. It leaves its present cluster, but keeps its other settings. The
    /// old configuration is saved as FILE.old, and the old certificates and keys in a directory beside the new ones.
    #[arg(long)]
    replace: bool,
    /// The settings that a new configuration begins with, if they are not the defaults.
    #[arg(skip)]
    settings: Option<Box<Config>>,
}

/// The arguments of `litefs-py init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// The cluster's name: lower-case letters, digits and hyphens.
    #[arg(long)]
    cluster: String,
    /// It has no effect, and causes a warning.
    #[arg(long)]
    flat: bool,
    #[command(flatten)]
    setup: NodeSetup,
    #[command(flatten)]
    backup: RestoreArgs,
}

/// The arguments of `litefs-py join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// The token that `litefs-py token create` printed. `-` reads it from standard input.
    token: String,
    /// The mesh addresses of nodes in the cluster. They are tried in order.
    #[arg(long = "server", value_name = "HOST:PORT", required = true, value_delimiter = ',')]
    servers: Vec<String>,
    #[command(flatten)]
    setup: NodeSetup,
}

/// A certificate or a key that the set-up writes.
struct PemFile {
    path: PathBuf,
    text: String,
    /// Whether only the owner may read it.
    is_private: bool,
}

impl PemFile {
    fn key(path: PathBuf, text: String) -> Self {
        Self { path, text, is_private: true }
    }

    fn certificate(path: PathBuf, text: String) -> Self {
        Self { path, text, is_private: false }
    }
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

/// Runs `litefs-py join`.
pub fn join(JoinArgs { token, servers, setup }: &JoinArgs) -> Result<(), Failure> {
    let admission = join_cluster(setup, &read_token(token)?, servers)?;
    print(&format!(
        "{} joins {} as number {}; {} is written. Start it: systemctl start litefs-py, or litefs-py \
         node.\n",
        setup.name,
        admission.cluster,
        admission.node,
        setup.config.display(),
    ))
}

/// Asks the members at the addresses `servers` to admit this machine, and sets it up with their answer.
pub fn join_cluster(
    setup: &NodeSetup,
    token: &JoinToken,
    servers: &[String],
) -> Result<Admission, Failure> {
    // Mistakes on this machine are found before the token is used up.
    setup.check_trial_config(setup.engine)?;
    // A loopback address can only work if the cluster is on this machine too.
    let is_loopback = |address: &str| Reach::for_address(address) == Reach::ThisMachine;
    if is_loopback(&setup.address) && !servers.iter().any(|server| is_loopback(server)) {
        let why = format!(
            "--address: {} is reached from this machine alone; give the address that the other nodes connect to",
            setup.address
        );
        return Err(Failure::new(Exit::Usage, why));
    }
    let (key_pem, request_pem) =
        new_key_and_request().map_err(|error| certificate_failure(&error))?;
    let mut request = JoinRequest {
        token_id: token.id.clone(),
        secret: token.secret(),
        name: setup.name.clone(),
        address: setup.address.clone(),
        request_pem,
        unix_ms: unix_ms(),
        engine: None,
    };
    let admission = negotiate_admission(setup, token, servers, &mut request)?;
    // Write the configuration and the certificates, and mark the data directory as this node's.
    let members = admission.members.iter().map(|member| Member {
        id: member.id.0,
        name: member.name.clone(),
        address: member.address.clone(),
    });
    // Only a cluster of an older version admits a node without naming its engine.
    let Some(engine) = request.engine else {
        let why = format!(
            "the cluster has not finished its upgrade to 0.5.0, and has not named its engine; run litefs-py member remove {} \
             there, finish the upgrade, and join again",
            setup.name
        );
        return Err(Failure::new(Exit::Config, why));
    };
    let mut config = setup.build_config(
        &admission.cluster,
        admission.node.0,
        members.collect(),
        Some(engine),
    )?;
    let tls = config.mesh.tls.clone();
    setup.write(
        &mut config,
        &[
            PemFile::certificate(tls.ca.clone(), admission.ca_pem.clone()),
            PemFile::key(tls.key.clone(), key_pem),
            PemFile::certificate(tls.cert.clone(), admission.chain_pem.clone()),
        ],
        None,
    )?;
    DataDirectory::mark_as_newcomer(&config.data_dir, &config.cluster, config.node.id)
        .map_err(|error| Failure::new(Exit::Io, error.to_string()))?;
    let skew_ms = admission.unix_ms.abs_diff(unix_ms());
    if skew_ms > CLOCK_SKEW_WARNING_MS {
        eprint_line(&format!(
            "warning: this machine's clock and the cluster's differ by {} s; set the clocks (NTP)",
            skew_ms / 1000
        ));
    }
    Ok(*admission)
}

/// Sends the request until a member admits this machine. A request without an engine is answered with the cluster's
/// engine. If this machine can run that one, it goes into `request`, which is sent again.
fn negotiate_admission(
    setup: &NodeSetup,
    token: &JoinToken,
    servers: &[String],
    request: &mut JoinRequest,
) -> Result<Box<Admission>, Failure> {
    loop {
        let engine = match block_on(ask_all(servers, token, request))? {
            Decision::Admitted(admission) => return Ok(admission),
            Decision::Engine(engine) => engine,
        };
        // The engine has to match an earlier answer, or else `--engine`.
        if let Some(wanted) = request.engine.or(setup.engine)
            && wanted != engine
        {
            let why = format!(
                "the cluster has engine: {engine}, and this machine is to have engine: {wanted}; nothing was changed"
            );
            return Err(Failure::new(Exit::Config, why));
        }
        setup.check_trial_config(Some(engine))?;
        request.engine = Some(engine);
    }
}

/// Parses a join token, or reads it from standard input if `text` is `-`.
pub fn read_token(text: &str) -> Result<JoinToken, Failure> {
    let read = if text == "-" {
        read_token_input(std::io::stdin().lock(), std::io::stdin().is_terminal())
            .map_err(|error| Failure::new(Exit::Io, format!("cannot read the token: {error}")))?
    } else {
        text.to_owned()
    };
    read.parse()
        .map_err(|error: litefs_py_mesh::TokenError| Failure::new(Exit::Usage, error.to_string()))
}

/// Reads the token from standard input: one line of a terminal, or a whole file, in which a mail program may have
/// broken the line.
fn read_token_input(mut input: impl BufRead, is_terminal: bool) -> std::io::Result<String> {
    if is_terminal {
        let mut line = String::new();
        return input.read_line(&mut line).map(|_| line);
    }
    let mut bytes = Vec::new();
    input.take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = text::decode(&bytes).map_err(std::io::Error::other)?;
    Ok(text::content_lines(&text).map(text::value).collect())
}

/// How many times the list of servers is tried. Each request has the same public key, so that a node whose answer was
/// lost recognizes the request, and answers it again.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// A member's answer to a request to join, other than a refusal.
enum Decision {
    Admitted(Box<Admission>),
    /// The node has to ask again, with this engine.
    Engine(EngineKind),
}

/// Asks the servers one after the other, until one admits or refuses this node, or names the engine. The whole list is
/// tried again only if the last server's failure was temporary. If nobody decides, that last failure is returned.
async fn ask_all(
    servers: &[String],
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<Decision, Failure> {
    let mut last = Failure::new(Exit::Usage, "no node to ask: --server".to_owned());
    for _ in 0..ATTEMPTS_MAX {
        for server in servers {
            match ask_to_join(server, token, request).await {
                Ok(JoinAnswer::Admitted(admission)) => {
                    return Ok(Decision::Admitted(admission));
                }
                Ok(JoinAnswer::Engine(engine)) => return Ok(Decision::Engine(engine)),
                Ok(JoinAnswer::Refused(why)) => {
                    let why = format!("{server} refuses: {why}");
                    return Err(Failure::new(Exit::NoPermission, why));
                }
                Ok(JoinAnswer::Retry(why)) => {
                    let why = format!("{server} cannot decide now: {why}");
                    last = Failure::new(Exit::TryAgain, why);
                }
                Err(error) => {
                    let exit = match error {
                        JoinError::Unreachable { .. } => Exit::Unavailable,
                        JoinError::Stranger { .. } => Exit::NoPermission,
                        JoinError::Broken { .. } => Exit::TryAgain,
                    };
                    last = Failure::new(exit, error.to_string());
                }
            }
        }
        if last.exit != Exit::TryAgain {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(last)
}

/// Returns `settings` with the cluster, the node and the members of `identity`.
fn with_identity(settings: Config, identity: Config) -> Config {
    let Config { cluster, node, members, .. } = identity;
    Config { cluster, node, members, bootstrap: false, ..settings }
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
    fn member(&self, id: u64) -> Member {
        Member { id, name: self.name.clone(), address: self.address.clone() }
    }

    /// Checks the configuration that a join would write, with placeholders for the cluster's name and this node's id.
    fn check_trial_config(&self, engine: Option<EngineKind>) -> Result<(), Failure> {
        self.build_config("checked", 1, vec![self.member(1)], engine).map(drop)
    }

    /// Builds and checks the configuration to write. With `--replace`, it keeps the settings of the present one. `engine`
    /// overrides the engine of the settings, if it is given.
    fn build_config(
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
        let mut config = Config::new(cluster, id, members);
        if self.config.exists() {
            if !self.replace {
                return Err(Failure::new(Exit::CannotCreate, self.already_set_up_message()));
            }
            config = with_identity(load_own_config(&self.config)?, config);
        } else {
            if let Some(settings) = &self.settings {
                config = with_identity(Config::clone(settings), config);
            }
            // A new configuration listens on the port of `--address`, and has its certificates in `tls/` beside it.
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
        }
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
    fn write(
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

fn certificate_failure(error: &CaError) -> Failure {
    Failure::new(Exit::Usage, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: bool = false;
    const TERMINAL: bool = true;

    #[test]
    fn a_token_in_a_file_may_be_broken_and_in_utf_16() {
        let ca = Ca::create("test").unwrap();
        let token = JoinToken::create(ca.certificate_pem()).unwrap();
        let text = token.to_string();
        let broken = format!("{}\r\n{}\r\n", &text[..60], &text[60..]);
        let utf16: Vec<u8> = "\u{feff}"
            .encode_utf16()
            .chain(broken.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        for file in [text.as_bytes(), broken.as_bytes(), &utf16] {
            assert_eq!(read_token_input(file, FILE).unwrap().parse::<JoinToken>().unwrap(), token);
        }
        let typed = format!("{text}\nnot read");
        assert_eq!(read_token_input(typed.as_bytes(), TERMINAL).unwrap(), format!("{text}\n"));
    }
}
