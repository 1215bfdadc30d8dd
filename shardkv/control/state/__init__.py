"""The state of a cluster at one moment, and the documents that all decisions read and write."""
