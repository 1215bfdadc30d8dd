"""The views, the WebSocket, and the ASGI application that serves both."""

import secrets

from channels.db import database_sync_to_async
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.routing import ProtocolTypeRouter, URLRouter
from channels.security.websocket import AllowedHostsOriginValidator
from channels.sessions import SessionMiddlewareStack
from django import forms
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.http import JsonResponse
from django.shortcuts import render
from django.urls import path
from django.views.decorators.http import require_POST
from tasks import count_primes


class Question(forms.Form):
    limit = forms.IntegerField(min_value=2, max_value=1_000_000)


def home(request):
    request.session.setdefault("visitor", secrets.token_hex(16))  # the name of the visitor's group
    return render(request, "home.html", {"form": Question(), "questions": request.session.get("questions", 0)})


@require_POST
def ask(request):
    """Answer from the cache, or have a worker send the answer over the WebSocket."""
    form = Question(request.POST)
    if "visitor" not in request.session or not form.is_valid():
        return JsonResponse({"error": "Reload the page, and enter a number from 2 to 1,000,000."}, status=400)
    limit = form.cleaned_data["limit"]
    request.session["questions"] = request.session.get("questions", 0) + 1
    count = cache.get(f"primes:{limit}")
    if count is not None:
        return JsonResponse({"limit": limit, "count": count})
    return JsonResponse({"task": count_primes.delay(limit, request.session["visitor"]).id}, status=202)


class Answers(AsyncJsonWebsocketConsumer):
    async def connect(self):
        self.visitor = await database_sync_to_async(self.scope["session"].get)("visitor")
        if self.visitor is None:
            await self.close()
            return
        await self.channel_layer.group_add(self.visitor, self.channel_name)
        await self.accept()

    async def disconnect(self, code):
        if self.visitor is not None:
            await self.channel_layer.group_discard(self.visitor, self.channel_name)

    async def answer(self, message):
        await self.send_json({"limit": message["limit"], "count": message["count"]})


urlpatterns = [path("", home), path("ask", ask)]
sockets = URLRouter([path("answers", Answers.as_asgi())])
application = ProtocolTypeRouter(
    {"http": get_asgi_application(), "websocket": AllowedHostsOriginValidator(SessionMiddlewareStack(sockets))}
)
