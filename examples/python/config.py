"""Keeps a validated configuration in step with the keys under config/shop/."""

import dataclasses
import re

from coordination import follow, run

PREFIX = "config/shop/"


@dataclasses.dataclass(frozen=True)
class Config:
    greeting: str
    workers: int


def parse(keys):
    """Builds a complete configuration, with defaults for the keys that are missing."""
    values = {key.removeprefix(PREFIX): entry.value for key, entry in keys.items()}
    workers = values.get("workers", "4")
    if not re.fullmatch(r"[1-9][0-9]?", workers):
        raise ValueError("workers must be a number from 1 to 99")
    return Config(values.get("greeting", "hello"), int(workers))


async def main(client):
    current = None

    def on_change(keys):
        nonlocal current
        try:
            config = parse(keys)
        except ValueError as error:
            # A typing mistake must not stop the service, so keep the last good settings.
            print(f"rejected: {error}")
            return
        if config != current:
            current = config  # Apply the new settings to your service here.
            print(f"config: greeting={config.greeting} workers={config.workers}")

    await follow(client, PREFIX, on_change)


if __name__ == "__main__":
    run(main)
