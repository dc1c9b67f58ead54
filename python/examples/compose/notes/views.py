from django.forms import modelform_factory
from django.http import HttpResponse, HttpResponseBadRequest
from django.shortcuts import redirect, render
from django.views.decorators.csrf import csrf_exempt

from notes.models import Note

NoteForm = modelform_factory(Note, fields=["text"])


def page(request):
    form = NoteForm(request.POST or None)
    if form.is_valid():
        form.save()
        return redirect("/")
    return render(request, "notes/page.html", {"form": form, "notes": Note.objects.order_by("-id")})


@csrf_exempt
def api(request):
    """The same as plain text, for curl."""
    if request.method != "POST":
        lines = [f"{note}\n" for note in Note.objects.order_by("id")]
        return HttpResponse(lines, content_type="text/plain")
    form = NoteForm(request.POST)
    if not form.is_valid():
        return HttpResponseBadRequest(form.errors.as_text(), content_type="text/plain")
    form.save()
    return HttpResponse("stored\n", content_type="text/plain")
