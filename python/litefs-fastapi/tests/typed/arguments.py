"""Only mypy reads this file. The marked lines must be errors (`warn_unused_ignores`), and the others must not."""

from pathlib import Path
from typing import Any

from litefs_fastapi import Litefs
from litefs_fastapi.sqlalchemy import create_async_engine, create_engine
from litefs_py import Mount

litefs = Litefs(mount=Path("/litefs"), api=["http://127.0.0.1:8008"], safe_methods=("GET",))
litefs.create_engine("app.db", echo=True, busy_timeout=3, isolation_level="AUTOCOMMIT")
mount = Mount("/litefs")

some: dict[str, Any] = {"echo": True}
Litefs(**some)
litefs.create_async_engine("app.db", **some)
create_engine(mount, "app.db", **some)

Litefs(muont="/litefs")  # type: ignore[call-arg]
litefs.create_engine("app.db", ecoh=True)  # type: ignore[call-arg]
create_engine(mount, "app.db", isolation="AUTOCOMMIT")  # type: ignore[call-arg]
create_async_engine(mount, "app.db", pool_size="many")  # type: ignore[arg-type]
