"""Building blocks for the recipes: a client, a watched prefix, a leased key and a lock."""

import asyncio
import collections
import contextlib
import dataclasses
import os
import pathlib
import signal
import sys
import time

import grpc
from aetcd import rpc

# All durations are in seconds.
TTL = 10  # The cluster deletes a lease that has not been renewed for this long.
TRUST = TTL - 2  # We stop relying on it earlier, which leaves our work time to stop.
RENEW = 2  # The pause between renewals.
TIMEOUT = 2  # The time limit for one request.
RETRY = 0.5  # The pause after a failure.

Entry = collections.namedtuple("Entry", "value create_revision")


class Lost(Exception):
    """Our key may be gone, so we must stop acting as its owner."""


class Client:
    """Keeps a gRPC channel to each member in ETCD_ENDPOINTS."""

    def __init__(self):
        options = [
            # Pings reveal a connection that has died silently.
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 5_000),
            ("grpc.http2.ping_timeout_ms", 5_000),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.max_reconnect_backoff_ms", 1_000),
        ]
        files = [os.getenv(name) for name in ("ETCD_CACERT", "ETCD_KEY", "ETCD_CERT")]
        ca, key, cert = (pathlib.Path(file).read_bytes() if file else None for file in files)
        self.channels = collections.deque()
        for endpoint in (os.getenv("ETCD_ENDPOINTS") or "localhost:2379").split(","):
            address = endpoint.split("://")[-1]
            if ca or endpoint.startswith("https://"):
                credentials = grpc.ssl_channel_credentials(ca, key, cert)
                self.channels.append(grpc.aio.secure_channel(address, credentials, options))
            else:
                self.channels.append(grpc.aio.insecure_channel(address, options))

    def channel(self):
        """Returns each channel in turn, skipping members that are not connected."""
        self.channels.rotate()
        for _ in range(len(self.channels)):
            if self.channels[0].get_state(try_to_connect=True) == grpc.ChannelConnectivity.READY:
                break
            self.channels.rotate()
        return self.channels[0]


def run(main):
    """Runs main(client). Ctrl-C and SIGTERM cancel it, and wait for it to clean up."""

    async def until_signal():
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        client = Client()
        try:
            await race(main(client), stop.wait())
        finally:
            for channel in client.channels:
                await channel.close()

    sys.stdout.reconfigure(line_buffering=True)
    asyncio.run(until_signal())


async def race(*coroutines):
    """Runs the coroutines until one ends, then cancels the others and waits for them."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def retry(attempt, errors=(grpc.aio.AioRpcError, ConnectionError, Lost)):
    """Calls attempt() until it ends without one of the errors, and returns its result."""
    while True:
        try:
            return await attempt()
        except errors as error:
            reason = error.details() if isinstance(error, grpc.aio.AioRpcError) else error
            print(f"retrying: {reason}", file=sys.stderr)
        await asyncio.sleep(RETRY)


async def follow(client, prefix, on_change):
    """Calls on_change with all keys under the prefix, now and after every change.

    The prefix must end in "/". Whenever the watch fails, we read the keys again.
    """
    # "0" is the character after "/", so this range covers exactly the prefix.
    span = {"key": prefix.encode(), "range_end": prefix[:-1].encode() + b"0"}

    def name(kv):
        return kv.key.decode(errors="replace")

    def entry(kv):
        return Entry(kv.value.decode(errors="replace"), kv.create_revision)

    async def read_and_watch():
        channel = client.channel()
        snapshot = await rpc.KVStub(channel).Range(rpc.RangeRequest(**span), timeout=TIMEOUT)
        keys = {name(kv): entry(kv) for kv in snapshot.kvs}
        on_change(keys)

        # Start right after the snapshot, so that no change can slip through.
        request = rpc.WatchCreateRequest(**span, start_revision=snapshot.header.revision + 1)
        # With "hasleader", a member that is cut off from its cluster ends the watch.
        stream = rpc.WatchStub(channel).Watch(
            [rpc.WatchRequest(create_request=request)], metadata=[("hasleader", "true")]
        )
        try:
            async for response in stream:
                if response.canceled:
                    raise ConnectionError(response.cancel_reason or "the watch was compacted")
                for event in response.events:
                    if event.type == rpc.Event.DELETE:
                        keys.pop(name(event.kv), None)
                    else:
                        keys[name(event.kv)] = entry(event.kv)
                if response.events:
                    on_change(keys)
        finally:
            stream.cancel()
        raise ConnectionError("the watch ended")

    await retry(read_and_watch, errors=(grpc.aio.AioRpcError, ConnectionError))


@dataclasses.dataclass
class Claim:
    """A key that exists for as long as we renew its lease."""

    key: str
    token: int  # The revision that created the key, which serves as a fencing token.
    deadline: float

    def check(self):
        """Raises Lost if the lease may have expired. Call it before each piece of work."""
        if time.monotonic() >= self.deadline:
            raise Lost("the lease was not renewed in time")


async def with_key(client, name, value, work):
    """Creates the key NAME/LEASE_ID, runs work(claim), and deletes the key again.

    If the lease is lost first, the work is cancelled and Lost is raised.
    """

    async def renew_once():
        # Count from the moment of sending, because the reply may be delayed.
        sent = time.monotonic()
        requests = [rpc.LeaseKeepAliveRequest(ID=lease.ID)]
        async for reply in rpc.LeaseStub(client.channel()).LeaseKeepAlive(requests, timeout=TIMEOUT):
            return sent, reply.TTL
        raise ConnectionError("the renewal got no reply")

    async def renew():
        while True:
            await asyncio.sleep(RENEW)
            sent, ttl = await retry(renew_once)
            if ttl <= 0:
                raise Lost("the lease has expired or was revoked")
            claim.deadline = sent + TRUST

    async def enforce_deadline():
        while True:
            claim.check()
            await asyncio.sleep(claim.deadline - time.monotonic())

    deadline = time.monotonic() + TRUST
    lease = await rpc.LeaseStub(client.channel()).LeaseGrant(rpc.LeaseGrantRequest(TTL=TTL), timeout=TIMEOUT)
    try:
        key = f"{name}/{lease.ID:x}"
        request = rpc.PutRequest(key=key.encode(), value=value.encode(), lease=lease.ID)
        put = await rpc.KVStub(client.channel()).Put(request, timeout=TIMEOUT)
        claim = Claim(key, put.header.revision, deadline)
        return await race(work(claim), renew(), enforce_deadline())
    finally:
        # Revoking the lease deletes the key. If that fails, the lease will soon expire.
        with contextlib.suppress(grpc.aio.AioRpcError):
            request = rpc.LeaseRevokeRequest(ID=lease.ID)
            await rpc.LeaseStub(client.channel()).LeaseRevoke(request, timeout=TIMEOUT)


async def with_lock(client, name, value, on_wait, work):
    """Waits for the lock, runs work(claim), and releases the lock.

    While we wait, on_wait receives the value of each holder. If the lock is lost, the
    work is cancelled and Lost is raised. As in etcdctl, the oldest key holds the lock.
    """

    async def queue_up(claim):
        our_turn = asyncio.Event()
        last_holder = None

        def on_change(keys):
            nonlocal last_holder
            if claim.key not in keys or keys[claim.key].create_revision != claim.token:
                raise Lost("our key was deleted")
            holder = min(keys.values(), key=lambda entry: entry.create_revision)
            if holder.create_revision == claim.token:
                our_turn.set()
            elif holder != last_holder:
                last_holder = holder
                on_wait(holder.value)

        async def work_in_turn():
            await our_turn.wait()
            claim.check()
            return await work(claim)

        # The watch continues during the work, so we notice if our key is deleted.
        return await race(follow(client, name + "/", on_change), work_in_turn())

    return await with_key(client, name, value, queue_up)
