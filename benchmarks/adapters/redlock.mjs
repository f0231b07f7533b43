// Worker for Node.js redlock with ioredis. Uses the workloads and protocol of benchmarks/worker.py.
//
//   node redlock.mjs <directory containing node_modules> <config as JSON>

import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { writeSync } from 'node:fs';

const [folder, text] = process.argv.slice(2);
const config = JSON.parse(text);
const require = createRequire(`${folder}/`);
const Redis = require('ioredis');
const Redlock = require('redlock');

const DRAIN_MS = 5000;
const SETTLE_MS = 1000;
const HEALTHY_FRACTION = 0.4;
const HOLDER_TTL_MS = 60000;

const servers = config.ports.map((port) => new Redis(port, '127.0.0.1'));
// Without an error handler, a lost connection would terminate the process.
for (const server of servers) server.on('error', () => {});
// Retry indefinitely like the other clients, with the default delay (200 ms, up to 100 ms jitter).
const redlock = new Redlock(servers, { retryCount: -1 });
const ttlMs = config.ttl_s * 1000;
const errors = {};

// The same clock as Python's time.monotonic_ns().
const nowNs = () => Number(process.hrtime.bigint());
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const yieldControl = () => new Promise((resolve) => setImmediate(resolve));
const cpuSeconds = () => {
  const { user, system } = process.cpuUsage();
  return (user + system) / 1e6;
};

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const write = (line) => {
  // A pipe may accept only part of a long line per write.
  const bytes = Buffer.from(`${line}\n`);
  for (let at = 0; at < bytes.length; ) {
    try {
      at += writeSync(1, bytes, at);
    } catch (error) {
      if (error.code !== 'EAGAIN') throw error;
    }
  }
};

async function exchange(message, expected) {
  write(message);
  const { value } = await lines.next();
  if (value !== expected) throw new Error(`Expected ${expected} after ${message}, got ${value}`);
}

async function recordError(error) {
  errors[error.name] = (errors[error.name] ?? 0) + 1;
  await sleep(1);
}

// Wait for all promises, for at most `ms` milliseconds.
const waitAll = (promises, ms) => Promise.race([Promise.all(promises), sleep(ms)]);

async function runUncontended() {
  const run = async (windowS) => {
    const counts = new Array(config.tasks).fill(0);
    const startNs = nowNs();
    const endNs = startNs + windowS * 1e9;
    const runTask = async (index) => {
      const name = `own-${config.worker}-${index}`;
      while (nowNs() < endNs) {
        try {
          await (await redlock.lock(name, ttlMs)).unlock();
          counts[index] += 1;
        } catch (error) {
          await recordError(error);
        }
      }
    };
    const sum = () => counts.reduce((a, b) => a + b, 0);
    const rate = sleep(windowS * 1000).then(() => sum() / ((nowNs() - startNs) / 1e9));
    await waitAll(counts.map((_, index) => runTask(index)), windowS * 1000 + DRAIN_MS);
    return { cycles: sum(), cycles_per_s: await rate };
  };
  await run(config.warm_up_s);
  await exchange('ready', 'go');
  const startCpu = cpuSeconds();
  const result = await run(config.window_s);
  const cpu_s = cpuSeconds() - startCpu;
  await exchange('done', 'end');
  return { ...result, cpu_s, errors };
}

async function runNodeFailure() {
  const runPhase = async (windowS) => {
    const phase = { cycles: 0, seconds: 0, cpu_s: 0, longest_ms: 0 };
    const startCpu = cpuSeconds();
    const startNs = nowNs();
    const endNs = startNs + windowS * 1e9;
    let requestedNs = startNs;
    const runTask = async () => {
      while (requestedNs < endNs || phase.cycles === 0) {
        try {
          await (await redlock.lock(`own-${config.worker}-0`, ttlMs)).unlock();
          phase.cycles += 1;
        } catch (error) {
          await recordError(error);
        }
        const endedNs = nowNs();
        phase.longest_ms = Math.max(phase.longest_ms, (endedNs - requestedNs) / 1e6);
        requestedNs = endedNs;
      }
    };
    await waitAll([runTask()], windowS * 1000 + DRAIN_MS);
    const now = nowNs();
    phase.seconds = (now - startNs) / 1e9;
    phase.cpu_s = cpuSeconds() - startCpu;
    phase.longest_ms = Math.max(phase.longest_ms, (now - requestedNs) / 1e6);
    return { ...phase }; // Copy, because a hung cycle may still complete later.
  };
  await runPhase(config.warm_up_s);
  const healthy = await runPhase(config.window_s * HEALTHY_FRACTION);
  await exchange('ready', 'go');
  const faulty = await runPhase(config.window_s);
  await exchange('done', 'end');
  return { healthy, faulty, errors };
}

async function runContended() {
  const getTaskId = (index) => `${config.worker}.${index}`;
  const run = async (name, windowS) => {
    const intervals = [];
    const requested = new Array(config.tasks).fill(null);
    const startNs = nowNs();
    const endNs = startNs + windowS * 1e9;
    const runTask = async (index) => {
      for (let requestedNs = nowNs(); requestedNs < endNs; requestedNs = nowNs()) {
        requested[index] = requestedNs;
        try {
          const lock = await redlock.lock(name, ttlMs);
          const acquiredNs = nowNs();
          requested[index] = null;
          await yieldControl();
          const releasedNs = nowNs();
          intervals.push([getTaskId(index), requestedNs, acquiredNs, releasedNs]);
          await lock.unlock();
        } catch (error) {
          await recordError(error);
        }
      }
    };
    await waitAll(requested.map((_, index) => runTask(index)), windowS * 1000 + DRAIN_MS);
    const now = nowNs();
    const unserved_ms = requested.filter((ns) => ns !== null).map((ns) => (now - ns) / 1e6);
    return { start_ns: startNs, end_ns: endNs, intervals, unserved_ms };
  };
  // Warm up on a different lock, which an unfinished task may hold until its TTL expires.
  await run('bench-warm', config.warm_up_s);
  await exchange('ready', 'go');
  const startCpu = cpuSeconds();
  const result = await run('bench', config.window_s);
  const cpu_s = cpuSeconds() - startCpu;
  await exchange('done', 'end');
  const task_ids = Array.from({ length: config.tasks }, (_, index) => getTaskId(index));
  return { ...result, cpu_s, errors, task_ids };
}

async function runIdleWaiters() {
  await redlock.lock('bench', HOLDER_TTL_MS);
  let acquired = 0;
  for (let n = 0; n < config.tasks; n++) {
    redlock.lock('bench', ttlMs).then(() => (acquired += 1), recordError);
  }
  await sleep(SETTLE_MS);
  await exchange('ready', 'go');
  const startNs = nowNs();
  const startCpu = cpuSeconds();
  await sleep(config.window_s * 1000);
  const seconds = (nowNs() - startNs) / 1e9;
  const cpu_s = cpuSeconds() - startCpu;
  await exchange('done', 'end');
  return { seconds, cpu_s, overlaps: acquired, errors };
}

const workloads = {
  uncontended: runUncontended,
  contended: runContended,
  idle_waiters: runIdleWaiters,
  node_failure: runNodeFailure,
};
const result = await workloads[config.workload]();
write(JSON.stringify(result));
process.exit(0);
