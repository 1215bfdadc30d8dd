"""Two of the server programs, and what all four share: configuration, start and log. The client imports none of it.

    config, config_rules  the typed settings, and the rules that concern several of them
    server_command        the options of `node run`, `router run` and `meta run`
    startup, logs         exit codes and listening addresses; the log file
    metadata              the metadata process, and its stores
    web                   the smallest of the programs: the status page and the metrics

The other two programs are `shardkv_node` and `shardkv_router`. The server that accepts their connections is in
`shardkv.transport`.

Invariant: a `Config` is always valid. Its keys are public: add, but never remove or rename.

A new setting is a field in config.py, with a default. Describe it in configs/one-machine.toml, from which
`python -m tests.make_reference` writes docs/configuration.md. The tests are in tests/shardkv/servers/.
"""
