"""Lua scripts, as transactions. See docs/redis.md.

In the router, `commands` takes the text of a script from `cache`, and commits what it changed. `prepared` passes it to
one of the `workers`, with the rows that it needs. In a `worker` process, `sandbox` runs the script, and `calls` runs
its commands on those rows. The two sides exchange `messages`. `known` lists the scripts that need no `--lua`.

Invariant: a worker knows no address, secret or right. Whatever it asks for or changes, the router sends as frames of
the caller's connection.
"""
