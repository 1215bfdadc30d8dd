from shardkv import Client

with Client(decode_responses=True) as db, db.watch(prefix="status:") as watch:
    db.put("status:ann", "online")
    db.put("status:ann", "away", ttl=0.5)

    for event in watch:
        print(event.kind, event.key, event.value)
        if event.kind == "expire":
            break
