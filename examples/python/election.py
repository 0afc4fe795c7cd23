"""Stands for election, and works for as long as this process is the leader."""

import asyncio
import sys

from coordination import retry, run, with_lock


def on_wait(leader):
    print(f"following {leader}")


async def lead(claim):
    """Runs while we are the leader, and is cancelled when that is no longer certain."""
    print(f"elected with token {claim.token}")
    try:
        while True:
            claim.check()  # The process may have been paused since the last round.
            print("working")  # Do the leader's work here, without blocking the event loop.
            await asyncio.sleep(1)
    finally:
        print("stepped down")


async def main(client, name):
    # An election is a lock whose value names the holder. After a loss, we stand again.
    await retry(lambda: with_lock(client, "elections/scheduler", name, on_wait, lead))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: election NAME")
    run(lambda client: main(client, sys.argv[1]))
