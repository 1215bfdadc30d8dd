"""What the server programs share: their configuration, options, start and log. The client imports none of it.

    config, config_rules  the typed settings, and the rules that concern several of them
    server_command        the options of `node run`, `router run` and `meta run`
    startup, logs         exit codes and listening addresses; the log file
    web                   the smallest of the programs: the status page and the metrics

The other three are `shardkv_node`, `shardkv_router` and `shardkv.metadata`. The server that accepts their connections
is in `shardkv.transport`.

Invariant: a `Config` is always valid. Its keys are public: add, but never remove or rename.

A new setting is a field in config.py, with a default. Describe it in configs/one-machine.toml, from which
`python -m tests.make_reference` writes docs/configuration.md. The tests are in tests/shardkv/servers/.
"""
