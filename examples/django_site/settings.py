"""Sessions, Celery and Channels share the keyspace `site`. The cache has its own, because a cache evicts."""

import os

CLUSTER = "shardkv://" + os.environ.get("SITE_ROUTERS", "127.0.0.1:7400")

SECRET_KEY = "only-for-this-example"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "web"
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": [os.path.dirname(__file__)]}]

CACHES = {
    "default": {
        "BACKEND": "shardkv.contrib.django.ShardKVCache",
        "LOCATION": f"{CLUSTER}/cache",
        "OPTIONS": {"IGNORE_EXCEPTIONS": True},
    },
    "sessions": {
        "BACKEND": "shardkv.contrib.django.ShardKVCache",
        "LOCATION": f"{CLUSTER}/site",
        # Django logs a user out if it cannot read the session, so wait for a failover.
        "OPTIONS": {"prefix": "session:", "timeout": 20},
    },
}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
SESSION_CACHE_ALIAS = "sessions"

CELERY_BROKER_URL = f"{CLUSTER}/site"
CELERY_RESULT_BACKEND = f"{CLUSTER}/site"
CELERY_TASK_ACKS_LATE = True

CHANNEL_LAYERS = {
    "default": {
        "BACKEND": "shardkv.contrib.channels.ShardKVChannelLayer",
        "CONFIG": {"location": f"{CLUSTER}/site", "timeout": 20},
    },
}
