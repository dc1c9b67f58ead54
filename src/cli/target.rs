//! The options that say which node a subcommand asks, and the client that they lead to.
//!
//! [`NodeArgs`] is part of the arguments of every subcommand that uses the node's HTTP API. It finds the node in one of
//! three ways: at the URL of `--api`, in the local test cluster of `litefs-py dev` that `--dir` names, or else at the
//! Unix socket in the configuration file. [`ConfigFile`] is the same choice for the commands that only read that file.

use std::path::{Path, PathBuf};

use hyper::Uri;
use serde::de::DeserializeOwned;

use super::config_file::{load_config, read_bytes};
use super::dev::{Layout, Node};
use super::{CONFIG_PATH, Exit, Failure, block_on};
use litefs_py_api::requests::GetConfig;
use litefs_py_api::{Address, Client, Request};
use litefs_py_base::text;
use litefs_py_config::Config;

/// The options that choose the node to ask.
#[derive(Debug, Clone, clap::Args)]
pub struct NodeArgs {
    /// The node's configuration file, which names its Unix socket.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    pub config: PathBuf,
    /// Connect to this URL instead, such as `http://10.0.0.1:8008` or `unix:/run/litefs-py/api.sock`.
    #[arg(long, value_name = "URL", conflicts_with = "dir")]
    pub api: Option<String>,
    /// The file with the bearer token for --api.
    #[arg(long, value_name = "FILE", env = "LITEFS_PY_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Connect to the first running node of the `dev` cluster in this directory.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Connect to this node of the `dev` cluster.
    #[arg(long, value_name = "NAME", requires = "dir")]
    pub node: Option<String>,
}

/// The options that choose a node's configuration file, for the commands that need no running node.
#[derive(Debug, Clone, clap::Args)]
pub struct ConfigFile {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH, env = "LITEFS_PY_CONFIG")]
    config: PathBuf,
    /// Use a node of the `dev` cluster in this directory instead.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Use this node of the `dev` cluster. By default, it is the first one that runs, or else n1.
    #[arg(long, value_name = "NAME", requires = "dir")]
    node: Option<String>,
}

impl ConfigFile {
    pub fn path(&self) -> Result<PathBuf, Failure> {
        match &self.dir {
            Some(dir) => Ok(block_on(dev_node(dir, self.node.as_deref()))?.config()),
            None => Ok(self.config.clone()),
        }
    }
}

impl NodeArgs {
    /// Returns the options for the node that has this configuration file.
    pub fn for_config(config: &Path) -> Self {
        Self { config: config.to_owned(), api: None, token_file: None, dir: None, node: None }
    }

    /// Returns a client for the node. Only with `--dir` does it check that the node answers, to give advice on starting
    /// it.
    pub async fn client(&self) -> Result<Client, Failure> {
        let token = match &self.token_file {
            Some(file) => Some(read_token(file)?),
            None => None,
        };
        if let Some(url) = &self.api {
            return Ok(Client { address: address_at(url)?, token });
        }
        if let Some(dir) = &self.dir {
            let node = dev_node(dir, self.node.as_deref()).await?;
            let client = Client::for_socket(node.socket());
            return match client.reachable().await.map_err(Failure::from) {
                Err(Failure { exit: exit @ Exit::Unavailable, .. }) => {
                    let dev = format!("litefs-py dev --dir {}", dir.display());
                    let advice = match &self.node {
                        Some(name) => format!("{dev} restart {name} starts it"),
                        None => format!("{dev} starts the cluster"),
                    };
                    Err(Failure::new(
                        exit,
                        format!("cannot reach the node at {}; {advice}", client.address),
                    ))
                }
                reached => reached.map(|()| client),
            };
        }
        let config = load_config(&self.config)?;
        Ok(Client::for_socket(config.api.socket))
    }

    /// Sends a request to the node, and decodes its answer.
    pub async fn send<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, Failure> {
        Ok(self.client().await?.send(request).await?)
    }

    /// Like [`Self::send`], for callers that are not asynchronous.
    pub fn send_blocking<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, Failure> {
        block_on(self.send(request))
    }

    /// Asks the node for the configuration that is in effect.
    pub fn running_config(&self) -> Result<Config, Failure> {
        let view = self.send_blocking(&GetConfig {})?;
        serde_json::from_value(view.running).map_err(|error| {
            Failure::new(Exit::Software, format!("cannot read the node's configuration: {error}"))
        })
    }

    /// Returns the running node's configuration, including changes by `config set`. If that fails, it is read from
    /// the file.
    pub fn running_or_file_config(&self) -> Result<Config, Failure> {
        let failure = match self.running_config() {
            Ok(config) => return Ok(config),
            Err(failure) => failure,
        };
        match block_on(self.file())? {
            Some(file) => load_config(&file),
            None => Err(failure),
        }
    }

    /// Returns the path of the node's configuration file, or `None` with `--api`, where the node may be on another
    /// machine.
    pub async fn file(&self) -> Result<Option<PathBuf>, Failure> {
        match &self.dir {
            Some(dir) => Ok(Some(dev_node(dir, self.node.as_deref()).await?.config())),
            None => Ok(self.api.is_none().then(|| self.config.clone())),
        }
    }
}

/// Reads the option --api: `http://host:port`, or `unix:/path/of/api.sock`.
pub fn address_at(url: &str) -> Result<Address, Failure> {
    if let Some(path) = url.strip_prefix("unix:").filter(|path| path.starts_with('/')) {
        return Ok(Address::Socket(path.into()));
    }
    let wrong = |why: &str| Failure::new(Exit::Usage, format!("--api {url}: {why}"));
    let uri: Uri = url.parse().map_err(|_| wrong("this is not a URL; write http://host:port"))?;
    match uri.scheme_str() {
        Some("http") => {}
        Some("https") => {
            return Err(wrong("a node supports only http://; write http://host:port"));
        }
        _ if url.starts_with('/') => {
            return Err(wrong("this is a path; --config names the node of this machine"));
        }
        _ => return Err(wrong(&format!("http:// is missing; write http://{url}"))),
    }
    let host = uri.host().ok_or_else(|| wrong("a host is missing"))?;
    if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
        return Err(wrong("write it without a path"));
    }
    // 8008 is the default port of the API.
    Ok(Address::Tcp(format!("{host}:{}", uri.port_u16().unwrap_or(8008))))
}

/// Returns the node of this name in the `dev` cluster in `dir`. Without a name, it is the first that runs, or else the
/// first.
async fn dev_node(dir: &Path, name: Option<&str>) -> Result<Node, Failure> {
    let layout = Layout::open(dir)?;
    let mut wanted = layout.nodes().iter().filter(|node| name.is_none_or(|name| name == node.name));
    for node in wanted.clone() {
        let client = Client::for_socket(node.socket());
        if client.reachable().await.is_ok() {
            return Ok(node.clone());
        }
    }
    wanted.next().cloned().ok_or_else(|| {
        let name = name.unwrap_or_default();
        Failure::new(Exit::Usage, format!("{}: there is no node {name:?}", dir.display()))
    })
}

/// Reads the bearer token from a file.
fn read_token(path: &Path) -> Result<String, Failure> {
    text::token(&read_bytes(path)?).map_err(|error| {
        Failure::new(Exit::Usage, format!("--token-file {}: {error}", path.display()))
    })
}
