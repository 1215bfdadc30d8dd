"""A promotion and a reopening with exactly the record and the fields of the role that 0.8.0 stores."""

import json
from base64 import b64encode

from shardkv.control.recovery.terms import FOREIGN_TERM_GAP
from shardkv.errors import InvalidArgument
from shardkv.standby.applier import taking_over
from shardkv.standby.promotion import complete_positions, standby_role
from shardkv.standby.source import StandbySource
from shardkv.topology.role import RoleDocument

OLD_FIELDS = RoleDocument.__struct_fields__[: RoleDocument.__struct_fields__.index("users") + 1]


def _store_writable(site, role, **fields):
    kept = {name: getattr(role, name) for name in OLD_FIELDS}
    cleared = {"state": "writable", "writer": b"", "peer": "", "location": "", "keyspace": "", "is_switching": False}
    return site.set_role(RoleDocument(**kept | cleared | {"since": role.changes + 1} | fields))


def promote(admin):
    site = admin._site(None)
    topology = site.cluster.topology()
    role, own_id = standby_role(topology), topology.cluster.cluster_id
    complete_positions(site, role)
    source = StandbySource(site.cluster, role.location, role.peer)
    with taking_over(site, role, source, gap_s=5) as applier:
        applier.catch_up()
        seen = applier.positions.source_role
        if applier.positions.between(site.cluster.topology()):
            raise InvalidArgument("It has half a moment.")
        if seen.follows in ("", own_id):
            tag = b64encode(seen.tag).decode()
            record = {"source": role.peer, "standby": own_id, "changes": seen.changes, "tag": tag}
            source.objects.write(f"promoted/{role.peer}", [b"shardkv-promoted 1\n%s\n" % json.dumps(record).encode()])
        applier.writer.role = _store_writable(
            site,
            applier.writer.role,
            term_min=max(applier.positions.term, role.term_min) + FOREIGN_TERM_GAP,
            ancestors=sorted({*seen.ancestors, role.peer} - {own_id}),
        )


def reopen(admin):
    site = admin._site(None)
    role = site.cluster.topology().role
    if role.is_writable or role.is_standby:
        raise InvalidArgument("It is no read-only source.")
    _store_writable(site, role)
