"""Registers an instance of a service, or follows the list of its instances."""

import asyncio
import sys

from coordination import follow, retry, run, with_key

SERVICE = "services/web"


async def register(client, address):
    async def stay_registered(claim):
        print(f"registered {address}")
        try:
            await asyncio.Future()  # Wait until we are cancelled.
        finally:
            print("registration ended")

    # If the lease is lost, register again with a new one.
    await retry(lambda: with_key(client, SERVICE, address, stay_registered))


async def watch(client):
    last = None

    def on_change(keys):
        nonlocal last
        # After a crash and a restart, an address has two keys until the old lease expires.
        addresses = sorted({entry.value for entry in keys.values()})
        if addresses != last:
            last = addresses  # Update your load balancer or connection pool here.
            print("instances:", " ".join(addresses) or "none")

    await follow(client, SERVICE + "/", on_change)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["register", address]:
            run(lambda client: register(client, address))
        case ["watch"]:
            run(watch)
        case _:
            sys.exit("usage: discovery register ADDRESS | discovery watch")
