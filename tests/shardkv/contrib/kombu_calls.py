"""Publishing and consuming through kombu, for the tests of Celery's broker."""

import json

from kombu import Exchange, Queue

WAIT_S = 60
TASKS = Queue("tasks")
COMMANDS = Queue("celery@host.celery.pidbox", Exchange("celery.pidbox", "fanout"), auto_delete=True, durable=False)


def publish(connection, body, routing_key="tasks", **options):
    connection.Producer().publish(body, routing_key=routing_key, **options)


def consume(connection, *queues, **options):
    """Start a consumer, and return a function that waits for its next message."""
    messages = []
    connection.Consumer(queues, on_message=messages.append, **options).consume()

    def receive():
        connection.drain_events(timeout=WAIT_S)
        return messages.pop()

    return receive


def counts(db, queue="tasks"):
    found = db.queue(queue).counts()
    return found.ready, found.delayed, found.running, found.dead


def as_of_old_publisher(body):
    """Return a message as 0.4.0 stored it."""
    properties = {"delivery_info": {}, "delivery_tag": "tag"}
    envelope = {"body": json.dumps(body), "content-type": "application/json", "headers": {}, "properties": properties}
    return json.dumps(envelope).encode()
