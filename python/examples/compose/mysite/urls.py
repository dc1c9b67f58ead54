from django.urls import include, path
from notes import views

urlpatterns = [
    path("", views.page),
    path("notes", views.api),
    path("health/", include("litefs_django.urls")),
]
