// Records V8's block coverage of a running node. Load it with `node --import`, and set COVERAGE_RECORDS to a directory.
//
// The suite ends most nodes with SIGKILL, so coverage cannot be saved at exit. Each line of DIRECTORY/CASE.PID describes
// one function since the previous flush: [file, [start, end, executed], ...], with the function's own range first.

import { openSync, writeSync } from 'node:fs';
import { Session } from 'node:inspector';
import { Socket } from 'node:net';
import { basename, join } from 'node:path';

const INTERVAL_MS = 250;
const FREE_MS = 150; // Flushes before a message may take this long in all,
const SHARE = 0.02; // plus this share of the node's lifetime.

const caseId = process.env.CONFORMANCE_RUN?.split('/').at(-2); // RUN/CASE/REPEAT
const output = openSync(join(process.env.COVERAGE_RECORDS, `${caseId}.${process.pid}`), 'a');
const session = new Session();
const written = new Set();
let spentMs = 0;

function flush() {
  session.post('Profiler.takePreciseCoverage', (error, { result }) => {
    let lines = '';
    for (const { url, functions } of result.filter(({ url }) => url.startsWith('file:'))) {
      for (const { ranges } of functions) {
        const line = JSON.stringify([basename(url), ...ranges.map((it) => [it.startOffset, it.endOffset, it.count > 0])]);
        if (!written.has(line)) lines += `${line}\n`;
        written.add(line);
      }
    }
    if (lines) writeSync(output, lines);
  });
}

// A case often kills the node as soon as its answer arrives. A timer alone would miss the code that the case is about.
const { write } = Socket.prototype;
Socket.prototype.write = function (...args) {
  const now = performance.now();
  if (spentMs < FREE_MS + SHARE * now) {
    flush();
    spentMs += performance.now() - now;
  }
  return write.apply(this, args);
};

session.connect();
session.post('Profiler.enable');
session.post('Profiler.startPreciseCoverage', { callCount: true, detailed: true });
setInterval(flush, INTERVAL_MS).unref();
process.on('exit', flush);
