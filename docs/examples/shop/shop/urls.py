from django.urls import path

from shop import views

urlpatterns = [path("orders/<slug:reference>", views.order)]
