"""Runs a job under a lock, and protects the job's writes with a fencing token."""

import asyncio
import functools
import sys

from aetcd import rpc

from coordination import TIMEOUT, Lost, retry, run, with_lock


async def write(client, claim, data):
    """Stands in for your storage, which must refuse a token below the highest it has seen.

    The comparison and the write have to be one atomic step. Returns whether it wrote.
    """
    claim.check()
    token = b"%020d" % claim.token  # Values are compared as bytes, so pad the number.
    stale = rpc.Compare(key=b"report/token", target="VALUE", result="GREATER", value=token)
    puts = [
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"report/token", value=token)),
        rpc.RequestOp(request_put=rpc.PutRequest(key=b"report/data", value=data.encode())),
    ]
    # The "failure" branch is the else branch: it runs if our token is not stale.
    request = rpc.TxnRequest(compare=[stale], failure=puts)
    response = await rpc.KVStub(client.channel()).Txn(request, timeout=TIMEOUT)
    return not response.succeeded


async def main(client, steps):
    def on_wait(holder):
        print("waiting for the lock")

    async def job(claim):
        print(f"acquired the lock with token {claim.token}")
        try:
            for step in range(1, steps + 1):
                await asyncio.sleep(1)  # Do the real work here.
                # The write is idempotent, so we can retry it after a timeout.
                if not await retry(functools.partial(write, client, claim, f"step {step}")):
                    print(f"write refused: token {claim.token} is stale")
                    raise Lost("a newer holder has written")
                print(f"wrote step {step}")
        except BaseException:  # This includes cancellation.
            print("job interrupted")
            raise
        print("job done")

    # If the lock is lost, wait for it again and restart the job.
    await retry(lambda: with_lock(client, "locks/report", "", on_wait, job))


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].isdecimal():
        sys.exit("usage: lock STEPS")
    run(lambda client: main(client, int(sys.argv[1])))
