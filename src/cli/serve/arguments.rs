//! The options of `litefs-py serve`.

use std::ffi::OsString;
use std::path::PathBuf;

use litefs_py_config::EngineKind;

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
    /// A file with further settings as in config.yml, without cluster, node, members and bootstrap. It is read at each start.
    #[arg(long, value_name = "FILE", env = "LITEFS_PY_SETTINGS")]
    pub(super) settings: Option<PathBuf>,
    /// The user that runs the application and the migration, and owns the mount. Root has to give one.
    #[arg(long, env = "LITEFS_PY_USER")]
    pub(super) user: Option<String>,
    /// A shell command that has to succeed before the application starts. One node runs it at a time, and can write meanwhile.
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
