"""The inputs that need pyarrow. An import loads this package only when it meets one of them.

    inputs           Parquet files, Arrow's own files and DataFrames as parts
    file_batches     from the bytes of such a file to batches
    decoder_process  runs that with a limit on its memory
    stored_rows      from batches to keys and values
    stored_values    from columns to JSON
    field_values     the same for the fields of a table, whose types decide what maps and binary values become
    manifest         the format of an export's folder
    folders          a folder on a disk or in S3
    objects          the inputs in S3, which remote_file reads in few requests
    s3               a bucket, through the requests of backups, and with the keys in ~/.aws

Exports (contrib/arrow) share the folders and the manifest.
"""

from shardkv.base.extras import require_extras

require_extras(["arrow"])
