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
        default=False, description="Whether `/metrics` answers without a token off loopback."
    )
    listen: str = Field(
        default="127.0.0.1:8008",
        description="Address and port. Off loopback, only the health checks answer without a token.",
    )
    socket: str = Field(
        default="/run/litefs-py/api.sock",
        description="Unix socket for the command line, without a token; mode 0660.",
    )
    socket_group: str | None = Field(
        default=None, description="A group's name or number. Without it, the node's own."
    )
    token_file: str | None = Field(
        default=None,
        description="File that holds the bearer token. Without it, administration is by the Unix socket only.",
    )


class BackupTarget(Section):
    """Where the databases are backed up to."""

    credentials: str | None = Field(
        default=None,
        description="For S3: a file as `~/.aws/credentials`, of which the section `default` counts. Without it: `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` in the node's environment.",
    )
    key_file: str | None = Field(
        default=None,
        description="A file with one line of at least 32 random characters. Everything is encrypted with it before it leaves the machine, and only litefs-py can restore it then.",
    )
    url: str = Field(
        description="A folder on another disk, or one that is mounted over the network: `file:///mnt/backup`. Or a bucket of S3: `s3://BUCKET/FOLDER?region=eu-central-1`; of another service that speaks S3, with its address: `s3://BUCKET/FOLDER?endpoint=https://HOST:9000`. It belongs to this cluster alone."
    )


class Backup(Section):
    """Continuous backup of all databases."""

    drill_changed_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="45m",
        description="How often it restores, in between, those that have changed. `0s`: never.",
    )
    drill_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="24h",
        description="How often a follower restores every database from each target, to prove that it can be done. `0s`: never.",
    )
    exclude: list[str] = Field(
        default_factory=list,
        description="Databases that are left out. `*` stands for any characters.",
    )
    interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="1s", description="How often what is new is sent, at most."
    )
    keep: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="168h",
        description="For how long every state can be restored, also of databases that were deleted.",
    )
    targets: list[BackupTarget] = Field(
        default_factory=list,
        description="Where the databases are backed up to. Without a target there is no backup.",
    )


class Litefs(Section):
    """LiteFS, where it is the engine."""

    binary: str | None = Field(
        default=None,
        description="The program, version 0.5. Without it: `litefs` beside this program, else on PATH.",
    )
    compress: bool = Field(default=True, description="Whether it compresses its transaction files.")
    data_dir: str | None = Field(
        default=None,
        description="Folder of LiteFS's own data, also of one that ran here before. Without it: `litefs` in `data_dir`.",
    )
    exec: list[str] = Field(
        default_factory=list,
        description="A program with its arguments, started when the node is ready and stopped before LiteFS. It gets the node's signals; when it ends, the node ends with its exit code.",
    )
    port: Annotated[int, Field(ge=0)] = Field(
        default=20202,
        description="Port of LiteFS's HTTP, which has no authentication: on loopback only.",
    )
    reconnect_delay: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="100ms", description="How often LiteFS looks for a primary while it has none."
    )
    retention: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="10m",
        description="How long LiteFS keeps its transaction files. A node that was away for longer gets whole databases.",
    )
    retention_monitor_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="1m", description="How often it removes old transaction files."
    )
    snapshot_timeout: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="0s",
        description="How long one whole database may take to be sent. `0s`: as long as `retention`.",
    )
    strict_verify: bool = Field(
        default=False,
        description="Whether it checks the whole database after each transaction: very slow, for tests.",
    )
    trace: str | None = Field(default=None, description="File for a trace of every operation.")
    ttl: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="3s",
        description="How long a primary may be silent before its lease can go to another node; from 1s to 1m.",
    )


class Log(Section):
    """What the node says about itself."""

    format: Literal["auto", "text", "json"] = Field(
        default="auto", description="Where messages go, and how."
    )
    level: Literal["error", "warn", "info", "debug", "trace"] = Field(
        default="info", description="The least important messages that are written."
    )


class Member(Section):
    """A member of the cluster."""

    address: str = Field(
        description="Where the other nodes reach it: `host:port`, or `[IPv6]:port`."
    )
    id: Annotated[int, Field(ge=0)] = Field(description="The member's number, from 1.")
    name: str = Field(description="The member's name, as in its certificate.")


class MeshTls(Section):
    """The certificates."""

    ca: str = Field(
        default="/etc/litefs-py/tls/ca.crt", description="Certificate of the cluster's CA, PEM."
    )
    ca_key: str | None = Field(
        default=None,
        description="The CA's private key, PEM. A leader that finds it here gives it to the cluster, once: then nodes can join by token, and certificates renew by themselves. Afterwards move the file to a safe place.",
    )
    cert: str = Field(
        default="/etc/litefs-py/tls/node.crt", description="This node's certificate, PEM."
    )
    key: str = Field(
        default="/etc/litefs-py/tls/node.key",
        description="This node's private key, PEM. Readable by the node alone.",
    )
    validity: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="2160h",
        description="How long the cluster's certificates are valid. A node renews its own when less than a third of it is left.",
    )


class Mesh(Section):
    """How the nodes talk to each other."""

    listen: str = Field(
        default="0.0.0.0:4321",
        description="Address and port. Only nodes with a certificate of this cluster get in.",
    )
    tls: MeshTls = Field(default_factory=MeshTls, description="The certificates.")


class Mount(Section):
    """Where applications find the databases. At first only root may open them: set `group` to a
    group that your application belongs to, such as `www-data`."""

    allow_other: bool = Field(
        default=True,
        description="Whether users other than the one that runs the node may use the mount.",
    )
    exec: bool = Field(
        default=True,
        description="Whether programs and libraries on the mount can be executed. Set-user-ID bits never count. LiteFS ignores it.",
    )
    files: bool | None = Field(
        default=None,
        description="Whether the mount also takes folders and ordinary files. Without it, a new cluster takes them, and an existing one keeps its mode. LiteFS ignores it.",
    )
    group: str = Field(default="root", description="Group of the files: a group's name or number.")
    immutable: Literal["auto", "off"] = Field(
        default="auto",
        description="Whether the bare mount point is made immutable (`chattr +i`), so that no program makes a database in it while nothing is mounted. Before you remove the folder: `chattr -i`.",
    )
    mode: Annotated[str, Field(pattern="^(0o)?0?[0-7]{3}$")] = Field(
        default="0660",
        description="Mode of the database files, in octal. The folder has the same, with search where there is read permission.",
    )
    owner: str = Field(default="root", description="Owner of the files: a user's name or number.")
    passthrough: Literal["auto", "off"] = Field(
        default="auto",
        description="Whether the kernel may read shared memory files by itself (FUSE passthrough, Linux 6.9 and later).",
    )
    path: str = Field(
        default="/litefs", description="The mount point. Absolute; made when it is missing."
    )


class Node(Section):
    """Which member this node is."""

    id: Annotated[int, Field(ge=0)] = Field(
        description="From 1. Never used again for another node."
    )
    name: str = Field(description="Lower-case letters, digits and hyphens, at most 63.")


class Raft(Section):
    """Heartbeats, elections and the replicated log."""

    election_timeout_max: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="300ms", description="Longest time without a leader before a node campaigns."
    )
    election_timeout_min: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="150ms",
        description="Shortest time without a leader before a node campaigns; at least twice `heartbeat`.",
    )
    heartbeat: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="50ms", description="How often the leader says that it lives."
    )
    log_purge_bytes: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="64MiB",
        description="The log is purged above this size. A node that was away for longer than it reaches back gets whole databases.",
    )
    staged_above: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="1MiB",
        description="Larger transactions travel beside the log, as files. At most 8MiB.",
    )


class Webhook(Section):
    """Where the leader posts events."""

    databases: list[str] = Field(
        default_factory=list,
        description="Only events of these databases. `*` stands for any characters. Without any: of all.",
    )
    secret_file: str | None = Field(
        default=None, description="A file with one line, the key by which each request is signed."
    )
    types: list[
        Literal["state", "position", "deleted", "leader", "members", "health", "application"]
    ] = Field(
        default_factory=list,
        description="Only events of these types: `position`, `deleted`, `leader`, `members`, `health`, `application`. Without any: of all.",
    )
    url: str = Field(
        description="Begins with `http://` or `https://`. Logs, status and metrics show it without its query and long parts of its path."
    )


class Write(Section):
    """How long a write may wait, and for what."""

    commit_timeout: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="15s",
        description="How long a commit waits for a majority, since the last progress, before it fails with an I/O error and an open outcome.",
    )
    lock_wait: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="50ms",
        description="How long a request for a write lock is held before the application's busy timeout takes over. At most 1s: meanwhile the process's other threads wait for that database too.",
    )
    unlink_timeout: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="2s",
        description="The same for a commit with a rollback journal, which blocks every open in the mount. At most `commit_timeout`.",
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
        description="Whether this node begins the cluster: true on one node of a new cluster. Without effect once the node has data.",
    )
    cluster: str = Field(
        description="Lower-case letters, digits and hyphens, at most 63. Part of every node's certificate, so that nodes of different clusters never talk to each other."
    )
    data_dir: str = Field(
        default="/var/lib/litefs-py",
        description="Folder of everything the node keeps. Absolute, outside the mount.",
    )
    engine: Literal["embedded", "litefs"] = Field(
        default="embedded", description="Which engine replicates."
    )
    journal: Literal["wal", "any"] = Field(
        default="wal", description="The journal mode in which new databases begin."
    )
    litefs: Litefs = Field(default_factory=Litefs, description="LiteFS, where it is the engine.")
    log: Log = Field(default_factory=Log, description="What the node says about itself.")
    members: list[Member] = Field(
        description="All members of the cluster, this node included; the same list on every node."
    )
    mesh: Mesh = Field(default_factory=Mesh, description="How the nodes talk to each other.")
    mount: Mount = Field(
        default_factory=Mount,
        description="Where applications find the databases. At first only root may open them: set `group` to a group that your application belongs to, such as `www-data`.",
    )
    node: Node = Field(description="Which member this node is.")
    raft: Raft = Field(
        default_factory=Raft, description="Heartbeats, elections and the replicated log."
    )
    scrub_interval: Annotated[str, Field(pattern=_DURATION)] = Field(
        default="24h",
        description="How often the node reads all its databases and large files, to find what the disk has changed and repair it from the other nodes. More large files than it can read in this time at 4 MB a second take up to 30 days. `0s`: never.",
    )
    wal_warn_bytes: Annotated[str, Field(pattern=_SIZE)] = Field(
        default="256MiB",
        description="A warning is logged when a reader holds a database's WAL above this size.",
    )
    webhooks: list[Webhook] = Field(
        default_factory=list,
        description="Where the leader posts [events](events.md#webhooks). The same on every node.",
    )
    write: Write = Field(
        default_factory=Write, description="How long a write may wait, and for what."
    )
