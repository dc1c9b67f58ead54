//! Creates and opens the directory of a local test cluster, which `litefs-py dev` runs on one machine.
//!
//! ```text
//! DIR/dev.json      the names and ports of the nodes
//! DIR/dev.lock      locked while a `dev` runs the cluster
//! DIR/dev.sock      the control socket of that `dev`
//! DIR/ready.json    written when all nodes serve
//! DIR/ca/           the certificate authority
//! DIR/n1/, n2/ ...  each node's config.yml, tls/, data/, mount/, apps/, api.sock and logs
//! ```
//!
//! `dev` calls [`Layout::prepare`], which creates all this at the first start. Other commands call [`Layout::open`] to
//! find the nodes for their option `--dir`. A node's *mesh* port is the one for the other nodes, and a *witness* is a
//! process without data that lets either of two nodes continue alone.

use std::fs::{self, File, TryLockError};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{Exit, Failure, file_failure};
use litefs_py_applications::DevMachine;
use litefs_py_config::{Config, EngineKind, Immutable, Member, show};
use litefs_py_mesh::Ca;

/// The name of every such cluster.
const CLUSTER: &str = "dev";

/// The default number of nodes in a new cluster.
const NODES_DEFAULT: u8 = 3;

/// The range of ports for the nodes. It is below the ports of outgoing connections (`ip_local_port_range`, from 32768),
/// so that none is taken while its node is down.
const PORTS: std::ops::Range<u16> = 15_000..32_000;

/// The content of `DIR/dev.json`. It is written last, so a directory that has it is complete.
#[derive(Debug, Serialize, Deserialize)]
struct SavedLayout {
    nodes: Vec<SavedNode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    witness_port: Option<u16>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedNode {
    name: String,
    mesh_port: u16,
    api_port: u16,
    /// The port of LiteFS, if the cluster replicates with that instead of the built-in engine.
    #[serde(default)]
    litefs_port: Option<u16>,
}

/// The kind of cluster that the user asks for. A new one is created like this, and an existing one is checked against it.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSpec {
    /// The number of nodes. `None` means the default for a new cluster, and any number for an existing one.
    pub nodes: Option<u8>,
    pub has_witness: bool,
    pub engine: EngineKind,
}

/// An opened cluster directory, with its nodes.
#[derive(Debug)]
pub struct Layout {
    dir: PathBuf,
    nodes: Vec<Node>,
    pub witness_port: Option<u16>,
    /// The lock file, which is held if this process runs the cluster.
    _lock: Option<File>,
}

/// A node's directory and addresses.
#[derive(Debug, Clone)]
pub struct Node {
    pub name: String,
    pub api: SocketAddr,
    mesh: SocketAddr,
    litefs_port: Option<u16>,
    dir: PathBuf,
}

impl Node {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("api.sock")
    }

    pub fn config(&self) -> PathBuf {
        self.dir.join("config.yml")
    }

    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn mount(&self) -> PathBuf {
        self.dir.join("mount")
    }

    /// Each added application has a subdirectory here, with its definition and its log.
    pub fn applications(&self) -> PathBuf {
        self.dir.join("apps")
    }

    /// The log of the node's agent, the process that runs its applications.
    pub fn agent_log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Returns whether the node can run applications that fail over, which it cannot with LiteFS.
    pub fn runs_applications(&self) -> bool {
        self.litefs_port.is_none()
    }

    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }
}

impl Layout {
    /// Opens the directory of an existing cluster.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let dir = fs::canonicalize(dir).map_err(|error| {
            let advice = "--dir names the directory of a cluster that litefs-py dev has made";
            file_failure("open", dir, &format!("{error}; {advice}"))
        })?;
        let saved = read_saved(&dir)?.ok_or_else(|| {
            let why = "there is no cluster; litefs-py dev --dir makes one";
            Failure::new(Exit::Usage, format!("{}: {why}", dir.display()))
        })?;
        Ok(Self {
            nodes: nodes_of(&dir, &saved),
            witness_port: saved.witness_port,
            dir,
            _lock: None,
        })
    }

    /// Opens or creates a cluster's directory, and locks it against a second start.
    pub fn prepare(dir: &Path, spec: ClusterSpec) -> Result<Self, Failure> {
        fs::create_dir_all(dir).map_err(|error| file_failure("make", dir, &error))?;
        let dir = fs::canonicalize(dir).map_err(|error| file_failure("open", dir, &error))?;
        let lock = lock(&dir)?;
        let saved = match read_saved(&dir)? {
            Some(saved) => saved,
            None => make(&dir, spec)?,
        };
        if spec.has_witness && saved.witness_port.is_none() {
            let why =
                "the cluster there has no witness; leave --witness out, or use another directory";
            return Err(Failure::new(Exit::Usage, format!("{}: {why}", dir.display())));
        }
        if let Some(count) = spec.nodes
            && saved.nodes.len() != usize::from(count)
        {
            let why = format!(
                "{}: the cluster there has {} nodes; leave --nodes out, or use another directory",
                dir.display(),
                saved.nodes.len()
            );
            return Err(Failure::new(Exit::Usage, why));
        }
        Ok(Self {
            nodes: nodes_of(&dir, &saved),
            witness_port: saved.witness_port,
            dir,
            _lock: Some(lock),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn mounts(&self) -> Vec<PathBuf> {
        self.nodes.iter().map(Node::mount).collect()
    }

    pub fn ready_file(&self) -> PathBuf {
        self.dir.join("ready.json")
    }

    pub fn control_socket(&self) -> PathBuf {
        self.dir.join("dev.sock")
    }
}

/// Returns the paths that a `dev` node uses in place of a real machine's, or `None` if `config` is not that of such a
/// node.
pub fn machine_of(config: &Config) -> Option<DevMachine> {
    // Such a node's data directory is `DIR/NAME/data`, so the cluster's directory is two levels up.
    let layout = Layout::open(config.data_dir.ancestors().nth(2)?).ok()?;
    let node = layout.nodes().iter().find(|node| node.data() == config.data_dir)?;
    Some(DevMachine {
        data_dir: node.data(),
        mount: node.mount(),
        installations: node.applications(),
        agent_log: node.agent_log(),
        mounts: layout.mounts(),
    })
}

/// Locks the directory for as long as the returned file is open. Fails if another `dev` has it.
fn lock(dir: &Path) -> Result<File, Failure> {
    let path = dir.join("dev.lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| file_failure("open", &path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let why = "a litefs-py dev runs there already; stop it first, or use another directory";
            Err(Failure::new(Exit::TryAgain, format!("{}: {why}", dir.display())))
        }
        Err(TryLockError::Error(error)) => Err(file_failure("lock", &path, &error)),
    }
}

/// Reads `dev.json`. Returns `None` if the directory has no complete cluster.
fn read_saved(dir: &Path) -> Result<Option<SavedLayout>, Failure> {
    let path = dir.join("dev.json");
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_failure("read", &path, &error)),
    };
    serde_json::from_str(&text).map(Some).map_err(|error| file_failure("read", &path, &error))
}

/// Builds the nodes of the cluster in `dir` from the content of its `dev.json`.
fn nodes_of(dir: &Path, saved: &SavedLayout) -> Vec<Node> {
    let localhost = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    saved
        .nodes
        .iter()
        .map(|node| Node {
            name: node.name.clone(),
            api: localhost(node.api_port),
            mesh: localhost(node.mesh_port),
            litefs_port: node.litefs_port,
            dir: dir.join(&node.name),
        })
        .collect()
}

/// Creates a new cluster in `dir`: chooses the ports, and writes the certificates and each node's configuration.
fn make(dir: &Path, spec: ClusterSpec) -> Result<SavedLayout, Failure> {
    let engine = spec.engine;
    // By default, a witness takes the place of the third node.
    let count = spec.nodes.unwrap_or(NODES_DEFAULT - u8::from(spec.has_witness));
    let ports_per_node = if engine == EngineKind::Litefs { 3 } else { 2 };
    // The last port is for the witness.
    let ports = free_ports(ports_per_node * usize::from(count) + 1)?;
    let saved = SavedLayout {
        witness_port: if spec.has_witness { ports.last().copied() } else { None },
        nodes: (1..=count)
            .zip(ports.chunks_exact(ports_per_node))
            .map(|(number, ports)| SavedNode {
                name: format!("n{number}"),
                mesh_port: ports[0],
                api_port: ports[1],
                litefs_port: ports.get(2).copied(),
            })
            .collect(),
    };
    let nodes = nodes_of(dir, &saved);
    let members: Vec<Member> = (1..)
        .zip(&nodes)
        .map(|(id, node)| Member { id, name: node.name.clone(), address: node.mesh.to_string() })
        .collect();
    let certificates = dir.join("ca");
    let ca = Ca::create(CLUSTER).map_err(|error| file_failure("fill", &certificates, &error))?;
    make_directory(&certificates)?;
    ca.write(&certificates).map_err(|error| file_failure("fill", &certificates, &error))?;
    for (id, node) in (1..).zip(&nodes) {
        make_node(node, id, &members, &ca, engine)?;
    }
    let text =
        serde_json::to_string_pretty(&saved).map_err(|error| file_failure("write", dir, &error))?;
    replace_file(&dir.join("dev.json"), &text)?;
    Ok(saved)
}

/// Creates a node's directories, and writes its certificate and configuration.
fn make_node(
    node: &Node,
    id: u64,
    members: &[Member],
    ca: &Ca,
    engine: EngineKind,
) -> Result<(), Failure> {
    let tls = node.dir.join("tls");
    let data = node.data();
    for directory in [&node.dir, &tls, &data, &node.mount()] {
        make_directory(directory)?;
    }
    let failed = |error: &dyn std::fmt::Display| file_failure("fill", &tls, error);
    let identity = ca.issue(&node.name).map_err(|error| failed(&error))?;
    identity.write(&tls).map_err(|error| failed(&error))?;
    fs::write(tls.join("ca.crt"), ca.certificate_pem()).map_err(|error| failed(&error))?;

    let mut config = Config::new(CLUSTER, id, members.to_vec());
    config.bootstrap = id == 1;
    config.engine = engine;
    if let Some(port) = node.litefs_port {
        config.litefs.port = port;
    }
    config.data_dir = data;
    config.mount.path = node.mount();
    config.mount.owner = rustix::process::getuid().as_raw().to_string();
    config.mount.group = rustix::process::getgid().as_raw().to_string();
    // Only root may allow other users, unless /etc/fuse.conf permits it (mount.fuse3(8)).
    config.mount.allow_other = rustix::process::getuid().is_root();
    // A real node makes the directory beneath its mount immutable. Here the user must be able to remove it.
    config.mount.immutable = Immutable::Off;
    config.mesh.listen = node.mesh;
    config.mesh.tls.ca = tls.join("ca.crt");
    config.mesh.tls.cert = tls.join("node.crt");
    config.mesh.tls.key = tls.join("node.key");
    config.mesh.tls.ca_key = Some(node.dir.with_file_name("ca").join("ca.key"));
    config.api.listen = node.api;
    config.api.socket = node.socket();
    config.check().map_err(|error| {
        Failure::new(Exit::Usage, format!("{}: {error}", node.config().display()))
    })?;
    let text = show(&config).map_err(|error| file_failure("write", &node.config(), &error))?;
    replace_file(&node.config(), &text)
}

fn make_directory(path: &Path) -> Result<(), Failure> {
    fs::create_dir_all(path).map_err(|error| file_failure("make", path, &error))
}

/// Finds free ports, counting up from a random one.
fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let start = rand::random_range(PORTS);
    let free: Vec<u16> = (start..PORTS.end)
        .chain(PORTS.start..start)
        .filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .take(count)
        .collect();
    if free.len() < count {
        let why = format!("no {count} free ports on 127.0.0.1 between 15000 and 32000");
        return Err(Failure::new(Exit::Unavailable, why));
    }
    Ok(free)
}

/// Replaces a file in one step: a reader finds the old one or the new one.
pub fn replace_file(path: &Path, text: &str) -> Result<(), Failure> {
    let new = path.with_extension("new");
    fs::write(&new, text)
        .and_then(|()| fs::rename(&new, path))
        .map_err(|error| file_failure("write", path, &error))
}

/// Removes a file that may not be there.
pub fn remove_if_exists(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(file_failure("remove", path, &error))
        }
        _ => Ok(()),
    }
}
