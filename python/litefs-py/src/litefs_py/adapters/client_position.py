"""Finds the position that a client has seen after its writes, and decides whether this node may serve such a client."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from litefs_py.adapters.mount import Mount
from litefs_py.domain.errors import LitefsError, WaitTimeout
from litefs_py.domain.position import Token


def after_writes(mount: Mount, names: Collection[str]) -> Token:
    """Returns the token of a request that has written these databases in this process.

    It is empty if the daemon does not answer. The writes are committed all the same.
    """
    try:
        return mount.known_token(names, must_be_visible=False) or mount.token(*names)
    except LitefsError:
        return Token()


async def after_writes_async(mount: Mount, names: Collection[str]) -> Token:
    """Like `after_writes`, for asyncio."""
    known = mount.known_token(names, must_be_visible=False)
    return known or await asyncio.to_thread(after_writes, mount, names)


def reach(mount: Mount, token: Token, timeout: float) -> Token:
    """Waits until this node has what the client has seen, and returns the token that the client should keep.

    Raises `WaitTimeout` if it does not arrive in time, or `NodeDown`.
    """
    if not token or _is_known_to_be_reached(mount, token):
        return token
    if mount.is_primary():
        # What LiteFS's primary lacks was lost with the previous one. Each replica would refuse such a token.
        return mount.token(*token)
    try:
        mount.wait(token, timeout)
    except WaitTimeout as late:
        return _without_deleted(mount, token, timeout, late)
    return token


async def reach_async(mount: Mount, token: Token, timeout: float) -> Token:
    """Like `reach`, for asyncio."""
    if not token or _is_known_to_be_reached(mount, token):
        return token
    if await asyncio.to_thread(mount.is_primary):
        return await asyncio.to_thread(mount.token, *token)
    try:
        await mount.wait_async(token, timeout)
    except WaitTimeout as late:
        return await asyncio.to_thread(_without_deleted, mount, token, timeout, late)
    return token


def _is_known_to_be_reached(mount: Mount, token: Token) -> bool:
    visible = mount.known_token(token, must_be_visible=True)
    return visible is not None and all(visible[name] >= txid for name, txid in token.items())


def _without_deleted(mount: Mount, token: Token, timeout: float, late: WaitTimeout) -> Token:
    """Returns the token without the databases that were deleted since, if this node has reached the rest.

    Only a barrier tells a deleted database from one that has not arrived yet.
    """
    if len(mount.token(*token)) == len(token):
        raise late
    try:
        mount.barrier(timeout)
    except LitefsError as error:
        raise WaitTimeout(f"{late}, and may be behind: {error}") from error
    rest = Token({name: token[name] for name in mount.token(*token)})
    mount.wait(rest, 0)
    return rest
