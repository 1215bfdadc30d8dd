"""`Client` and its connections. client.py, runner.py and snapshot.py are generated from their twins in `aio`."""
