"""A list of notes that every browser sees change at once, whichever node it is connected to."""

import asyncio
import html
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import litefs_py
from fastapi import FastAPI
from fastapi.responses import HTMLResponse, StreamingResponse
from litefs_fastapi import Litefs

litefs = Litefs.from_environment()
# One for each open page. It is set while the page has to load the notes.
pages: set[asyncio.Event] = set()


async def follow() -> None:
    async for _ in litefs.client.events("notes.db", types="position"):
        for is_stale in pages:
            is_stale.set()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with litefs.lifespan(app):
        following = asyncio.create_task(follow())
        yield
        following.cancel()


app = FastAPI(lifespan=lifespan)
litefs.install(app)


def connect() -> closing[litefs_py.Connection]:
    return closing(litefs_py.connect("notes.db", mount=litefs.mount))


@app.get("/")
def page() -> HTMLResponse:
    return HTMLResponse(Path(__file__).with_name("page.html").read_text())


@app.get("/notes")
def notes() -> HTMLResponse:
    with connect() as connection:
        rows = connection.execute("SELECT text FROM note ORDER BY rowid DESC LIMIT 100").fetchall()
    return HTMLResponse("".join(f"<li>{html.escape(text)}</li>" for (text,) in rows))


@app.post("/notes")
def add(text: str) -> None:
    with connect() as connection, connection:
        connection.execute("INSERT INTO note VALUES (?)", [text])


@app.get("/changes")
def changes() -> StreamingResponse:
    """Tells the browser when to load the notes: at first, and after each transaction on any node."""

    async def relay() -> AsyncIterator[str]:
        pages.add(is_stale := asyncio.Event())
        try:
            while True:
                is_stale.clear()
                yield "data: changed\n\n"
                await is_stale.wait()
        finally:
            pages.discard(is_stale)

    headers = {"x-accel-buffering": "no"}
    return StreamingResponse(relay(), media_type="text/event-stream", headers=headers)
