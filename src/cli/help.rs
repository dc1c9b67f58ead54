//! Adds to `--help` what clap does not generate: the commands in groups by purpose, and examples for the common ones.
//!
//! `main` passes the derived command line through [`complete`] before it parses the arguments or writes manual pages.

use std::fmt::Write as _;

use clap::Command;

/// The title of each group, and its commands. Every command that is not hidden is in exactly one group.
pub const GROUPS: [(&str, &[&str]); 6] = [
    ("Everyday commands", &["status", "app", "backup", "restore", "top", "login", "doctor", "dev"]),
    ("Set up a cluster", &["init", "token", "join", "seed", "serve", "node", "witness", "config"]),
    ("Work with databases", &["databases", "export", "import", "check", "barrier"]),
    ("Maintain a cluster", &["member", "upgrade", "switchover", "history", "notify", "ca"]),
    ("Repair and convert", &["recover", "diverged", "unmount", "unpack", "convert", "files"]),
    ("Other commands", &["run", "native", "openapi", "completions"]),
];

/// Each command with its examples. `tests/cluster/test_command_line.py` runs them. A line has at most 78 characters, so
/// that a terminal breaks none.
pub const EXAMPLES: [(&str, &str); 26] = [
    (
        "status",
        "# See the members, the applications and whether the cluster is safe
litefs-py status
# Give the same to a script
litefs-py status --json
# Follow a failover as it happens
litefs-py status --watch",
    ),
    (
        "app",
        "# See where each application runs
litefs-py app list
# Move everything off n2 before its maintenance, and allow it again afterwards
litefs-py app drain n2
litefs-py app undrain n2",
    ),
    (
        "app add",
        "# Take over a Compose project, and give it an address that follows it
litefs-py app add gitea --compose ./compose.yaml --address 192.168.1.50
# Take over a systemd service
litefs-py app add vault --unit vaultwarden.service
# Serve the files in /litefs/web at port 8000 of every machine
litefs-py app add web --listen :8000 --to :8001 -- \\
  python3 -m http.server 8001 --directory /litefs/web",
    ),
    (
        "app list",
        "# See where each application runs, and which standbys it has\nlitefs-py app list",
    ),
    (
        "app logs",
        "# Print the last 20 lines
litefs-py app logs web --lines 20
# Keep printing, also after a failover
litefs-py app logs web --follow",
    ),
    ("app test", "# Prove that each standby can run the application\nlitefs-py app test web"),
    ("app move", "# Make n2 the active machine\nlitefs-py app move web --to n2"),
    (
        "app clone",
        "# Run a copy with the present data, at port 8002 of every machine
litefs-py app clone web rehearsal --listen :8002",
    ),
    (
        "app exec",
        "# List its files, whichever machine runs it
litefs-py app exec web -- ls -l /litefs/web
# In the crontab of every machine, where it runs once
litefs-py app exec web --if-active -- touch /litefs/web/checked",
    ),
    ("app restart", "# Let it read its settings again\nlitefs-py app restart web"),
    ("app stop", "# Stop it on all machines\nlitefs-py app stop web"),
    ("app start", "# Start it again\nlitefs-py app start web"),
    (
        "app update",
        "# Run it on n1 whenever that is available
litefs-py app update web --prefer n1
# Take that option away again
litefs-py app update web --unset prefer",
    ),
    (
        "app remove",
        "# Remove it, and copy its data out of the cluster
litefs-py app remove web --copy-to ./web",
    ),
    (
        "backup",
        "# Turn the backup on, into a directory that exists
litefs-py config set backup.targets file:///mnt/backup
# Wait until it has everything, and see how it is doing
litefs-py backup now
litefs-py backup status
# See what a directory held five minutes ago
litefs-py backup list /litefs/shop --at '5 minutes ago'
# Do a test restore
litefs-py backup drill",
    ),
    (
        "restore",
        "# Get the newest state of a database as a plain file
litefs-py restore /litefs/shop/app.db restored.db
# Bring back a file that was deleted
litefs-py restore /litefs/shop/logo.png --in-place --at '5 minutes ago'
# Put an earlier state of a directory beside the present one
litefs-py restore /litefs/shop --as /litefs/old-shop --at '5 minutes ago'",
    ),
    ("top", "# Watch the cluster until you press q\nlitefs-py top"),
    ("login", "# Print the link, and then open it in a browser\nlitefs-py login"),
    (
        "doctor",
        "# Find out what this machine lacks, also before it is set up
litefs-py doctor",
    ),
    (
        "dev",
        "# Run three nodes until you press Ctrl-C
litefs-py dev --dir demo
# In another terminal, let a node fail, look at the cluster, and bring it back
litefs-py dev --dir demo kill n1
litefs-py status --dir demo
litefs-py dev --dir demo restart n1",
    ),
    ("databases", "# See each database's size, and who writes to it\nlitefs-py databases"),
    (
        "export",
        "# Copy a database while programs use it
litefs-py export /litefs/shop/app.db copy.db",
    ),
    ("import", "# Put an SQLite file into the cluster\nlitefs-py import copy.db /litefs/new.db"),
    (
        "check",
        "# Check one database, or all of them
litefs-py check /litefs/shop/app.db
litefs-py check",
    ),
    (
        "member",
        "# See the members
litefs-py member list
# Wait until the cluster can do without n2, for example before its reboot
litefs-py member can-stop n2 --wait",
    ),
    (
        "config",
        "# Check this machine's configuration file
litefs-py config check
# Change a setting of the running node, and see what differs from the file
litefs-py config set log.level debug
litefs-py config diff",
    ),
];

const ADVICE: &str = "\
To try it on this machine, run `litefs-py dev --dir demo`, and add `--dir demo`
to the other commands. `litefs-py COMMAND --help` shows options and examples.";

/// Adds the groups and the examples to the program's help.
pub fn with_groups_and_examples(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        let _ = writeln!(groups, "{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(groups, "  {literal}{:11}{literal:#}  {about}", command.get_name());
        }
        groups.push('\n');
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{header}Options:{header:#}\n{{options}}\n\n{ADVICE}"
    );
    EXAMPLES.iter().fold(program.help_template(template), |program, (path, examples)| {
        let lines: String = examples.lines().flat_map(|line| ["\n  ", line]).collect();
        with_text_after(program, path, &format!("{header}Examples:{header:#}{lines}"))
    })
}

/// Puts `text` at the end of the help of the subcommand that `path` names, such as `app add`.
fn with_text_after(command: Command, path: &str, text: &str) -> Command {
    if path.is_empty() {
        return command.after_help(text.to_owned());
    }
    let (name, rest) = path.split_once(' ').unwrap_or((path, ""));
    // `mut_subcommand` would move the command to the end of its list.
    command.mut_subcommands(|below| {
        if below.get_name() == name { with_text_after(below, rest, text) } else { below }
    })
}
