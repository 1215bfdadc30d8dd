"""A renewal in flight must not undo a longer lease that was set after it had started."""

from shardkv_node.engine import Engine


def test_a_late_renewal_does_not_shorten_an_extended_lease(tmp_path, monkeypatch):
    with Engine.open(tmp_path / "store") as db:
        queue = db.queue("jobs")
        queue.put("payload")
        job = queue.take(lease=100)
        store = job._workers.renewer._store
        apply_each = store.apply_each

        def overtaken(changes):
            monkeypatch.undo()
            job.extend(10_000)
            return apply_each(changes)

        monkeypatch.setattr(store, "apply_each", overtaken)
        job.extend()
        [left_s] = store.leases_s().values()
        assert left_s > 100
