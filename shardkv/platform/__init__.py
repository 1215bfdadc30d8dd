"""The operating system and the installation: system calls, files, forks, extras and compiled modules.

    system              the calls that differ between Linux, macOS and Windows
    accounts            finds the account at the other end of a TCP connection
    paths, data_directory, git_ignore, disk_room
                        directories, their locks and small files, and full disks
    secret_file         follows the file with the cluster's secret
    text_files          the encoding of a file that a user has saved
    retrying            waits for an outage, by the policy in shardkv/outages.py
    no_wait             reads that do not wait for the disk
    control_groups      finds those of a process, and its CPU quota
    memory              a node's share of the memory of its machine and control groups
    spill               temporary files for large data that waits
    forks, interpreter  notice a fork; start another Python process
    this_machine        advice for a machine of `host up`
    this_program        the names under which operators see a client
    log_events          the format of a log message
    extras, kernels     the optional packages and compiled modules

Nothing here knows about keys or shards. Code that differs between systems belongs in system.py; the tests are in
tests/surroundings/.
"""
