// Registers an instance of a service, or follows the list of its instances.

import { once } from 'node:events';
import { follow, retry, run, withKey } from './coordination.mjs';

const SERVICE = 'services/web';

function register(signal, client, address) {
  async function stayRegistered(signal) {
    console.log(`registered ${address}`);
    await once(signal, 'abort');
    console.log('registration ended');
    throw signal.reason;
  }

  // If the lease is lost, register again with a new one.
  return retry(signal, () => withKey(signal, client, SERVICE, address, stayRegistered));
}

function watch(signal, client) {
  let last;
  return follow(signal, client, `${SERVICE}/`, (keys) => {
    // After a crash and a restart, an address has two keys until the old lease expires.
    const addresses = new Set([...keys.values()].map((entry) => entry.value));
    const list = [...addresses].sort().join(' ') || 'none';
    if (list !== last) {
      last = list; // Update your load balancer or connection pool here.
      console.log(`instances: ${list}`);
    }
  });
}

const args = process.argv.slice(2);
if (args.length === 2 && args[0] === 'register') {
  await run((signal, client) => register(signal, client, args[1]));
} else if (args.length === 1 && args[0] === 'watch') {
  await run(watch);
} else {
  console.error('usage: discovery register ADDRESS | discovery watch');
  process.exit(1);
}
