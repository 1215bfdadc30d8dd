"""Adapters for frameworks: `celery`, `channels`, `django` and Django's `tasks`. Nothing else imports them."""
