"""What nodes report.

Most of these types are generated from the description of the API, in the second part of the file.
Generated code has no methods, so `Status` inherits them from `_StatusMethods`, and so on.

The fields use these terms:

- A *guard* is the process `litefs-py run`, which supervises an application on one machine.
- An *instance* is the application as it runs there. A *grant* is the cluster's permit for it.
- A *definition* has the options, files and images that describe an application for all machines.
- A *release* is one change of an application's definition or data.
- An *incarnation* is one life of a database name, from its creation to its deletion.
- The *tree* is the internal database that stores directories, names and small files.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Literal

from litefs_py.domain.position import Position


@dataclass(frozen=True)
class Health:
    """The result of a health check. `ok` is true for status 200, and false for 503."""

    ok: bool
    state: str
    role: Literal["primary", "replica"]
    lag_ms: int | None = None
    reason: str | None = None


@dataclass(frozen=True)
class Switchover:
    """The result of a switchover. `leader` now leads if `state` is `done`; `accepted` means that it timed out first."""

    state: Literal["done", "accepted"]
    leader: str


@dataclass(frozen=True)
class Restored:
    """The result of a restore. To undo it, restore to `undo_position` or, if that is None, to `undo_at`."""

    database: str
    position: Position
    time_ms: int
    file: str
    undo_position: Position | None
    undo_at: str | None = None
    index: int | None = None


@dataclass(frozen=True)
class BackupContents:
    """The contents of a path at `time_ms`, which corresponds to entry `index` of the Raft log."""

    time_ms: int
    index: int | None
    entries: tuple[BackupEntry, ...]


class _BackupMethods:
    stored_ms: int | None
    proven_ms: int | None

    @property
    def stored(self) -> datetime | None:
        """The time of its newest state."""
        return _time(self.stored_ms)

    @property
    def proven(self) -> datetime | None:
        """The time when a drill last restored all databases from this target."""
        return _time(self.proven_ms)


def _time(ms: int | None) -> datetime | None:
    return None if ms is None else datetime.fromtimestamp(ms / 1000, timezone.utc)


class _StatusMethods:
    leader: str | None
    quorum: Quorum

    @property
    def can_write(self) -> bool:
        """Whether there is a leader with a quorum."""
        return self.leader is not None and self.quorum.ok


class _WriterMethods:
    node: str
    held_ms: int
    pid: int | None
    program: str | None

    def __str__(self) -> str:
        process = f"process {self.pid}" if self.pid else ""
        who = " ".join(filter(None, [self.program, f"({process})" if self.program else process]))
        return (
            f"{who or 'a program'} on {self.node} has been writing for {self.held_ms / 1000:.1f} s"
        )


class _CheckedMethods:
    copies: dict[str, Copy]
    has_difference: bool

    @property
    def sound(self) -> bool:
        """Whether every node has an intact copy of the same incarnation, and the nodes have found no difference."""
        copies = list(self.copies.values())
        is_intact = all(c.state == "sound" for c in copies)
        return is_intact and len({c.incarnation for c in copies}) == 1 and not self.has_difference


# tools/answers.py generates the rest of this file. Do not edit it.


@dataclass(frozen=True)
class InstanceStatus:
    """What one machine does for an application that runs on every machine."""

    is_outdated: bool
    """The instance still runs an earlier release than the present one."""
    state: Literal["running", "waiting", "starting", "stopping", "stopped", "failed"]
    epoch: int | None = None
    """The epoch of the machine's grant, if it has one."""


@dataclass(frozen=True)
class GuardFindings:
    """What a guard has found out about the application on its machine."""

    can_close_ports: bool = False
    """The guard can close the application's ports to all but itself and the health check."""
    definition: str | None = None
    """The id of that definition."""
    has_closed_ports: bool = False
    """The instance gets no new connections, because it is on trial or is being drained."""
    is_fetching: bool = False
    """The machine is no standby yet, but it is fetching what it lacks."""
    is_proven: bool = False
    """The present definition has had a steady instance on this machine."""
    left_behind: list[str] = field(default_factory=list)
    """The paths outside the mount at which the instance keeps data. A planned move is refused while there are
    any."""
    notes: list[str] = field(default_factory=list)
    """What the user should know, although it does not keep the application from running."""
    restart: int | None = None
    """The last restart that had been requested when the instance was started."""
    revision: int | None = None
    """The revision of the definition on this machine."""
    steady_epoch: int | None = None
    """The epoch of the instance, once it has been fully working for some seconds without an interruption."""
    trouble: str | None = None
    """Why the instance is not fully working."""


@dataclass(frozen=True)
class Operation:
    """An operation that is under way."""

    fetched: list[str]
    """The nodes whose machines have fetched the images of that definition, or have tried to."""
    kind: str
    node: str
    """The node on whose machine it began."""
    phase: str
    release: int
    """The number of the release that it makes."""
    before: object | None = None
    definition: str | None = None
    """The new definition, if it brings one."""
    trouble: str | None = None
    """Why it cannot be taken back at present. The application stays down meanwhile."""
    worker: str | None = None
    """The node on whose machine a process carries it out. Without one, the cluster does."""


@dataclass(frozen=True)
class ApplicationOptions:
    """The options on which all guards of an application have to agree."""

    directory: str
    """The application's directory, relative to the mount."""
    keep_running: bool
    """Whether an instance keeps running when its lease cannot be renewed."""
    lease_ms: int
    """How long an instance may run after the last renewal of its lease."""
    proxy_protocol: bool
    address: str | None = None
    """The floating address, without its prefix length."""
    preferred: str | None = None
    """The name of the node on which it should run whenever it can."""


@dataclass(frozen=True)
class Release:
    """One change of an application's definition or data. All times are milliseconds since 1970."""

    began_ms: int
    """When the release before it was told to stop. It is 0 for one that was found."""
    kind: str
    node: str
    """The node on whose machine it was made."""
    number: int
    """The first one has the number 1."""
    outcome: str
    software: str
    """Its images, its units or its command. A command may hold secrets, so only the history has this."""
    data_before_ms: int | None = None
    """When the backup had the data as the release before it has left them. The history's `saved` names that state
    exactly."""
    data_from_ms: int | None = None
    """The time to which it has set the data back."""
    definition: str | None = None
    """The id of its definition. An application of `litefs-py run` has none."""
    ended_ms: int | None = None
    failure: str | None = None
    """Why it has failed, or was taken back."""


@dataclass(frozen=True)
class Application:
    """An application, according to the Raft log of the node that answers."""

    grants: int
    """How often a machine has become the active one."""
    guards: list[str]
    """The nodes on whose machines a guard runs, except standbys that clients cannot reach."""
    index: int
    """The index of the last log entry that changed the application."""
    name: str
    options: ApplicationOptions
    standbys: list[str]
    """The nodes whose machines could become the active one."""
    state: Literal["running", "waiting", "starting", "stopping", "stopped", "failed"]
    epoch: int | None = None
    """A number that grows each time a machine becomes the active one."""
    failure: str | None = None
    """The reason for the last failure. It is cleared when the application has run for a minute."""
    instances: dict[str, InstanceStatus] | None = None
    """The instance of each machine, by the name of its node. Only an application that runs on every machine has
    this."""
    is_halted: bool = False
    """A release has failed, and the one before it has its data back. That is not started, because the failed
    program may still be at its path."""
    machines: dict[str, GuardFindings] = field(default_factory=dict)
    """What the guards say, by the names of their nodes. Only `/cluster` has this."""
    node: str | None = None
    """The node of the active machine. Unless the application runs on every machine, only that node may write its
    directory."""
    operation: Operation | None = None
    """The addition, update, rollback or restore that is under way."""
    port: int | None = None
    """The TCP port for clients, at the floating address or on the active machine. Only a node whose own machine has
    a guard knows it."""
    proven_on: list[str] = field(default_factory=list)
    """The reachable nodes on whose machines its present definition has run steadily. Only `/cluster` has this."""
    release: Release | None = None
    """The newest release, without its software."""
    version: str | None = None
    """The highest version that has been started, if the guards state one."""


@dataclass(frozen=True)
class Backup(_BackupMethods):
    """The state of a backup target. A follower reports what the leader told it a second ago."""

    behind_ms: int
    """How long the target has been behind the cluster, or 0 if it is up to date."""
    url: str
    drill_failure: str | None = None
    """The problem that the last test restore found, or null if it found none."""
    drill_node: str | None = None
    """The node that did the last test restore."""
    failure: str | None = None
    """Why uploads to the target fail, or null if they work."""
    proven_ms: int | None = None
    """When a test restore of all databases from the target last passed, in milliseconds since 1970, or null if none
    has."""
    restorable_from_ms: int | None = None
    """The earliest time to which all databases and files can be restored, in milliseconds since 1970, or null if it
    is unknown."""
    stored_ms: int | None = None
    """The time of the target's newest state, in milliseconds since 1970, or null if it is unknown."""


@dataclass(frozen=True)
class Blocks:
    """The blocks, which hold the content of large files."""

    bytes: int
    """The size of all blocks, including those of files that were removed in the last two minutes."""
    format: int
    """The format of the tree. It is 0 if there is no tree."""
    lost_bytes: int
    """The size of the blocks that neither a quorum of the nodes nor the backup has."""
    missing_bytes: int
    """The size of the blocks that this node does not have."""
    missing_bytes_by_member: dict[str, int]
    """The number of missing bytes of each member that does not have all blocks."""
    under_replicated_bytes: int
    """The largest number of bytes that any member is missing. A member that has not reported counts as missing all
    blocks."""
    unreachable_bytes: int = 0
    """The size of the blocks that only a node or a backup target that does not answer may have."""
    unreadable_files: list[str] = field(default_factory=list)
    """The paths of up to ten files with lost or unreachable blocks. The node's log names all of them."""


@dataclass(frozen=True)
class CatchUpFailure:
    """Why a node cannot catch up."""

    node: str
    why: str


@dataclass(frozen=True)
class ConfigDifference:
    """A setting that differs between the nodes."""

    key: str
    nodes: list[str]
    """The nodes whose value differs from the most common one."""


@dataclass(frozen=True)
class DataDifference:
    """Two nodes have different data, or the files of one node differ from its own log. That does not heal by
    itself."""

    databases: list[str]
    """The first 100 databases that differ. The list is empty if they are not known."""
    nodes: list[str]
    """The names of the two nodes, sorted, or the name of the one node."""
    halted: str | None = None
    """The one of the two that has halted, to keep its data."""


@dataclass(frozen=True)
class Indeterminate:
    """A COMMIT that got an error although the transaction was, or may have been, committed."""

    answered_ms: int
    """When it got the error: milliseconds since 1970."""
    database: str
    outcome: Literal["committed", "refused", "open"]
    transaction: str
    """The transaction's id in the Raft log, made of node, boot and sequence number."""


@dataclass(frozen=True)
class DiskCondition:
    """The condition of the disk that holds a node's data directory."""

    sync_ms: int
    """How long a sync takes, or how long the present one has been waiting."""
    fault: str | None = None
    """Why the node is unfit: its disk is slow, fails or lacks room, or its mount does not answer. It is null if the
    node is fit."""


@dataclass(frozen=True)
class WaitingChange:
    """A change of a member that was accepted, and is not done yet."""

    change: Literal["removal", "demotion", "promotion"]
    why: str
    """What it waits for, in words."""


@dataclass(frozen=True)
class Member:
    """A member, as this node sees it."""

    address: str
    id: int
    name: str
    reachable: bool
    """Whether this node has a connection to it."""
    role: Literal["leader", "voter", "learner"]
    disk: DiskCondition | None = None
    """What the member has reported about its disk in the last seconds, or null if it has not."""
    lag: int | None = None
    """How many log entries the member does not have yet. Only the leader reports it."""
    matched: int | None = None
    """The last log entry that the member has. Only the leader reports it."""
    round_trip_ms: int | None = None
    """The round trip from this node to the member, or null if it is unknown."""
    waiting: WaitingChange | None = None
    """Its promotion, demotion or removal, if one was accepted and is not done yet."""


@dataclass(frozen=True)
class Quorum:
    """Whether a quorum of the voters is reachable. A leader knows this from its followers, and a follower from its
    leader. A leader without a quorum still calls itself leader, so health checks use this instead."""

    ok: bool
    age_ms: int | None = None
    """Milliseconds since a quorum last answered, or null if none ever has."""


@dataclass(frozen=True)
class SafetyProblem:
    """One reason why the cluster is not safe."""

    area: Literal["quorum", "files", "applications", "backup"]
    level: Literal["safe", "unknown", "at_risk", "failing"]
    text: str
    application: str | None = None
    """The name of the application that it concerns."""
    is_planned: bool = False
    """It follows from planned or ordinary work, such as a reboot or a move. Nobody is told, unless that takes too
    long."""
    kind: str = "other"
    next_step: str = ""
    """What the operator can do about it."""
    node: str | None = None
    """The member that has found it on its own machine."""
    subject: str = ""
    """The member, application, target or setting that has the problem. It is empty for the whole cluster. The kind
    and the subject stay the same while a problem lasts, and its text may change."""


@dataclass(frozen=True)
class Safety:
    """Whether the data and the applications would survive the loss of any one machine, and are backed up."""

    level: Literal["safe", "unknown", "at_risk", "failing"]
    """The worst level among the problems, or `safe` if there are none."""
    problems: list[SafetyProblem]
    """The worst problems come first."""


@dataclass(frozen=True)
class Snapshot:
    """A database that is being sent from one node to another."""

    bytes: int
    """The size of the database in bytes."""
    database: str
    done: int
    """How many of these bytes the receiver has."""
    node: str
    """The other node's name."""
    running_ms: int
    """Milliseconds since the transfer began."""
    stage: Literal["sending", "receiving", "comparing", "installing"]
    there_before: int
    """How many bytes the receiver had before the transfer, and which were therefore not sent."""


@dataclass(frozen=True)
class Webhook:
    """A webhook, as the leader sees it."""

    behind_ms: int
    """How long the leader has been trying to deliver the next events, or 0 if none are waiting."""
    url: str
    failure: str | None = None
    """Why the last attempt failed, or null if it succeeded."""


@dataclass(frozen=True)
class Witness:
    """The witness, as this node saw it in the last few seconds."""

    address: str
    has_one_copy: bool
    """Some acknowledged data is on only one of the two nodes, or may be."""
    reachable: bool
    votes: bool
    """It votes only while exactly two nodes do."""
    works_alone: bool
    """This node commits without its partner."""
    holder: str | None = None
    """The node that has borrowed the witness's vote. The other one cannot take over until it is returned."""
    problem: str | None = None
    """Why this node could not borrow the vote, even if nobody held it."""
    warning: str | None = None
    """A danger that does not keep this node from borrowing the vote: a clone is running."""


@dataclass(frozen=True)
class Work:
    """The conversion of a file into a database, an import, or a large transaction that this node applies."""

    bytes: int
    """The bytes that this stage has to get through."""
    database: str
    done: int
    """How many of them are done."""
    running_ms: int
    """Milliseconds since this stage began."""
    stage: Literal["reading", "packing", "sending", "unpacking", "writing"]


@dataclass(frozen=True)
class Status(_StatusMethods):
    """The status of this node, and of the cluster as this node sees it."""

    applied_index: int
    cluster: str
    committed_index: int
    id: int
    indeterminate: list[Indeterminate]
    """Transactions of this node's applications that got the error EIO although they may have been committed
    (*indeterminate*). The list has the last 100 at most, oldest first."""
    members: list[Member]
    """All members, including this node, sorted by id."""
    name: str
    not_ready: list[str]
    """The reasons why this node is not ready for requests, if any. They never name a database, because health
    checks show them to anyone."""
    quorum: Quorum
    raft_role: str
    role: Literal["primary", "replica"]
    serving: bool
    """Whether applications can read the databases. Reading needs no quorum (readers-go-on)."""
    term: int
    uptime_seconds: int
    version: str
    """The version of the program."""
    applications: list[Application] = field(default_factory=list)
    """The applications that `litefs-py run` has registered, sorted by name."""
    backups: list[Backup] = field(default_factory=list)
    """The targets of the backup."""
    blocks: Blocks = field(
        default_factory=lambda: Blocks(
            bytes=0,
            format=0,
            lost_bytes=0,
            missing_bytes=0,
            missing_bytes_by_member={},
            under_replicated_bytes=0,
            unreachable_bytes=0,
            unreadable_files=[],
        )
    )
    """The content of large files."""
    catch_up_failures: list[CatchUpFailure] = field(default_factory=list)
    """The nodes whose last snapshot failed. The leader reports all of them, and a follower only itself."""
    cluster_version: int = 4
    """New features work once it has been raised, and from then on no member can go back to the release before."""
    config_differences: list[ConfigDifference] = field(default_factory=list)
    """Settings that have to be equal on all nodes, and are not."""
    data_differences: list[DataDifference] = field(default_factory=list)
    """Nodes whose databases differ although they have applied the same entries of the log."""
    drained: list[str] = field(default_factory=list)
    """The nodes that an operator has drained. They run only applications that no other node can take."""
    lag_ms: int | None = None
    """How stale this node's data may be. It is 0 on the leader, and null without a leader."""
    leader: str | None = None
    """The leader's name, if there is one."""
    safety: Safety = field(default_factory=lambda: Safety(level="unknown", problems=[]))
    """Whether the cluster is safe, according to what the members reported in the last few seconds."""
    snapshots: list[Snapshot] = field(default_factory=list)
    """Databases that are being sent from or to this node."""
    stuck: str | None = None
    """Why the process should be restarted, or null if it works."""
    unfinished_upgrade: list[str] = field(default_factory=list)
    """What an unfinished upgrade waits for, and which members are refused as too old. Each is a sentence."""
    unpublished_age_ms: int = 0
    """The age of the oldest write to a file that only this node has; 0 if there is none."""
    unpublished_files: list[str] = field(default_factory=list)
    """Files whose newest content only this node has, because a close, a sync or a writeback failed."""
    webhooks: list[Webhook] = field(default_factory=list)
    """The state of the webhooks. Only the leader reports it."""
    witness: Witness | None = None
    """The witness, if one was added."""
    work: list[Work] = field(default_factory=list)
    """What this node is doing to large databases."""


@dataclass(frozen=True)
class Writer(_WriterMethods):
    """A program that has the write lock of a database."""

    held_ms: int
    """How long it has had the lock, in milliseconds."""
    node: str
    """The name of its node."""
    pid: int | None = None
    """The process id on that node, or null if the node cannot see it, for example in another container."""
    program: str | None = None
    """The first 15 bytes of its name."""


@dataclass(frozen=True)
class Database:
    """A database, as this node has applied it."""

    incarnation: int
    journal: Literal["wal", "rollback"]
    name: str
    page_size: int
    """The page size in bytes."""
    pages: int
    position: Position
    waiting: int
    """How many nodes wait for the write lock. Only the leader knows."""
    wal_bytes: int
    """The size of the local WAL."""
    behind: int = 0
    """The number of committed transactions that this node knows of, but does not show yet."""
    write_lock: str | None = None
    """The node that has the write lock, even if no program there is writing."""
    writer: Writer | None = None
    """The program that is writing. A node knows only its own programs, and those that its programs are waiting
    for."""


@dataclass(frozen=True)
class Copy:
    """The copy of a database on one node."""

    state: Literal["sound", "missing", "damaged", "unread"]
    incarnation: int | None = None
    pages: int | None = None
    """The number of pages that were read."""
    position: Position | None = None
    why: str | None = None


@dataclass(frozen=True)
class Checked(_CheckedMethods):
    """The copies of a database on all nodes."""

    copies: dict[str, Copy]
    """The copy on each node, by the node's name."""
    name: str
    has_difference: bool = False
    """The nodes have found that its copies differ, even if those are at different transactions."""


@dataclass(frozen=True)
class Imported:
    """A database that was imported."""

    database: str
    incarnation: int
    journal: Literal["wal", "rollback"]
    page_size: int
    """The page size in bytes."""
    pages: int
    position: Position


@dataclass(frozen=True)
class BackupEntry:
    """A database, a file, a symbolic link or a directory in the backup."""

    bytes: int
    kind: str
    path: str
    gid: int | None = None
    mode: int | None = None
    modified_ms: int | None = None
    """The modification time in milliseconds since 1970, or null for a database."""
    uid: int | None = None
    """The owner's id. The owner, the group and the mode are null if they come from the mount's settings."""
