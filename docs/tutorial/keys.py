from shardkv import Client

with Client(decode_responses=True) as db:
    db.put("user:1001", "Alice")
    db.put("user:1002", "Bob", ttl=3600)  # expires in an hour
    print(db.get("user:1001"), db.get("user:9999"))

    for key, name in db.scan(prefix="user:"):
        print(key, name)

    print("visit number", db.incr("visits"))
