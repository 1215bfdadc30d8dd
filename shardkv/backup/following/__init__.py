"""`backup follow`: stores the changes of a cluster between its backups."""
