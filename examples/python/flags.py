"""Evaluates feature flags from a local copy of the keys under flags/."""

import asyncio
import hashlib
import re

from coordination import follow, race, run

PREFIX = "flags/"


class Flags:
    """Holds the percentage of users for whom each flag is on."""

    def __init__(self):
        self.percentages = {}

    def update(self, keys):
        self.percentages = {
            key.removeprefix(PREFIX): int(entry.value)
            for key, entry in keys.items()
            if re.fullmatch(r"100|[0-9]{1,2}", entry.value)
        }

    def enabled(self, flag, user):
        """Answers from memory. A flag that is missing or invalid is off."""
        # The hash gives a user the same bucket in every process and every language.
        digest = hashlib.sha256(f"{flag}/{user}".encode()).digest()
        bucket = int.from_bytes(digest[:4], "big") % 100
        return bucket < self.percentages.get(flag, 0)


async def serve(flags):
    """Stands in for your request handlers, and prints their decisions when they change."""
    last = None
    while True:
        line = "new-checkout:"
        for user in ("alice", "bob", "carol"):
            line += f" {user}={'on' if flags.enabled('new-checkout', user) else 'off'}"
        if line != last:
            last = line
            print(line)
        await asyncio.sleep(0.1)


async def main(client):
    flags = Flags()
    # The service starts at once, even if the cluster is unreachable.
    await race(serve(flags), follow(client, PREFIX, flags.update))


if __name__ == "__main__":
    run(main)
