from django.forms import modelform_factory
from django.http import FileResponse, HttpRequest, HttpResponse, HttpResponseBadRequest
from django.shortcuts import get_object_or_404

from notes.models import Note
from notes.tasks import measure

NoteForm = modelform_factory(Note, fields=["text", "attachment"])


def notes(request: HttpRequest) -> HttpResponse:
    """Lists the notes as plain text, or stores one."""
    if request.method != "POST":
        lines = [f"{note}\n" for note in Note.objects.order_by("id")]
        return HttpResponse(lines, content_type="text/plain")
    form = NoteForm(request.POST, request.FILES)
    if not form.is_valid():
        return HttpResponseBadRequest(form.errors.as_text(), content_type="text/plain")
    note = form.save()
    if note.attachment:
        measure.enqueue(note.id)
    return HttpResponse("stored\n", content_type="text/plain")


def attachment(request: HttpRequest, number: int) -> FileResponse:
    note = get_object_or_404(Note.objects.exclude(attachment=""), id=number)
    return FileResponse(note.attachment.open(), as_attachment=True)


def health(request: HttpRequest) -> HttpResponse:
    """Fails unless this release can read its table."""
    Note.objects.last()
    return HttpResponse("ok\n", content_type="text/plain")
