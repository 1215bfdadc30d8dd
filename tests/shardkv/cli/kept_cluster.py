"""The data directory of a cluster that does not run."""

import json


def keep_cluster(data_dir, *, bind, port):
    """What a launcher leaves in a data directory, as far as an address is concerned."""
    (data_dir / "run").mkdir(parents=True)
    (data_dir / "run" / "cluster.json").write_text(json.dumps({"format": 1, "port": port}))
    (data_dir / "run" / "processes.json").write_text(json.dumps({"format": 1, "bind": bind}))
