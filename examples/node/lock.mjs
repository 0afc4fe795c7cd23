// Runs a job under a lock, and protects the job's writes with a fencing token.

import { setTimeout as sleep } from 'node:timers/promises';
import { retry, run, timeout, withLock } from './coordination.mjs';

/**
 * Stands in for your storage, which must refuse a token below the highest it has seen.
 * The comparison and the write have to be one atomic step. Returns whether it wrote.
 */
async function write(client, claim, data) {
  claim.check();
  const token = String(claim.token).padStart(20, '0'); // Values are compared as bytes, so pad the number.
  const response = await client
    .if('report/token', 'Value', '>', token)
    .else(client.put('report/token').value(token), client.put('report/data').value(data))
    .options(timeout())
    .commit();
  return !response.succeeded;
}

async function job(signal, client, claim, steps) {
  console.log(`acquired the lock with token ${claim.token}`);
  try {
    for (let step = 1; step <= steps; step++) {
      await sleep(1000, null, { signal }); // Do the real work here.
      // The write is idempotent, so we can retry it after a timeout.
      if (!(await retry(signal, () => write(client, claim, `step ${step}`)))) {
        console.log(`write refused: token ${claim.token} is stale`);
        throw new Error('a newer holder has written');
      }
      console.log(`wrote step ${step}`);
    }
  } catch (error) {
    console.log('job interrupted');
    throw error;
  }
  console.log('job done');
}

if (process.argv.length !== 3 || !/^[0-9]+$/.test(process.argv[2])) {
  console.error('usage: lock STEPS');
  process.exit(1);
}

await run((signal, client) => {
  const onWait = () => console.log('waiting for the lock');
  const work = (signal, claim) => job(signal, client, claim, Number(process.argv[2]));
  // If the lock is lost, wait for it again and restart the job.
  return retry(signal, () => withLock(signal, client, 'locks/report', '', onWait, work));
});
