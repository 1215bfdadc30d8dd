import threading

from shardkv import Client

stop = threading.Event()


def send(job):
    print("attempt", job.attempt, "for", job.payload["to"])
    if job.payload["to"] == "bob":
        if job.attempt == 1:
            job.fail("the mail server is busy")
        else:
            stop.set()


with Client() as db:
    mail = db.queue("mail")
    mail.put({"to": "bob"})
    mail.put({"to": "ann"}, priority=1)
    mail.work(send, stop=stop)
