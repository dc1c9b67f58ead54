"""Decides whether this node may serve a client that has seen a position."""

from __future__ import annotations

import asyncio

from litefs_py.adapters.mount import Mount
from litefs_py.domain.errors import LitefsError, WaitTimeout
from litefs_py.domain.position import Token


def reach(mount: Mount, token: Token, timeout: float) -> Token:
    """Waits until this node has what the client has seen, and returns the token that the client should keep.

    Raises `WaitTimeout` if it does not arrive in time, or `NodeDown`.
    """
    if not token:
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
    if not token:
        return token
    if await asyncio.to_thread(mount.is_primary):
        return await asyncio.to_thread(mount.token, *token)
    try:
        await mount.wait_async(token, timeout)
    except WaitTimeout as late:
        return await asyncio.to_thread(_without_deleted, mount, token, timeout, late)
    return token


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
