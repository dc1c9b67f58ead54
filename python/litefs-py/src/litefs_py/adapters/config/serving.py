"""The settings of an application that starts its own node, by `litefs-py serve`."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from pydantic import Field

from litefs_py.adapters.config.app import AppSettings


class ServingSettings(AppSettings):
    """The program checks the values, and reads those that are not set from its variables."""

    peers: list[str] | dict[str, str] = Field(
        default=[],
        description="All nodes: their names, if those are also their hosts, or the host of each name.",
    )
    node: str | None = Field(
        default=None,
        description="This node's name among the peers. By default, it is the host name.",
    )
    cluster_secret_file: Path | None = Field(
        default=None,
        description="The file with the secret that all peers share. Only root may be able to read it.",
    )
    engine: Literal["embedded", "litefs"] | None = Field(
        default=None,
        description="By default, a new cluster gets `embedded`, and an existing one keeps its own.",
    )
    user: str | None = Field(
        default=None,
        description="The user that runs the server and the migrations, and owns the mount.",
    )
    node_settings: Path | None = Field(
        default=None,
        description="A file with further [settings of the node](configuration.md), such as its backup.",
    )
    health_url: str | None = Field(
        default=None,
        description="A URL that answers while the server works. Its failure counts for the cluster's safety.",
    )

    def serve_options(self) -> list[str]:
        """Returns the options of `litefs-py serve` that say the same."""
        peers = self.peers
        if isinstance(peers, dict):
            peers = [f"{name}={host}" for name, host in peers.items()]
        options = {
            "peers": ",".join(peers),
            "name": self.node,
            "secret-file": self.cluster_secret_file,
            "engine": self.engine,
            "user": self.user,
            "settings": self.node_settings,
            "mount": self.mount,
            "health": self.health_url,
        }
        return [f"--{name}={value}" for name, value in options.items() if value]
