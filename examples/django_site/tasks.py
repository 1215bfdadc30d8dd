"""The Celery app, and its one task."""

import math
import os

from asgiref.sync import async_to_sync
from celery import Celery
from channels.layers import get_channel_layer
from django.core.cache import cache

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
app = Celery("tasks")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def count_primes(limit, visitor):
    """Count the primes below `limit`, cache the count, and send it to the visitor's open pages."""
    count = sum(all(number % factor for factor in range(2, math.isqrt(number) + 1)) for number in range(2, limit))
    cache.set(f"primes:{limit}", count, timeout=3600)
    async_to_sync(get_channel_layer().group_send)(visitor, {"type": "answer", "limit": limit, "count": count})
    return count
