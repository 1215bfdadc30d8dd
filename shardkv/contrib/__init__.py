"""Adapters for frameworks: `celery` and `django`. Each needs the extra of its name; nothing else imports them."""
