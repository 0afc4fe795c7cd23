// Stands for election, and works for as long as this process is the leader.

import { setTimeout as sleep } from 'node:timers/promises';
import { retry, run, withLock } from './coordination.mjs';

function onWait(leader) {
  console.log(`following ${leader}`);
}

/** Runs while we are the leader. The signal is aborted when that is no longer certain. */
async function lead(signal, claim) {
  console.log(`elected with token ${claim.token}`);
  try {
    for (;;) {
      claim.check(); // The process may have been paused since the last round.
      console.log('working'); // Do the leader's work here, without blocking the event loop.
      await sleep(1000, null, { signal });
    }
  } finally {
    console.log('stepped down');
  }
}

if (process.argv.length !== 3) {
  console.error('usage: election NAME');
  process.exit(1);
}

// An election is a lock whose value names the holder. After a loss, we stand again.
await run((signal, client) =>
  retry(signal, () => withLock(signal, client, 'elections/scheduler', process.argv[2], onWait, lead)),
);
