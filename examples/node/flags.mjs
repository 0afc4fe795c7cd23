// Evaluates feature flags from a local copy of the keys under flags/.

import { createHash } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { follow, race, run } from './coordination.mjs';

const PREFIX = 'flags/';

/** Holds the percentage of users for whom each flag is on. */
class Flags {
  #percentages = new Map();

  update(keys) {
    this.#percentages.clear();
    for (const [key, { value }] of keys) {
      if (/^(100|[0-9]{1,2})$/.test(value)) this.#percentages.set(key.slice(PREFIX.length), Number(value));
    }
  }

  /** Answers from memory. A flag that is missing or invalid is off. */
  enabled(flag, user) {
    // The hash gives a user the same bucket in every process and every language.
    const bucket = createHash('sha256').update(`${flag}/${user}`).digest().readUInt32BE() % 100;
    return bucket < (this.#percentages.get(flag) ?? 0);
  }
}

/** Stands in for your request handlers, and prints their decisions when they change. */
async function serve(signal, flags) {
  let last;
  for (;;) {
    let line = 'new-checkout:';
    for (const user of ['alice', 'bob', 'carol']) {
      line += ` ${user}=${flags.enabled('new-checkout', user) ? 'on' : 'off'}`;
    }
    if (line !== last) {
      last = line;
      console.log(line);
    }
    await sleep(100, null, { signal });
  }
}

await run((signal, client) => {
  const flags = new Flags();
  // The service starts at once, even if the cluster is unreachable.
  return race(
    signal,
    (signal) => serve(signal, flags),
    (signal) => follow(signal, client, PREFIX, (keys) => flags.update(keys)),
  );
});
