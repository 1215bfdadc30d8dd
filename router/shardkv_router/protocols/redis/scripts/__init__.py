"""Lua scripts, as transactions. See docs/redis.md.

In the router, `commands` reads the KEYS of a script, passes them with its text from `cache` to one of the `workers`,
and commits what the script changed. In a `worker` process, `sandbox` runs the script, and `calls` runs its commands on
those rows. The two sides exchange `messages`.

Invariant: a worker knows no address, secret or right. Whatever it asks for or changes, the router sends as frames of
the caller's connection.
"""
