// Worker for Node.js redlock with ioredis. Runs the uncontended workload of benchmarks/worker.py.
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

const result = await runUncontended();
write(JSON.stringify(result));
process.exit(0);
