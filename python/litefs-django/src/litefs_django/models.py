"""The admin page needs a model. This one has no table."""

from django.db import models


class Cluster(models.Model):
    """Its admin page shows the cluster, and requires the view permission."""

    class Meta:
        """No table, and one permission."""

        managed = False
        default_permissions = ("view",)
        verbose_name = "cluster"
        verbose_name_plural = "cluster"
