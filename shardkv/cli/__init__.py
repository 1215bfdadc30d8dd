"""The `shardkv` command. Commands parse and print; the work is done by the clients, `Admin` and the launcher.

    main                            `TASKS` names the module of each command; the exit codes
    brief                           the commands that load only the modules that they use
    command_line                    options before the command, and empty ones
    json_output                     the one object with the result and the error
    options, admin_options          the options and output formats that commands share
    wait_limit                      --timeout of the commands that wait for work in the cluster
    key_arguments, completion       keys as arguments, with their escapes; tab completion
    data                            the commands that read and write keys
    admin                           the commands that start, inspect and change a cluster
    loadgen                         the load generator of `bench`
    terminal, progress              safe output of stored bytes; progress bars
    screen                          shortens output to the size of a terminal
    ending_signals                  cleaning up at a signal

Invariants: a module is loaded only when its command is called, so `shardkv --help` stays fast. With --json, stdout has
nothing but JSON. Commands, options, exit codes and JSON fields are public: add, but never remove.

The help text of a command is its documentation. After a change, run `python -m tests.make_reference`. The tests are in
tests/shardkv/cli/.
"""
