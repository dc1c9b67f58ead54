//! The options that say which node a subcommand asks.

use std::path::{Path, PathBuf};

use super::client::{Address, Client};
use super::config_file::{load_config, read_bytes};
use super::dev::Layout;
use super::{CONFIG_PATH, Exit, Failure, block_on};
use litefs_py_base::config::{Config, ConfigView};
use litefs_py_base::text;

/// Which node to ask.
#[derive(Debug, Clone, clap::Args)]
pub struct Target {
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

impl Target {
    /// The node that has this configuration file.
    pub fn of(config: &Path) -> Self {
        Self { config: config.to_owned(), api: None, token_file: None, dir: None, node: None }
    }

    pub async fn client(&self) -> Result<Client, Failure> {
        let token = match &self.token_file {
            Some(file) => Some(read_token(file)?),
            None => None,
        };
        if let Some(url) = &self.api {
            return Ok(Client { address: Address::from_url(url)?, token });
        }
        if let Some(dir) = &self.dir {
            return self.dev_client(dir).await;
        }
        let config = load_config(&self.config)?;
        Ok(Client { address: Address::Socket(config.api.socket), token: None })
    }

    /// Asks the node for the configuration that is in effect.
    pub fn running_config(&self) -> Result<Config, Failure> {
        let view: ConfigView = block_on(async { self.client().await?.get("/config").await })?;
        serde_json::from_value(view.running).map_err(|error| {
            Failure::new(Exit::Software, format!("cannot read the node's configuration: {error}"))
        })
    }

    /// The configuration file of the node that is asked, if it runs on this machine.
    pub fn file(&self) -> Option<&Path> {
        (self.api.is_none() && self.dir.is_none()).then_some(self.config.as_path())
    }

    async fn dev_client(&self, dir: &Path) -> Result<Client, Failure> {
        let layout = Layout::open(dir)?;
        let mut last = None;
        for node in layout.nodes() {
            if self.node.as_ref().is_some_and(|name| *name != node.name) {
                continue;
            }
            let client = Client { address: Address::Socket(node.socket()), token: None };
            match client.reachable().await {
                Ok(()) => return Ok(client),
                Err(failure) => last = Some(failure),
            }
        }
        Err(last.unwrap_or_else(|| {
            let name = self.node.as_deref().unwrap_or_default();
            Failure::new(Exit::Usage, format!("{}: there is no node {name:?}", dir.display()))
        }))
    }
}

/// Reads the bearer token from a file.
fn read_token(path: &Path) -> Result<String, Failure> {
    text::token(&read_bytes(path)?).map_err(|error| {
        Failure::new(Exit::Usage, format!("--token-file {}: {error}", path.display()))
    })
}
