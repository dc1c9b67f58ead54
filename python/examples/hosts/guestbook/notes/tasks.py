from django.tasks import task

from notes.models import Note


@task
def measure(number: int) -> None:
    """Records the size of a note's attachment. The worker of any machine may do that."""
    size_bytes = Note.objects.get(id=number).attachment.size
    Note.objects.filter(id=number).update(attachment_bytes=size_bytes)
