"""The public interface for authors of framework adapters, such as `litefs-django` and `litefs-fastapi`.

Applications need none of it. This module has the settings (`AppSettings`, and `ServingSettings` for a framework that
starts the node), the exceptions of a transaction that was not committed (`SAFE_TO_REPEAT`), and a few helpers.
The submodules have the rest:

- `sql` prepares and reopens connections, and classifies statements.
- `writes` tracks what a request wrote. A client may retry it only if it has committed nothing. The middleware itself
  repeats only a request that the application has marked as idempotent.
- `cookie` converts between a `Token` and the value of the read-your-writes cookie and header, and waits for it.
- `forwarding` decides whether a request is served, refused or forwarded.

A database backend handles its connections in five steps:

1. Before it opens one, it calls `before_connecting()`, `require_database(name)` and `make_directory(name)` of the
   `Mount`. It remembers the device number that the first call returns, and the process ID.
2. It passes the new connection to `prepare`. Then it calls `catch_up`, which waits up to 2 s if the daemon was restarted.
3. Between transactions, it replaces the connection if `retain_if_inherited` or `reason_to_reopen` says so, unless
   `TempObjects` refuses.
4. It passes SQLite's errors to `Mount.explain`, which returns a more specific exception or None.
5. It calls `Commits.before` for each statement and COMMIT, and then `settle` or `failed`.
"""

from litefs_py.adapters.config.app import AppSettings
from litefs_py.adapters.config.serving import ServingSettings
from litefs_py.adapters.folder import make_folder
from litefs_py.adapters.http.calls import HEALTH_CHECKS
from litefs_py.adapters.upload import import_file
from litefs_py.domain.errors import LITEFS_HOLDS_ONLY, SAFE_TO_REPEAT

__all__ = [
    "AppSettings",
    "HEALTH_CHECKS",
    "LITEFS_HOLDS_ONLY",
    "SAFE_TO_REPEAT",
    "ServingSettings",
    "import_file",
    "make_folder",
]
