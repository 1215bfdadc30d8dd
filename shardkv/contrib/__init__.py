"""Adapters for frameworks: `arrow`, `celery`, `channels`, `django` and Django's `tasks`.

Nothing else imports them, except that the commands use `arrow` for Parquet.
"""
