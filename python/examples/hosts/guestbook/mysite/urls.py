from django.urls import path
from notes import views

urlpatterns = [
    path("notes", views.notes),
    path("notes/<int:number>/attachment", views.attachment),
    path("health", views.health),
]
