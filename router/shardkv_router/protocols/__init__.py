"""Other protocols on the router's port: Redis and JSON lines.

`recognizer` tells them apart by the first bytes of a connection. Each translates its commands to frames of the wire
protocol.

Invariant: no protocol reaches a node by itself. Every frame passes through `RouterService.handle` with its connection,
so the checks, limits and retries of the router apply to all protocols alike. Only the numbers of keys that INFO shows
are counted by the router itself, for all clients together.
"""
