"""A backup location: the formats of what it holds, and access to it in a directory or on S3.

    format, repository                   the format of backups; the backups in a location
    records                              what `create` and `prune` left unfinished
    changes_format, series, series_ends  the format of stored changes; what they can restore; where they end
    series_parts                         lists only the recent changes, for the commands that keep running
    promotions                           the records with which a standby stops its source
    objects                              the interface of a location, and its form for a directory
    s3, s3_address, s3_requests, s3_settings, s3_config_files, s3_lease
                                         its form for S3
    encryption_format, encrypted, key_file
                                         the format of encrypted locations; their form of the interface; the key
    identity                             the id by which a service knows its location
    s3_trial                             tries what backups need of a server
    new_location                         warns of a location that was probably mistyped, and chooses its owner

Invariant: what a release has stored stays readable. Readers ignore unknown fields; any other change needs a new format
number, and a golden copy in tests/shardkv/backup/golden/.
"""
