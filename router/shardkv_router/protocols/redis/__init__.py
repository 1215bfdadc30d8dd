"""The Redis protocol, for strings, expiry, counters, scans and transactions. See docs/redis.md.

`parser` splits the stream into commands, `session` cuts them into runs and looks them up in `table`, and `replies`
encodes the results. Commands on keys (`strings`, `expiry`) are plain functions on a `Draft`, a copy of the keys that
`transaction` reads and writes back. `runs` and `shortcuts` serve the common ones with a single frame instead.
"""
