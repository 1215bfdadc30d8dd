"""Programs of 0.4.0 and of today share Celery's results and chords."""

import pytest

from tests.worlds.releases import FIFTH, release

pytestmark = pytest.mark.long

APP = """
import celery, sys
from celery.app.task import Context
from shardkv.contrib.celery import register

def new_app(url):
    register()
    app = celery.Celery(broker="memory://", backend=url, set_as_current=False)
    app.conf.result_backend_transport_options = {"global_keyprefix": "shop"}
    app.send_task = lambda name, args, *_, **__: print(args[0])
    return app

def finish(app, group, index):
    request = Context(id=f"{group}-{index}", group=group, group_index=index, chord=app.signature("body"))
    app.backend.mark_as_done(request.id, index, request=request)

def start(app, group):
    app.backend.apply_chord((group, []), None)
    app.backend.set_chord_size(group, 2)
    finish(app, group, 1)
"""
OLD_PROGRAM = f"""{APP}
app = new_app(sys.argv[1])
print(app.AsyncResult("new-1").get(timeout=60))
finish(app, "new", 0)
start(app, "old")
"""


def test_each_release_reads_the_results_and_finishes_the_chord_of_the_other(shared_cluster, capsys):
    url = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=2)}"
    exec(APP, new := {})
    with new["new_app"](url) as app:
        new["start"](app, "new")
        assert release(FIFTH).run(OLD_PROGRAM, url) == "1\n[0, 1]\n"
        assert app.AsyncResult("old-1").get(timeout=60) == 1
        new["finish"](app, "old", 0)
    assert capsys.readouterr().out == "[0, 1]\n"
