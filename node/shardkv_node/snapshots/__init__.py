"""One moment of several nodes: cuts, which backups use too, and the snapshots that clients read."""
