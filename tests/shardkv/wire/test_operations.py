"""Each operation describes itself. tests/security/ tries the rights on real servers."""

import pytest

from shardkv.client.core import snapshot_calls
from shardkv.topology.users import CLUSTER_RIGHTS, DATA_RIGHTS
from shardkv.wire.frames import Call, Read, decode_request, encode, route_of
from shardkv.wire.messages import NOTHING, Count, Op, ScanRequest, raw
from shardkv.wire.operations import OPERATIONS, OWNER, routes_of, work_of
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.snapshot import InSnapshot, SnapshotName
from shardkv.wire.transactions import ClaimKind, ClaimRequest
from shardkv.wire.watch import WatchRequest

FOR_APPLICATIONS = {op: kind for op, kind in OPERATIONS.items() if kind.right in DATA_RIGHTS}
SHARDS = [(3, 1), (4, 2)]
WITH_SHARDS = {
    Op.SCAN: ScanRequest(b"", None, reverse=False, keys_only=False, limit=1, page_bytes=1, shards=SHARDS),
    Op.SCAN_MANY: ScanMany([(b"", None, 1)], reverse=False, keys_only=False, page_bytes=1, shards=SHARDS),
    Op.CLAIM: ClaimRequest(ClaimKind.CHECK, b"", [], [], [], [], shards=SHARDS),
    Op.WATCH: WatchRequest(b"", None, [], keys_only=False, keep_ms=1, wait_ms=1, page_bytes=1, shards=SHARDS),
}
WITH_ONE_SHARD = {Op.DELETE_RANGE, Op.DIVIDE, Op.IN_SNAPSHOT}
ONLY_TO_ROUTERS = {Op.LOCK_TURN, Op.RELEASE, Op.ROUTES, Op.OPEN_SNAPSHOT}


def test_each_has_a_right_and_names_its_keys_if_that_is_one_for_keys():
    assert OPERATIONS.keys() == set(Op)
    for op, kind in OPERATIONS.items():
        assert kind.right in (OWNER, *DATA_RIGHTS, *CLUSTER_RIGHTS), op
        assert (kind.scope is not None) == (op in FOR_APPLICATIONS), op


@pytest.mark.parametrize("op", sorted(FOR_APPLICATIONS.keys() - ONLY_TO_ROUTERS))
def test_each_names_the_shards_that_a_node_uses(op):
    if op in WITH_ONE_SHARD:
        assert routes_of(Call(0, 0, 0, None, op, NOTHING, 77)) == [77]
    elif op is Op.COUNT:
        assert routes_of(Call(0, 0, 0, None, op, raw(Count(b"", None, others=[78, 79])), 77)) == [77, 78, 79]
    else:
        assert routes_of(Call(0, 0, 0, None, op, raw(WITH_SHARDS[op]), 77)) == [route_of(*each) for each in SHARDS]


def test_only_these_calls_of_applications_have_no_label():
    unmeasured = {op for op, kind in FOR_APPLICATIONS.items() if kind.label is None}
    assert unmeasured == {Op.WATCH, Op.CLAIM, Op.DIVIDE, Op.IN_SNAPSHOT, *ONLY_TO_ROUTERS}


def test_applications_wait_under_load_but_operators_and_the_cluster_do_not():
    waiting = {op for op in Op if work_of(Call(0, 0, 0, None, op, NOTHING))}
    assert waiting == FOR_APPLICATIONS.keys() - {Op.WATCH, Op.RELEASE, Op.ROUTES} | {Op.READ_CUT}


def test_a_snapshot_is_renewed_and_closed_while_its_reads_wait():
    name = SnapshotName(b"", None, bytes(16))
    for call in (snapshot_calls.renew_call(name), snapshot_calls.close_call(name)):
        assert work_of(decode_request(encode(call.request()))) is None
        assert work_of(call.request()) is None
    for read in (Read(0, 0, 0, None, [b"k"]), Call(0, 0, 0, None, Op.COUNT, raw(Count(b"", None)))):
        assert work_of(Call(0, 0, 0, None, Op.IN_SNAPSHOT, raw(InSnapshot(name, raw(read))))) == "scans"
