from django.db import models


class Note(models.Model):
    """An entry of the guestbook. A worker measures its attachment."""

    text = models.CharField(max_length=200)
    attachment = models.FileField(blank=True)
    attachment_bytes = models.IntegerField(null=True, editable=False)

    def __str__(self) -> str:
        size = "" if self.attachment_bytes is None else f" ({self.attachment_bytes} bytes)"
        return self.text + size
