"""The public interface for authors of framework adapters, such as `litefs-django` and `litefs-fastapi`.

This module has the settings and a few helpers. The submodules `sql`, `writes`, `cookie` and `forwarding` have the rest.
Applications need none of it.
"""

from litefs_py.adapters.config.app import AppSettings
from litefs_py.adapters.folder import make_folder
from litefs_py.adapters.http.calls import HEALTH_CHECKS
from litefs_py.adapters.upload import import_file
from litefs_py.domain.errors import SAFE_TO_REPEAT

__all__ = ["AppSettings", "HEALTH_CHECKS", "SAFE_TO_REPEAT", "import_file", "make_folder"]
