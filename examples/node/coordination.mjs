// Building blocks for the recipes: a client, a watched prefix, a leased key and a lock.

import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { InterceptingCall } from '@grpc/grpc-js';
import { noop } from 'cockatiel';
import { Etcd3 } from 'etcd3';

// All durations are in milliseconds.
const TTL = 10_000; // The cluster deletes a lease that has not been renewed for this long.
const TRUST = TTL - 2000; // We stop relying on it earlier, which leaves our work time to stop.
const RENEW = 2000; // The pause between renewals.
const TIMEOUT = 2000; // The time limit for one request.
const RETRY = 500; // The pause after a failure.

/** Returns the call options that limit the duration of one request. */
export const timeout = () => ({ deadline: Date.now() + TIMEOUT });

/** Returns a client for the members in ETCD_ENDPOINTS. */
function connect() {
  const read = (name) => (process.env[name] ? readFileSync(process.env[name]) : undefined);
  const rootCertificate = read('ETCD_CACERT');
  return new Etcd3({
    hosts: (process.env.ETCD_ENDPOINTS || 'localhost:2379').split(','),
    credentials: rootCertificate && { rootCertificate, certChain: read('ETCD_CERT'), privateKey: read('ETCD_KEY') },
    grpcOptions: {
      // Pings reveal a connection that has died silently.
      'grpc.keepalive_time_ms': 10_000,
      'grpc.keepalive_timeout_ms': 5000,
      'grpc.max_reconnect_backoff_ms': 1000,
    },
    // The default circuit breaker avoids a member for five seconds, which could cost us a lease.
    faultHandling: { host: () => noop },
  });
}

/** Runs main(signal, client). Ctrl-C and SIGTERM abort the signal, and wait for main to clean up. */
export async function run(main) {
  const stop = new AbortController();
  process.on('SIGINT', () => stop.abort()).on('SIGTERM', () => stop.abort());
  const client = connect();
  try {
    await main(stop.signal, client);
  } catch (error) {
    if (!stop.signal.aborted) throw error;
  } finally {
    client.close();
  }
}

/** Runs the tasks until one ends, then aborts the others and waits for them. */
export async function race(signal, ...tasks) {
  const stop = new AbortController();
  const abort = () => stop.abort();
  signal.throwIfAborted();
  signal.addEventListener('abort', abort);
  const running = tasks.map(async (task) => task(stop.signal));
  try {
    return await Promise.race(running);
  } finally {
    signal.removeEventListener('abort', abort);
    abort();
    await Promise.allSettled(running);
  }
}

/** Calls attempt() until it succeeds or the signal is aborted, and returns its result. */
export async function retry(signal, attempt) {
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      signal.throwIfAborted();
      console.error(`retrying: ${error.message}`);
    }
    await sleep(RETRY, null, { signal });
  }
}

/** Sends one request on a gRPC stream, and yields the replies until the signal is aborted. */
async function* replies(signal, stream, request) {
  const close = () => stream.end().cancel();
  signal.addEventListener('abort', close);
  try {
    signal.throwIfAborted();
    stream.write(request);
    yield* stream;
    throw new Error('the stream ended');
  } finally {
    signal.removeEventListener('abort', close);
    close();
  }
}

/** With "hasleader", a member that is cut off from its cluster ends the watch. */
const requireLeader = (options, nextCall) =>
  new InterceptingCall(nextCall(options), {
    start(metadata, listener, next) {
      const extended = metadata.clone();
      extended.set('hasleader', 'true');
      next(extended, listener);
    },
  });

/**
 * Calls onChange with a Map of all keys under the prefix, now and after every change.
 * The prefix must end in "/". Whenever the watch fails, we read the keys again.
 */
export function follow(signal, client, prefix, onChange) {
  // "0" is the character after "/", so this range covers exactly the prefix.
  const span = { key: Buffer.from(prefix), range_end: Buffer.from(`${prefix.slice(0, -1)}0`) };
  const entry = (kv) => ({ value: kv.value.toString(), createRevision: BigInt(kv.create_revision) });

  return retry(signal, async () => {
    const snapshot = await client.kv.range(span, timeout());
    const keys = new Map(snapshot.kvs.map((kv) => [kv.key.toString(), entry(kv)]));
    signal.throwIfAborted();
    onChange(keys);

    // Start right after the snapshot, so that no change can slip through.
    const request = { ...span, start_revision: String(BigInt(snapshot.header.revision) + 1n) };
    const stream = await client.watchClient.watch({ interceptors: [requireLeader] });
    for await (const response of replies(signal, stream, { create_request: request })) {
      if (response.canceled) throw new Error(response.cancel_reason || 'the watch was compacted');
      for (const { type, kv } of response.events) {
        if (type === 'Delete') keys.delete(kv.key.toString());
        else keys.set(kv.key.toString(), entry(kv));
      }
      if (response.events.length > 0) onChange(keys);
    }
  });
}

/** A key that exists for as long as we renew its lease. */
class Claim {
  constructor(key, token, deadline) {
    this.key = key;
    this.token = token; // The revision that created the key, which serves as a fencing token.
    this.deadline = deadline;
  }

  /** Throws if the lease may have expired. Call it before each piece of work. */
  check() {
    if (performance.now() >= this.deadline) throw new Error('the lease was not renewed in time');
  }
}

/**
 * Creates the key NAME/LEASE_ID, runs work(signal, claim), and deletes the key again.
 * If the lease is lost first, the work's signal is aborted and withKey throws.
 */
export async function withKey(signal, client, name, value, work) {
  const deadline = performance.now() + TRUST;
  const { ID } = await client.leaseClient.leaseGrant({ TTL: TTL / 1000 }, timeout());

  async function renewOnce(signal) {
    // Count from the moment of sending, because the reply may be delayed.
    const sent = performance.now();
    const stream = await client.leaseClient.leaseKeepAlive(timeout());
    for await (const reply of replies(signal, stream, { ID })) return { sent, ttl: Number(reply.TTL) };
  }

  async function renew(signal, claim) {
    for (;;) {
      await sleep(RENEW, null, { signal });
      const { sent, ttl } = await retry(signal, () => renewOnce(signal));
      if (ttl <= 0) throw new Error('the lease has expired or was revoked');
      claim.deadline = sent + TRUST;
    }
  }

  async function enforceDeadline(signal, claim) {
    for (;;) {
      claim.check();
      await sleep(Math.max(1, claim.deadline - performance.now()), null, { signal });
    }
  }

  try {
    const key = `${name}/${BigInt(ID).toString(16)}`;
    const put = await client.kv.put({ key: Buffer.from(key), value: Buffer.from(value), lease: ID }, timeout());
    const claim = new Claim(key, BigInt(put.header.revision), deadline);
    const tasks = [work, renew, enforceDeadline].map((task) => (signal) => task(signal, claim));
    return await race(signal, ...tasks);
  } finally {
    // Revoking the lease deletes the key. If that fails, the lease will soon expire.
    await client.leaseClient.leaseRevoke({ ID }, timeout()).catch(() => {});
  }
}

/**
 * Waits for the lock, runs work(signal, claim), and releases the lock.
 * While we wait, onWait receives the value of each holder. If the lock is lost, the work's
 * signal is aborted and withLock throws. As in etcdctl, the oldest key holds the lock.
 */
export function withLock(signal, client, name, value, onWait, work) {
  return withKey(signal, client, name, value, (signal, claim) => {
    let startWork, giveUp, lastHolder;
    const ourTurn = new Promise((resolve) => (startWork = resolve));
    const deleted = new Promise((resolve, reject) => (giveUp = reject));

    function onChange(keys) {
      if (keys.get(claim.key)?.createRevision !== claim.token) {
        giveUp(new Error('our key was deleted'));
        return;
      }
      const holder = [...keys.values()].reduce((a, b) => (a.createRevision < b.createRevision ? a : b));
      if (holder.createRevision === claim.token) {
        startWork();
      } else if (!isDeepStrictEqual(holder, lastHolder)) {
        lastHolder = holder;
        onWait(holder.value);
      }
    }

    async function workInTurn(signal) {
      await Promise.race([ourTurn, once(signal, 'abort')]);
      signal.throwIfAborted();
      claim.check();
      return work(signal, claim);
    }

    // The watch continues during the work, so we notice if our key is deleted.
    const watch = (signal) => Promise.race([follow(signal, client, `${name}/`, onChange), deleted]);
    return race(signal, watch, workInTurn);
  });
}
