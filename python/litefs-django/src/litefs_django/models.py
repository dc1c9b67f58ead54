"""The admin page needs a model, and so does the permission to see it. This one has no table."""

from __future__ import annotations

from django.db import models


class NoRows(models.Manager["Cluster"]):
    """Answers every query without the database, so that `dumpdata` and other code that visits all models works."""

    def get_queryset(self) -> models.QuerySet[Cluster]:
        """Returns an empty set."""
        rows: models.QuerySet[Cluster] = super().get_queryset().none()
        return rows


class Cluster(models.Model):
    """Its admin page shows the cluster, and requires the view permission."""

    objects = NoRows()

    class Meta:
        """No table, and one permission."""

        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
        verbose_name = "cluster"
        verbose_name_plural = "cluster"
