"""The ways back after lost metadata or lost replicas."""
