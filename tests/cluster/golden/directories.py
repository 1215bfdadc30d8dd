"""The committed data directories of earlier releases, and what each must show."""

import json
import shutil
from pathlib import Path
from typing import Any

from tests.worlds.cluster import ClusterWorld


class Golden:
    """A committed data directory, and what it must show."""

    def __init__(self, version: str) -> None:
        directory = Path(__file__).parent / version
        self.data = directory / "data"
        self.expected: dict[str, Any] = json.loads((directory / "expected.json").read_text())
        self.documents: dict[str, Any] = self.expected["documents"]
        self.interrupted: dict[str, int] = self.expected["interrupted"]

    def copy_to(self, directory: Path) -> Path:
        """Copy the data directory. Git does not record that only the owner may read the secret."""
        shutil.copytree(self.data, directory)
        for secret in directory.glob("run/secret"):
            secret.chmod(0o600)
        return directory

    def of_kind(self, kind: str) -> list[dict[str, Any]]:
        return [document for key, document in self.documents.items() if key.startswith(kind)]


GOLDEN = {version: Golden(version) for version in ("v1", "v2")}


def check_rows(world: ClusterWorld, golden: Golden) -> None:
    for keyspace, rows in golden.expected["rows"].items():
        expected = {key.encode("latin-1"): (value.encode("latin-1"), version) for key, (value, version) in rows.items()}
        absent = [key.encode("latin-1") for key in golden.expected["absent"][keyspace]]
        with world.client(keyspace=keyspace) as db:
            assert list(db.scan()) == [(key, value) for key, (value, _) in sorted(expected.items())]
            assert db.get_many([*expected, *absent], with_version=True) == {**expected, **dict.fromkeys(absent)}
