// Keeps a validated configuration in step with the keys under config/shop/.

import { isDeepStrictEqual } from 'node:util';
import { follow, run } from './coordination.mjs';

const PREFIX = 'config/shop/';

/** Builds a complete configuration, with defaults for the keys that are missing. */
function parse(keys) {
  const greeting = keys.get(`${PREFIX}greeting`)?.value ?? 'hello';
  const workers = keys.get(`${PREFIX}workers`)?.value ?? '4';
  if (!/^[1-9][0-9]?$/.test(workers)) throw new Error('workers must be a number from 1 to 99');
  return { greeting, workers: Number(workers) };
}

let current;

function onChange(keys) {
  let config;
  try {
    config = parse(keys);
  } catch (error) {
    // A typing mistake must not stop the service, so keep the last good settings.
    console.log(`rejected: ${error.message}`);
    return;
  }
  if (!isDeepStrictEqual(config, current)) {
    current = config; // Apply the new settings to your service here.
    console.log(`config: greeting=${config.greeting} workers=${config.workers}`);
  }
}

await run((signal, client) => follow(signal, client, PREFIX, onChange));
