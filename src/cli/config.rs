//! `litefs-py config`: checks and shows configuration files, and changes the settings of a running node.
//!
//! A node runs with the settings of its file, overlaid with the changes of `config set`, which it stores apart from the
//! file. Some settings, such as the backup's, are *shared*: a change goes to all nodes unless `--local` is given.
//! `config set` and `config diff` ask the node, and print a table of what differs from the file. The other subcommands
//! need no running node. Parsing and validation are in the crate `config`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config_file::{load_config, read_file};
use super::output::{eprint_line, json, print, table};
use super::target::{ConfigFile, NodeArgs};
use super::{CONFIG_PATH, Exit, Failure, block_on, doctor};
use litefs_py_api::requests::GetConfig;
use litefs_py_api::requests::{ChangeConfig, ConfigPatch, GetStatus, Json};
use litefs_py_base::engine::{SafetyLevel, Status};
use litefs_py_base::report::doctor::{Check, State};
use litefs_py_base::text;
use litefs_py_config::{
    self as config, Format, SecretUrl, flatten_settings, hide_tokens, is_shared, patch_of,
};
use litefs_py_litefs::{ImportOptions, import_config};
use litefs_py_node::setup::named_files;

/// The arguments of `litefs-py config`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Check a file and the secrets that it names. Each problem is printed on one line, and the exit code is then 78.
    Check {
        #[command(flatten)]
        file: FileArgs,
        /// Check only the file itself, for example on a machine that does not have the secrets.
        #[arg(long)]
        text_only: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print a configuration file with all defaults filled in.
    Show(FileArgs),
    /// Change a setting of the running node; backup.*, webhooks, notify and heartbeat change on all nodes. The change
    /// survives restarts, and `null` undoes it.
    Set {
        #[command(flatten)]
        target: NodeArgs,
        /// The setting, such as `write.lock_wait`.
        key: String,
        /// The new value, such as 20ms. Write a list in JSON. A single URL needs no list.
        value: String,
        /// Change only this node.
        #[arg(long)]
        local: bool,
    },
    /// Show which settings of the running node differ from its file.
    Diff {
        #[command(flatten)]
        target: NodeArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Convert LiteFS's own `litefs.yml` to a configuration. It is refused if a setting cannot keep its meaning.
    ImportLitefs(ImportLitefs),
    /// Print the JSON schema of configuration files.
    Schema,
    /// Print docs/reference/configuration.md.
    #[command(hide = true)]
    Docs,
    /// Print the lines `NAME=VALUE` of a file without quotes and comments, for the script of an image's first boot.
    #[command(hide = true)]
    Assignments { file: PathBuf },
}

/// The configuration file to read, given as a positional argument, or by `--config` or `--dir`.
#[derive(Debug, clap::Args)]
struct FileArgs {
    #[arg(conflicts_with = "dir", help = format!("The file, as with --config [default: {CONFIG_PATH}]"))]
    file: Option<PathBuf>,
    #[command(flatten)]
    of_node: ConfigFile,
}

impl FileArgs {
    fn path(&self) -> Result<PathBuf, Failure> {
        self.file.clone().map_or_else(|| self.of_node.path(), Ok)
    }
}

/// The arguments of `config import-litefs`.
#[derive(Debug, clap::Args)]
struct ImportLitefs {
    /// The path of the `litefs.yml`.
    #[arg(default_value = "/etc/litefs.yml")]
    file: PathBuf,
    /// The cluster's name: lower-case letters, digits and hyphens.
    #[arg(long, default_value = "app")]
    cluster: String,
    /// This node's id, 1 or higher.
    #[arg(long, default_value_t = 1)]
    id: u64,
    /// Leave `$NAME` and `${NAME}` as they are, as LiteFS does with the option of this name.
    #[arg(long)]
    no_expand_env: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Check { file, text_only, json: as_json } => {
            let file = file.path()?;
            let summary = check_file(&file, *text_only)?;
            print(&if *as_json {
                json(&serde_json::json!({"file": file.to_string_lossy(), "verdict": summary}))?
            } else {
                format!("{}: {summary}\n", file.display())
            })
        }
        Command::Show(file) => {
            let file = file.path()?;
            let shown = config::show(&load_config(&file)?).map_err(|error| {
                Failure::new(Exit::Software, format!("cannot show {}: {error}", file.display()))
            })?;
            print(&shown)
        }
        Command::Set { .. } | Command::Diff { .. } => print(&block_on(set_or_diff(args))?),
        Command::ImportLitefs(import) => import_litefs(import),
        Command::Schema => print(&json(&config::schema())?),
        Command::Docs => print(&config::manual()),
        Command::Assignments { file } => {
            let text = read_file(file)?;
            let lines = text::assignments(&text).map(|(name, value)| format!("{name}={value}\n"));
            print(&lines.collect::<String>())
        }
    }
}

/// Checks a configuration file, and unless `text_only` also the certificates and secrets that it names. Prints warnings,
/// and returns the summary to show for a valid file.
fn check_file(file: &Path, text_only: bool) -> Result<&'static str, Failure> {
    let config = load_config(file)?;
    let shown = file.display();
    if text_only {
        return Ok("fine");
    }
    let describe = |check: &Check| {
        format!(
            "{shown}: {}: {}; {}",
            check.name,
            check.found,
            check.advice.as_deref().unwrap_or_default()
        )
    };
    let file_checks = [named_files::certificates(&config), named_files::secrets(&config)].concat();
    let wrong: Vec<_> =
        file_checks.iter().filter(|check| check.state == State::Wrong).map(describe).collect();
    if !wrong.is_empty() {
        return Err(Failure::new(Exit::Config, wrong.join("\n")));
    }
    // If a node runs with this file, its problems with the backup and with settings are shown too. They need not be the
    // file's fault, so they do not change the exit code.
    let status = NodeArgs::for_config(file).send_blocking(&GetStatus {}).ok();
    let mut node_checks = status.map_or_default(|status| doctor::cluster::inspect(&status));
    node_checks.retain(|check| matches!(&*check.name, "backup" | "settings"));
    for check in file_checks.iter().chain(&node_checks).filter(|check| check.state != State::Fine) {
        eprint_line(&format!("warning: {}", describe(check)));
    }
    let has_failure = node_checks.iter().any(|check| check.state == State::Wrong);
    Ok(if has_failure { "valid, but the backup fails" } else { "fine" })
}

/// Converts a `litefs.yml`. Prints the configuration to standard output, and notes on the conversion to standard error.
fn import_litefs(args: &ImportLitefs) -> Result<(), Failure> {
    let text = read_file(&args.file)?;
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let cluster = args.cluster.clone();
    let expand_env = !args.no_expand_env;
    let is_root = rustix::process::geteuid().is_root();
    let options = ImportOptions { cluster, id: args.id, hostname, is_root, expand_env };
    let env = |name: &str| std::env::var(name).ok();
    let imported = import_config(&text, &options, &env).map_err(|error| {
        let lines: Vec<String> =
            error.0.iter().map(|problem| format!("{}: {problem}", args.file.display())).collect();
        Failure::new(Exit::Config, lines.join("\n"))
    })?;
    // Only the settings that differ from the defaults are printed.
    let shown = config::show_changed(&imported.config).map_err(|error| {
        Failure::new(Exit::Software, format!("cannot write the configuration: {error}"))
    })?;
    for (key, why) in &imported.notes {
        eprint_line(&format!("litefs-py: {key}: {why}"));
    }
    print(&shown)
}

/// Runs `config set` or `config diff`, which ask a running node, and returns the text to print.
pub async fn set_or_diff(args: &Args) -> Result<String, Failure> {
    match &args.command {
        Command::Set { target, key, value, local } => {
            set(target, key, value, !local && is_shared(key)).await
        }
        Command::Diff { target, json: true } => json(&differences(target).await?),
        Command::Diff { target, json: false } => differences_table(target).await,
        // `run` handles the other subcommands itself.
        _ => Ok(String::new()),
    }
}

/// Converts the text that the user has typed for the setting `key` into its JSON value.
///
/// The text is read as JSON, or as a YAML list or map. Anything else is a string. For the settings that take a list,
/// that string stands for a list with one entry.
fn parse_setting(key: &str, text: &str) -> Result<Value, Failure> {
    let value = serde_json::from_str(text).unwrap_or_else(|_| match key {
        _ if text.trim_start().starts_with(['[', '{']) => {
            config::parse_value(text).unwrap_or_else(|_| text.into())
        }
        "backup.targets" | "webhooks" => serde_json::json!([{ "url": text }]),
        "backup.exclude" => serde_json::json!([text]),
        _ => text.into(),
    });
    match value {
        Value::String(url) if key == "notify" => notify_list_from_url(url),
        value => Ok(value),
    }
}

/// Changes a setting, on all nodes if `everywhere`. Returns the table of what differs from the file afterwards.
async fn set(
    target: &NodeArgs,
    key: &str,
    text: &str,
    everywhere: bool,
) -> Result<String, Failure> {
    let value = parse_setting(key, text)?;
    let sets_heartbeat = key == "heartbeat" && !value.is_null();
    let client = target.client().await?;
    client
        .send(&ChangeConfig { everywhere, body: Json(ConfigPatch(patch_of(key, value))) })
        .await?;
    // Warn of the members that do not have the new value.
    if everywhere {
        let status = client.send(&GetStatus {}).await?;
        for member in status.members.iter().filter(|member| !member.reachable) {
            eprint_line(&format!(
                "{} cannot be reached, and gets the change when it is back",
                member.name
            ));
        }
        for difference in
            status.config_differences.iter().filter(|difference| difference.key == key)
        {
            eprint_line(&format!("warning: {difference}; see the log there"));
        }
    }
    if sets_heartbeat {
        warn_of_silent_heartbeat(&client.send(&GetStatus {}).await?);
    }
    differences_table(target).await
}

/// Builds the value of `notify`, the list of receivers of alerts, from a single URL. Fails unless the URL shows which
/// service's message format it takes.
fn notify_list_from_url(url: String) -> Result<Value, Failure> {
    // The notification service ntfy shows its addresses without a scheme, as in `ntfy.sh/topic`, and users copy that.
    let url = SecretUrl(if url.starts_with("ntfy.") { format!("https://{url}") } else { url });
    let usage = |why: &dyn Display| Failure::new(Exit::Usage, format!("notify: {why}"));
    if let Some(why) = url.error() {
        return Err(usage(&why));
    }
    let Some(format) = url.parse().ok().as_ref().and_then(Format::from_url) else {
        let keys = Format::ALL.map(Format::key).join(", ");
        return Err(usage(&format!(
            "say which format the receiver takes, as in '[{{ntfy: URL}}]'; the formats are {keys}"
        )));
    };
    Ok(serde_json::json!([{ format.key(): url }]))
}

/// Warns if the heartbeat URL is not being called yet.
///
/// The cluster calls that URL periodically, so that an outside monitor such as Healthchecks raises an alarm when the calls
/// stop. It does so only while it is *safe*: able to survive the loss of any one machine, and backed up. The monitor may
/// raise no alarm before the first call.
fn warn_of_silent_heartbeat(status: &Status) {
    let safety = &status.safety;
    if safety.level != SafetyLevel::Safe {
        let cause = safety.problems.first().map_or_default(|worst| format!(" ({})", worst.text));
        eprint_line(&format!(
            "warning: the heartbeat is not called yet, because the cluster's safety is \"{}\"{cause}. Your monitor may raise \
             no alarm before its first call, so solve the problems that litefs-py status lists.",
            safety.level.label()
        ));
    }
}

/// Formats a value as `config set` takes it. The entries of a list, such as backup targets, show only what is set.
fn render_value(value: &Value) -> String {
    let mut value = value.clone();
    for entry in value.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        entry.retain(|_, field| !field.is_null());
    }
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// A setting that differs from the file. The secrets in its values are hidden.
#[derive(Debug, serde::Serialize)]
struct Difference {
    key: String,
    file: Value,
    running: Value,
    why: &'static str,
}

/// Compares the running configuration with the file. If the node is on this machine, the file is read again, so that
/// edits since the node's start show up. Otherwise the node reports what it has read.
async fn differences(target: &NodeArgs) -> Result<Vec<Difference>, Failure> {
    let view = target.send(&GetConfig {}).await?;
    let file = match target.file().await? {
        Some(path) => serde_json::to_value(load_config(&path)?).unwrap_or_default(),
        None => view.file.clone(),
    };
    // These map each dotted key, such as `write.lock_wait`, to its value.
    let file = flatten_settings(&file);
    let running = flatten_settings(&view.running);
    let keys = file.keys().chain(running.keys()).collect::<BTreeSet<_>>();
    let value_in =
        |values: &BTreeMap<String, Value>, key| values.get(key).cloned().unwrap_or_default();
    let differing: Vec<Difference> = keys
        .into_iter()
        .map(|key| Difference {
            key: key.clone(),
            file: value_in(&file, key),
            running: value_in(&running, key),
            why: if view.changed.has_changed(key) {
                "changed while it runs"
            } else {
                "the file is newer: restart the node"
            },
        })
        .filter(|setting| setting.file != setting.running)
        // `mount.files` is accepted but has no effect, so a difference in it does not matter.
        .filter(|setting| setting.key != "mount.files")
        .map(|mut setting| {
            hide_tokens([(&setting.key, &mut setting.file), (&setting.key, &mut setting.running)]);
            setting
        })
        .collect();
    Ok(differing)
}

/// Formats the differences between the running configuration and the file as a table.
async fn differences_table(target: &NodeArgs) -> Result<String, Failure> {
    let differing = differences(target).await?;
    if differing.is_empty() {
        return Ok("the running settings match the file\n".to_owned());
    }
    let rows: Vec<_> = differing
        .iter()
        .map(|setting| {
            [
                setting.key.clone(),
                render_value(&setting.file),
                render_value(&setting.running),
                setting.why.to_owned(),
            ]
        })
        .collect();
    Ok(table(["KEY", "FILE", "RUNNING", "WHY"], &rows))
}
