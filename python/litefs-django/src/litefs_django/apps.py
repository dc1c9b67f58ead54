"""The app: brings the system checks, the commands and the admin page."""

import sys
from types import ModuleType

from django.apps import AppConfig

from litefs_django import engines


class LitefsConfig(AppConfig):
    """`litefs_django` in INSTALLED_APPS."""

    name = "litefs_django"
    label = "litefs_django"
    verbose_name = "LiteFS"
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, app_name: str, app_module: ModuleType | None) -> None:
        """Django calls this before it imports any models, which already use the connections."""
        super().__init__(app_name, app_module)
        engines.replace_djangos_backend()
        engines.introduce_to_dbbackup()
        if sys.argv[1:2] == ["litefs_serve"]:
            # Django would first load all applications, and those may open files on a mount that is not there yet.
            from litefs_django.management.commands.litefs_serve import Command

            Command().run_from_argv(sys.argv)

    def ready(self) -> None:
        """Registers the checks, and lets the first request start the signals."""
        from django.core.checks import register
        from django.core.signals import request_started

        from litefs_django import checks, signals

        register(checks.check_settings, "litefs")
        register(checks.check_databases, "litefs")
        register(checks.check_engine, "litefs")
        register(checks.check_middleware, "litefs")
        register(checks.check_migrate, "litefs")
        register(checks.check_replication, "litefs", deploy=True)
        register(checks.check_uploads, "litefs", deploy=True)
        register(checks.check_node, "litefs", deploy=True)
        request_started.connect(signals.listen)
