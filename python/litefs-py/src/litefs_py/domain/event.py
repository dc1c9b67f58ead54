"""A change in the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from litefs_py.domain.position import Position


@dataclass(frozen=True)
class Event:
    """One event. `type` is state, position, deleted, leader, members, application, health or incident.

    A later version may add other types. `id` never decreases and is the same on all nodes; the last two have
    none. `database` and `position` are set for the types that have them. `data` is the complete JSON object.
    """

    type: str
    id: int | None = None
    database: str | None = None
    position: Position | None = None
    data: Mapping[str, Any] = field(default_factory=dict, repr=False, hash=False)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Event:
        """Reads the data of a server-sent event, or an item of a webhook's `events`."""
        position = Position.parse(data["position"]) if "position" in data else None
        return cls(data["type"], data.get("id"), data.get("database"), position, data)

    @property
    def missed(self) -> bool:
        """Whether this is a state event that replaces events which no node retains any more."""
        return bool(self.data.get("missed"))

    @property
    def databases(self) -> dict[str, Position | None]:
        """The reported databases with their positions. A deleted database maps to None."""
        if self.database is not None:
            return {self.database: self.position}
        listed = self.data.get("databases", ())
        return {one["database"]: Position.parse(one["position"]) for one in listed}
