"""Small tools that the library and the servers share. They depend on nothing of shardkv but its errors and limits.

Pure logic:

    units, names, globs  sizes, durations and numbers; the rules for names; Redis's patterns
    backoff, outages     the pause before a retry; what an outage is, and how long to wait for one
    rates                the rate of long work, and the time that it has left
    sizing               the limits that follow the data and the machine
    hybrid_clock         wall time that never goes back
    shared_map           an immutable map that is cheap to change
    log_events           the format of a log message

The operating system and the installation:

    system               the calls that differ between Linux, macOS and Windows
    accounts             finds the account at the other end of a TCP connection
    paths, data_directory, git_ignore, disk_room
                         directories, their locks and small files, and full disks
    secret_file          follows the file with the cluster's secret
    text_files           the encoding of a file that a user has saved
    retrying             waits for an outage, by the policy in outages.py
    no_wait              reads that do not wait for the disk
    control_groups       finds those of a process, and its CPU quota
    memory               a node's share of the memory of its machine and control groups
    spill                temporary files for large data that waits
    forks, interpreter   notice a fork; start another Python process
    this_machine         advice for a machine of `host up`
    this_program         the names under which operators see a client
    extras, kernels      the optional packages and compiled modules

Code that differs between systems belongs in system.py. The tests are in tests/shardkv/base/ and tests/surroundings/.
"""
