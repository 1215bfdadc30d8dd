from shardkv import Client


def transfer(tx, source, target, amount):
    tx.put(target, tx.get(target) + amount)
    balance = tx.get(source)
    if balance < amount:
        raise ValueError(f"{source} has only {balance}")
    tx.put(source, balance - amount)


with Client(codec="json") as db:
    db.put_many({"account:ann": 100, "account:bob": 0})
    for amount in [70, 50]:
        try:
            db.transact(transfer, "account:ann", "account:bob", amount)
        except ValueError as error:
            print("refused:", error)
        print(db.get_many(["account:ann", "account:bob"]))
