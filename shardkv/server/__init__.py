"""What the node, router and metadata programs share: their configuration, options, start and log.

    config, config_rules  the typed settings, and the rules that concern several of them
    server_command        the options of `node run`, `router run` and `meta run`
    startup, logs         exit codes and listening addresses; the log file

Invariant: a `Config` is always valid. Its keys are public: add, but never remove or rename.

A new setting is a field in config.py, with a default. Describe it in configs/one-machine.toml, from which
`python -m tests.make_reference` writes docs/configuration.md. The server that accepts connections is in
`shardkv.transport`.
"""
