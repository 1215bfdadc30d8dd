"""The steps of jobs: moves, repairs, and changes to the number of replicas."""
