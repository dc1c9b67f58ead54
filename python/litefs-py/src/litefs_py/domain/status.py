"""The status that nodes report. A test compares the fields with docs/reference/openapi.json."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Literal

from litefs_py.domain.position import Position


@dataclass(frozen=True)
class Quorum:
    """Whether a quorum answers. `age_ms` is the time since it last did."""

    ok: bool
    age_ms: int | None


@dataclass(frozen=True)
class WaitingChange:
    """A change of a member that was accepted, and is not done yet."""

    change: Literal["removal", "demotion", "promotion"]
    why: str


@dataclass(frozen=True)
class DiskCondition:
    """The disk of a member's data directory. `fault` says why it is unfit, if it is."""

    sync_ms: int
    fault: str | None = None


@dataclass(frozen=True)
class Member:
    """A member, as the node that was asked sees it."""

    id: int
    name: str
    address: str
    role: Literal["leader", "voter", "learner"]
    reachable: bool
    matched: int | None = None
    lag: int | None = None
    waiting: WaitingChange | None = None
    round_trip_ms: int | None = None
    disk: DiskCondition | None = None


@dataclass(frozen=True)
class Indeterminate:
    """A COMMIT that was answered with an error although it was, or may have been, committed."""

    transaction: str
    database: str
    answered_ms: int
    outcome: Literal["committed", "refused", "open"]


@dataclass(frozen=True)
class Snapshot:
    """A database that is being transferred from one node to another."""

    database: str
    node: str
    stage: Literal["comparing", "sending", "receiving", "installing"]
    bytes: int
    done: int
    there_before: int
    running_ms: int


@dataclass(frozen=True)
class Work:
    """A file that is becoming a database, or a large transaction that is being applied. The figures are its stage's."""

    database: str
    stage: Literal["reading", "packing", "sending", "unpacking", "writing"]
    bytes: int
    done: int
    running_ms: int


@dataclass(frozen=True)
class Backup:
    """A backup target, as the leader reports it. `behind_ms` is a duration, and the other `*_ms` are Unix times."""

    url: str
    behind_ms: int
    failure: str | None = None
    stored_ms: int | None = None
    proven_ms: int | None = None
    drill_node: str | None = None
    drill_failure: str | None = None
    restorable_from_ms: int | None = None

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
class BackupEntry:
    """What the backup has at a path. `kind` is `database`, `file`, `link` or `folder`."""

    path: str
    kind: str
    bytes: int
    uid: int | None
    gid: int | None
    mode: int | None
    modified_ms: int | None


@dataclass(frozen=True)
class BackupContents:
    """The contents of a path at `time_ms`, which corresponds to entry `index` of the Raft log."""

    time_ms: int
    index: int | None
    entries: tuple[BackupEntry, ...]


@dataclass(frozen=True)
class Webhook:
    """A webhook, as the leader sees it."""

    url: str
    behind_ms: int
    failure: str | None = None


@dataclass(frozen=True)
class ConfigDifference:
    """A setting that must be equal on all nodes, and the nodes whose value differs from the most common one."""

    key: str
    nodes: list[str]


@dataclass(frozen=True)
class CatchUpFailure:
    """Why a node cannot catch up."""

    node: str
    why: str


@dataclass(frozen=True)
class Blocks:
    """The blocks of large files. `missing_bytes` counts those that this node does not have."""

    format: int = 0
    bytes: int = 0
    missing_bytes: int = 0
    lost_bytes: int = 0
    under_replicated_bytes: int = 0
    missing_bytes_by_member: dict[str, int] = field(default_factory=dict)
    unreachable_bytes: int = 0
    unreadable_files: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class ApplicationOptions:
    """The options on which all guards of an application agree. `directory` is relative to the mount."""

    directory: str
    address: str | None
    preferred: str | None
    lease_ms: int
    proxy_protocol: bool
    keep_running: bool


@dataclass(frozen=True)
class GuardFindings:
    """What a guard has found out on its machine. `trouble` says why the instance is not fully working."""

    steady_epoch: int | None = None
    is_proven: bool = False
    trouble: str | None = None
    is_fetching: bool = False
    notes: list[str] = field(default_factory=list)
    left_behind: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Release:
    """The newest release of an application. `litefs-py app history` lists all of them."""

    number: int
    kind: str
    outcome: str
    began_ms: int
    ended_ms: int | None = None
    failure: str | None = None


@dataclass(frozen=True)
class Operation:
    """An addition, update, rollback or restore that is under way. `release` is the number of the one that it makes."""

    release: int
    kind: str
    phase: str
    trouble: str | None = None


@dataclass(frozen=True)
class Application:
    """A guarded application. `node` has its grant, and `standbys` could take it over. Its present definition has run on
    the machines of `proven_on`. It `is_halted` if a failed update has replaced its code, so that only `app start` starts it."""

    name: str
    state: Literal["waiting", "starting", "running", "stopping", "stopped", "failed"]
    node: str | None
    epoch: int | None
    grants: int
    guards: list[str]
    standbys: list[str]
    version: str | None
    failure: str | None
    options: ApplicationOptions
    index: int
    port: int | None = None
    proven_on: list[str] = field(default_factory=list)
    machines: dict[str, GuardFindings] = field(default_factory=dict)
    release: Release | None = None
    operation: Operation | None = None
    is_halted: bool = False


@dataclass(frozen=True)
class DataDifference:
    """Two nodes that have different data, or one whose files differ from its own log."""

    nodes: list[str]
    databases: list[str]
    halted: str | None = None


@dataclass(frozen=True)
class SafetyProblem:
    """One reason why the cluster is not safe."""

    area: Literal["quorum", "files", "applications", "backup"]
    level: Literal["unknown", "at_risk", "failing"]
    text: str
    application: str | None = None
    kind: str = "other"
    subject: str = ""
    next_step: str = ""
    node: str | None = None
    is_planned: bool = False


@dataclass(frozen=True)
class Safety:
    """Whether the cluster would survive the loss of a machine, and is backed up."""

    level: Literal["safe", "unknown", "at_risk", "failing"] = "unknown"
    problems: list[SafetyProblem] = field(default_factory=list)


@dataclass(frozen=True)
class Witness:
    """The witness of two nodes. `holder` has borrowed its vote, and `problem` says why this node could not."""

    address: str
    votes: bool
    reachable: bool
    holder: str | None
    works_alone: bool
    problem: str | None
    has_one_copy: bool
    warning: str | None = None


@dataclass(frozen=True)
class Status:
    """A node, and the cluster as it sees it."""

    cluster: str
    id: int
    name: str
    version: str
    uptime_seconds: int
    role: Literal["primary", "replica"]
    raft_role: str
    term: int
    leader: str | None
    quorum: Quorum
    applied_index: int
    committed_index: int
    lag_ms: int | None
    serving: bool
    not_ready: list[str]
    stuck: str | None
    members: list[Member]
    indeterminate: list[Indeterminate] = field(default_factory=list)
    snapshots: list[Snapshot] = field(default_factory=list)
    backups: list[Backup] = field(default_factory=list)
    unpublished_files: list[str] = field(default_factory=list)
    webhooks: list[Webhook] = field(default_factory=list)
    unpublished_age_ms: int = 0
    config_differences: list[ConfigDifference] = field(default_factory=list)
    catch_up_failures: list[CatchUpFailure] = field(default_factory=list)
    applications: list[Application] = field(default_factory=list)
    drained: list[str] = field(default_factory=list)
    blocks: Blocks = field(default_factory=Blocks)
    safety: Safety = field(default_factory=Safety)
    witness: Witness | None = None
    data_differences: list[DataDifference] = field(default_factory=list)
    cluster_version: int = 4
    unfinished_upgrade: list[str] = field(default_factory=list)
    work: list[Work] = field(default_factory=list)

    @property
    def can_write(self) -> bool:
        """Whether there is a leader with a quorum."""
        return self.leader is not None and self.quorum.ok


@dataclass(frozen=True)
class Writer:
    """The program that holds a database's write lock, with its node and how long it has held it."""

    node: str
    held_ms: int
    pid: int | None = None
    program: str | None = None

    def __str__(self) -> str:
        process = f"process {self.pid}" if self.pid else ""
        who = " ".join(filter(None, [self.program, f"({process})" if self.program else process]))
        return (
            f"{who or 'a program'} on {self.node} has been writing for {self.held_ms / 1000:.1f} s"
        )


@dataclass(frozen=True)
class Database:
    """A database, as the node that was asked has applied it."""

    name: str
    incarnation: int
    position: Position
    page_size: int
    pages: int
    journal: Literal["wal", "rollback"]
    wal_bytes: int
    write_lock: str | None
    waiting: int
    behind: int = 0
    # Nodes of version 0.1 do not report this.
    writer: Writer | None = None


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
class Copy:
    """One node's copy of a database. `why` explains the states `damaged` and `unread`."""

    state: Literal["sound", "missing", "damaged", "unread"]
    incarnation: int | None = None
    position: Position | None = None
    pages: int | None = None
    why: str | None = None


@dataclass(frozen=True)
class Checked:
    """The result of checking a database. `copies` is keyed by node name."""

    name: str
    copies: dict[str, Copy]
    has_difference: bool = False

    @property
    def sound(self) -> bool:
        """Whether every node has an intact copy of the same incarnation, and the nodes have found no difference."""
        copies = list(self.copies.values())
        is_intact = all(c.state == "sound" for c in copies)
        return is_intact and len({c.incarnation for c in copies}) == 1 and not self.has_difference


@dataclass(frozen=True)
class Imported:
    """An imported database."""

    database: str
    incarnation: int
    position: Position
    page_size: int
    pages: int
    journal: Literal["wal", "rollback"]
