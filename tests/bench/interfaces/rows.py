"""All rows by name, in the order of the table."""

from tests.bench.interfaces import calls, commands, files, layers, redis_port

ROWS = calls.ROWS | layers.ROWS | redis_port.ROWS | commands.ROWS | files.ROWS
