"""A user's program with queues, and a mistake on every line that ends in `# wrong`. Never run."""

from shardkv import AsyncClient, AsyncTransaction, Client, Codec, QueueJob, Transaction


def mistakes(db: Client[bytes], tx: Transaction, floats: Codec[float], job: QueueJob[float]) -> None:
    db.queue(b"mail")  # wrong
    db.queue("sums", codec=floats).put("text")  # wrong
    db.queue("mail").take().finish()  # wrong
    db.queue("mail").put(1, delay="60")  # wrong
    tx.queue("sums", codec=floats).put_many(["text"])  # wrong
    tx.queue("mail").take()  # wrong
    tx.queue("mail").finish(job.id)  # wrong
    job.payload + "!"  # wrong


async def with_asyncio(db: AsyncClient[bytes], tx: AsyncTransaction, job: QueueJob) -> None:
    db.queue("mail").put(1)  # wrong
    await tx.queue("mail").put(1)  # wrong
    await tx.queue("mail").finish(job)  # wrong
    for taken in await db.queue("mail").take_many(5):
        with taken:  # wrong
            pass
