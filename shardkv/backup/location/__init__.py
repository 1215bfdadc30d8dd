"""A backup location: the formats of what it holds, and access to it in a directory or on S3."""
