"""The daemon's configuration. Made of `litefs-py config schema` by tools/settings.py; do not edit."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field


class Section(BaseModel):
    """An unknown key is an error, as it is to the daemon."""

    model_config = ConfigDict(extra="forbid", validate_default=True)


_DURATION = "^([0-9]+([.][0-9]+)? ?(us|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?) ?)+$"
_SIZE = "^[0-9]+([.][0-9]+)? ?([KMGTkmgt]i?)?[Bb]?$"


class Api(Section):
    """Health checks, metrics and administration over HTTP."""

    expose_metrics: bool = Field(
        default=False,
        description="Whether `/metrics` answers without a token on addresses other than loopback.",
    )
    listen: str = Field(
        default="127.0.0.1:8008",
        description="The address and port to listen on. Unless it is a loopback address, only the health checks answer without a token.",
    )
    socket: str = Field(
        default="/run/litefs-py/api.sock",
        description="The Unix socket that the command line uses. It needs no token, and has mode 0660.",
    )
    socket_group: str | None = Field(
        default=None,
        description="The group of the socket, as a name or id. The default is the node's own group.",
    )
    token_file: str | None = Field(
        default=None,
        description="The file that holds the bearer token. If it is not set, changes need the Unix socket or a token from `litefs-py login`.",
    )


class BackupTarget(Section):
    """Where the databases are backed up to."""

    credentials: str | None = Field(
        default=None,
        description="A file with S3 credentials in the format of `~/.aws/credentials`, whose section `default` is used. If it is not set, the node reads `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` from its environment.",
    )
    key_file: str | None = Field(
        default=None,
        description="A file with the encryption key: one line of at least 32 random characters. Everything is encrypted before it leaves the machine. Only litefs-py can restore an encrypted backup.",
    )
    url: str = Field(
        description="The target, which no other cluster may use. Write `file:///mnt/backup` for a directory on another disk or a network share, `s3://BUCKET/PREFIX?region=eu-central-1` for Amazon S3, and `s3://BUCKET/PREFIX?endpoint=https://HOST:9000` for a compatible service."
    )


class Backup(Section):
    """Continuous backup of all databases."""

    drill_changed_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="45m",
        description="How often the databases that have changed are tested between two full test restores. `0s` turns that off.",
    )
    drill_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="24h",
        description="How often a follower does a test restore of every database from each target. `0s` turns these test restores off.",
    )
    exclude: list[str] = Field(
        default_factory=list,
        description="The databases that are not backed up. `*` matches any characters.",
    )
    interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="1s", description="The shortest time between two uploads of new changes."
    )
    keep: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="168h",
        description="How long every state stays restorable, including the states of deleted databases.",
    )
    keep_daily: Annotated[int, Field(ge=0)] = Field(
        default=7,
        description="For how many days the state at midnight (UTC) stays restorable, however short `keep` is.",
    )
    keep_monthly: Annotated[int, Field(ge=0)] = Field(
        default=12,
        description="For how many months the state at the beginning of the month stays restorable.",
    )
    keep_weekly: Annotated[int, Field(ge=0)] = Field(
        default=4,
        description="For how many weeks the state at the beginning of Monday stays restorable.",
    )
    targets: list[BackupTarget] = Field(
        default_factory=list,
        description="Where the databases are backed up to. Without a target there is no backup.",
    )


class LitefsBeforeExec(Section):
    """A command that runs before the application."""

    command: list[str] = Field(description="A program and its arguments.")
    if_candidate: bool = Field(
        default=False, description="Whether it is skipped on a node that cannot become the primary."
    )


class Litefs(Section):
    """The settings for `engine: litefs`."""

    before_exec: list[LitefsBeforeExec] = Field(
        default_factory=list,
        description="Commands that run one after the other before `exec`, such as a migration.",
    )
    binary: str | None = Field(
        default=None,
        description="The path of [our build of LiteFS](../internals/litefs.md#the-patch). By default, the node uses the one that was installed with it.",
    )
    candidate: bool = Field(
        default=True, description="Whether this node may become the primary. A learner never does."
    )
    compress: bool = Field(
        default=True, description="Whether LiteFS compresses its transaction files."
    )
    data_dir: str | None = Field(
        default=None,
        description="LiteFS's data directory, which may be that of an earlier installation. The default is `litefs` in `data_dir`.",
    )
    exec: list[str] = Field(
        default_factory=list,
        description="A program and its arguments. The node starts it once it is ready, passes signals on to it, and stops it before LiteFS. When the program exits, the node exits with the same code.",
    )
    exit_on_error: bool = Field(
        default=True,
        description="Whether the node exits when a command of `before_exec` fails. Otherwise it goes on without `exec`, and is not ready.",
    )
    external_backup: bool = Field(
        default=False,
        description="Whether you back the databases up yourself. The node cannot check that, so its safety is `unknown` until you set this.",
    )
    port: Annotated[int, Field(ge=0)] = Field(
        default=20202,
        description="The port of LiteFS's HTTP API, on loopback. It answers only root, the node's user, and users who may write to the mount.",
    )
    promote: bool = Field(
        default=False,
        description="Whether a candidate makes itself the primary when it starts, so that the commands of `before_exec` can write.",
    )
    reconnect_delay: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="100ms", description="How often LiteFS looks for a primary while it has none."
    )
    retention: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="10m",
        description="How long LiteFS keeps its transaction files. A node that was down for longer gets whole databases.",
    )
    retention_monitor_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="1m", description="How often LiteFS removes old transaction files."
    )
    snapshot_timeout: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="0s",
        description="The timeout for sending one whole database. With `0s`, it equals `retention`.",
    )
    strict_verify: bool = Field(
        default=False,
        description="Whether LiteFS verifies the whole database after each transaction. This is very slow, and meant for tests.",
    )
    trace: str | None = Field(
        default=None, description="A file to which LiteFS writes a trace of every operation."
    )
    ttl: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="3s",
        description="How long a primary may be silent before its lease can go to another node. The range is 1s to 1m.",
    )


class Log(Section):
    """The node's log messages."""

    format: Literal["auto", "text", "json"] = Field(
        default="auto", description="The destination and format of the messages."
    )
    level: Literal["error", "warn", "info", "debug", "trace"] = Field(
        default="info", description="The lowest level of messages that are logged."
    )


class Member(Section):
    """A member of the cluster."""

    address: str = Field(
        description="The address at which the other nodes reach the member: `host:port` or `[IPv6]:port`."
    )
    id: Annotated[int, Field(ge=0)] = Field(description="The member's id, 1 or higher.")
    name: str = Field(description="The member's name, as in its certificate.")


class MeshTls(Section):
    """The certificates."""

    ca: str = Field(
        default="/etc/litefs-py/tls/ca.crt",
        description="The certificate of the cluster's CA, as a PEM file.",
    )
    ca_key: str | None = Field(
        default=None,
        description="The CA's private key, as a PEM file. A leader that finds it here stores it in the cluster, once. From then on, nodes can join with a token and certificates are renewed automatically. Afterwards, move the file to a safe place.",
    )
    cert: str = Field(
        default="/etc/litefs-py/tls/node.crt", description="This node's certificate, as a PEM file."
    )
    key: str = Field(
        default="/etc/litefs-py/tls/node.key",
        description="This node's private key, as a PEM file. Only the node should be able to read it.",
    )
    validity: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="2160h",
        description="How long the cluster's certificates are valid. A node renews its certificate when less than a third of this time is left.",
    )


class Mesh(Section):
    """The connections between the nodes."""

    listen: str = Field(
        default="0.0.0.0:4321",
        description="The address and port to listen on. Only nodes with a certificate of this cluster can connect.",
    )
    tls: MeshTls = Field(default_factory=MeshTls, description="The certificates.")


class Mount(Section):
    """The mount, where applications find the databases. By default only root can open them, so
    set `group` to a group that your application belongs to, such as `www-data`."""

    allow_other: bool = Field(
        default=True,
        description="Whether users other than the one that runs the node may use the mount.",
    )
    exec: bool = Field(
        default=True,
        description="Whether programs and libraries on the mount can be executed. Set-user-ID bits never take effect.",
    )
    files: bool | None = Field(
        default=None,
        description="It has no effect, and `false` causes a warning. The mount of the embedded engine always holds directories and ordinary files.",
    )
    group: str = Field(default="root", description="The group of the files, as a group name or id.")
    immutable: Literal["auto", "off"] = Field(
        default="auto",
        description="Whether the directory under the mount is made immutable (`chattr +i`), so that no program creates a database in it while nothing is mounted. Run `chattr -i` before you remove the directory.",
    )
    mode: Annotated[str, Field(pattern="^(0o)?0?[0-7]{3}$")] = Field(
        default="0660",
        description="The mode of the database files, in octal. The directory has the same mode, plus search permission for everyone who may read.",
    )
    owner: str = Field(default="root", description="The owner of the files, as a user name or id.")
    passthrough: Literal["auto", "off"] = Field(
        default="auto",
        description="Whether the kernel may read shared memory files by itself (FUSE passthrough, Linux 6.9 and later).",
    )
    path: str = Field(
        default="/litefs",
        description="The mount point, as an absolute path. The node creates it if it is missing.",
    )


class Node(Section):
    """The identity of this node."""

    id: Annotated[int, Field(ge=0)] = Field(
        description="The node's id, 1 or higher. Never reuse it for another node."
    )
    name: str = Field(
        description="The node's name: at most 63 lower-case letters, digits and hyphens."
    )


class Notify(Section):
    """A receiver of messages. It has exactly one URL, or a `command`."""

    after: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="30s", description="How long a problem has to last before this receiver is told."
    )
    command: list[str] | None = Field(
        default=None,
        description="A program and its arguments, such as `[/usr/sbin/sendmail, me@example.org]`. It gets each message as a mail on its standard input. Only the configuration file can name a command.",
    )
    discord: str | None = Field(
        default=None,
        description="The URL of a webhook of Discord, or the path of a file that holds it.",
    )
    gotify: str | None = Field(
        default=None,
        description="The URL of Gotify's `/message`, with `token`, or the path of a file that holds it.",
    )
    json_: str | None = Field(
        default=None,
        alias="json",
        description="A URL to which messages are posted as JSON, or the path of a file that holds it.",
    )
    mattermost: str | None = Field(
        default=None,
        description="The URL of an incoming webhook of Mattermost, or the path of a file that holds it.",
    )
    ntfy: str | None = Field(
        default=None, description="The URL of a topic of ntfy, or the path of a file that holds it."
    )
    slack: str | None = Field(
        default=None,
        description="The URL of an incoming webhook in Slack's format, or the path of a file that holds it.",
    )
    telegram: str | None = Field(
        default=None,
        description="The URL of `sendMessage` of a Telegram bot, with `chat_id`, or the path of a file that holds it.",
    )


class Raft(Section):
    """Heartbeats, elections and the replicated log."""

    election_timeout_max: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="300ms",
        description="The longest time without a leader before a node starts an election. It is also how long a node trusts its leader after a heartbeat. The node adds up to 1s to that if recent heartbeats have been late.",
    )
    election_timeout_min: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="150ms",
        description="The shortest time without a leader before a node starts an election. It must be at least twice `heartbeat`.",
    )
    heartbeat: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="50ms", description="How often the leader sends a heartbeat."
    )
    log_purge_bytes: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="64MiB",
        description="The Raft log is purged when it exceeds this size. A node that needs purged entries gets a snapshot of the databases instead.",
    )
    staged_above: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="1MiB",
        description="Transactions above this size are sent as separate files instead of in the Raft log. The maximum is 8MiB.",
    )


class Webhook(Section):
    """Where the leader posts events."""

    databases: list[str] = Field(
        default_factory=list,
        description="Send only the events of these databases. `*` matches any characters. An empty list means all databases.",
    )
    secret_file: str | None = Field(
        default=None,
        description="A file whose only line is the key with which each request is signed.",
    )
    types: list[
        Literal[
            "state", "position", "deleted", "leader", "members", "health", "application", "incident"
        ]
    ] = Field(
        default_factory=list,
        description="Send only events of these types: `position`, `deleted`, `leader`, `members`, `health`, `application`, `incident`. An empty list means all but the last.",
    )
    url: str = Field(
        description="An `http://` or `https://` URL. Logs, status and metrics hide its query and the long parts of its path."
    )


class Write(Section):
    """The timeouts of write locks and commits."""

    commit_timeout: Annotated[
        str,
        Field(
            pattern="^(never|([0-9]+([.][0-9]+)? ?(us|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?) ?)+)$"
        ),
    ] = Field(
        default="never",
        description="How long a COMMIT, a `close` or an `fsync` waits for a quorum. With a duration, such a call can fail with an I/O error although its change is committed later.",
    )
    lock_wait: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="50ms",
        description="How long a request for a write lock waits before the application's busy timeout takes over. The maximum is 1s, because the process's other threads cannot use that database meanwhile.",
    )
    unlink_timeout: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="2s",
        description="If `commit_timeout` is a duration, this shorter one applies to a commit with a rollback journal and to the removal of a database, which keep their directory locked.",
    )


class Config(Section):
    """The whole of `/etc/litefs-py/config.yml`."""

    api: Api = Field(
        default_factory=Api, description="Health checks, metrics and administration over HTTP."
    )
    backup: Backup = Field(
        default_factory=Backup, description="Continuous backup of all databases."
    )
    bootstrap: bool = Field(
        default=False,
        description="Whether this node creates the cluster. Set it on exactly one node of a new cluster. It has no effect once the node has data.",
    )
    cluster: str = Field(
        description="The name of the cluster: at most 63 lower-case letters, digits and hyphens. It is part of every node's certificate, so nodes of different clusters never talk to each other."
    )
    data_dir: str = Field(
        default="/var/lib/litefs-py",
        description="The directory in which the node stores its data. It must be an absolute path outside the mount.",
    )
    engine: Literal["embedded", "litefs"] = Field(
        default="embedded",
        description="The replication engine of the cluster, which `init --engine` chooses and `join` writes here. A node with another one does not start. A setting that the engine does not use is an error.",
    )
    heartbeat: str | None = Field(
        default=None,
        description="A URL that is called twice a minute while all is safe, or the path of a file that holds it.",
    )
    journal: Literal["wal", "any"] = Field(
        default="wal", description="The journal mode of new databases."
    )
    litefs: Litefs = Field(default_factory=Litefs, description="The settings for `engine: litefs`.")
    log: Log = Field(default_factory=Log, description="The node's log messages.")
    members: list[Member] = Field(
        description="All members of the cluster, including this node. The nodes that create a cluster need the same list. Later, a node reads only its own address from it, and uses the rest to find the others."
    )
    mesh: Mesh = Field(default_factory=Mesh, description="The connections between the nodes.")
    mount: Mount = Field(
        default_factory=Mount,
        description="The mount, where applications find the databases. By default only root can open them, so set `group` to a group that your application belongs to, such as `www-data`.",
    )
    node: Node = Field(description="The identity of this node.")
    notify: list[Notify] = Field(
        default_factory=list,
        description="Who is [told of problems](../operate/messages.md). Use the same list on every node.",
    )
    raft: Raft = Field(
        default_factory=Raft, description="Heartbeats, elections and the replicated log."
    )
    scrub_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="24h",
        description="How often the node reads all its databases and large files to find damage, which it repairs from the other nodes. Large files are read at 4 MB a second, so a pass over many of them can take up to 30 days. `0s` turns the scrub off.",
    )
    wal_warn_bytes: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="256MiB",
        description="The node logs a warning when a reader keeps a database's WAL above this size.",
    )
    webhooks: list[Webhook] = Field(
        default_factory=list,
        description="The URLs to which the leader posts [events](events.md#webhooks). Use the same list on every node.",
    )
    write: Write = Field(
        default_factory=Write, description="The timeouts of write locks and commits."
    )
