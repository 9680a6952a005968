// What can the outside ask a node under test? $echo, $sleep, $kv, $log, $raft, $cluster and $actors.

import { createHash } from 'node:crypto';
import { Dict, encode } from './msgpack.mjs';
import { UnhandledMessage } from './actors.mjs';
import { BadRequest, encodeCommand, isReadable } from './kv.mjs';
import { KV, SESSIONS, encodeRequest } from './replica.mjs';
import { isCount } from './sessions.mjs';

const SLEEP_SECONDS_MAX = 3600;
const LIMITS_OF_SESSIONS = [1000n, 3_600_000n, 1000n, 65_536n]; // sessions, milliseconds, responses, bytes (SESSION-1)

const sha256 = (...parts) => {
  const hash = createHash('sha256');
  for (const part of parts) hash.update(part);
  return hash.digest('hex');
};

function request(message) {
  if (!(message instanceof Dict)) throw new UnhandledMessage('expected a map with op');
  return message;
}

async function sleep(seconds) {
  const isNumber = typeof seconds === 'bigint' || typeof seconds === 'number';
  if (!isNumber || !(seconds >= 0 && seconds <= SLEEP_SECONDS_MAX)) {
    throw new UnhandledMessage(`expected 0 to ${SLEEP_SECONDS_MAX} seconds`);
  }
  await new Promise((resolve) => setTimeout(resolve, 1000 * Number(seconds)));
  return seconds;
}

/** A command of the log (KV-1), answered when it is applied (KV-2); a get is not a command. */
function kv(node, message) {
  try {
    const command = encodeCommand(request(message));
    return message.get('op') === 'get' ? node.get(message.get('key')) : node.submit(command);
  } catch (error) {
    if (error instanceof BadRequest) return node.refusal('bad_request', true, error.message);
    throw error;
  }
}

/** What $log says of a request without a response, by the code that $kv has for it (SESSION-7). */
const LOG_CODES = { not_leader: 'not_executed', overloaded: 'overloaded', bad_request: 'invalid', uncertain: 'uncertain', stopped: 'uncertain' };

/** Executes a request of a session, or gives a read index (SESSION-7). */
async function log(node, message) {
  const refusal = (code, text) => ({ code, text });
  const fields = ['machine', 'session', 'serial', 'first_open', 'after', 'command'].map((name) => request(message).get(name));
  const [machine, session, serial, firstOpen, after, command] = fields;
  if (message.get('op') === 'read') {
    const index = await node.readIndex();
    return index === null ? refusal('not_executed', 'this node does not lead') : { index };
  }
  const isRequest = typeof machine === 'string' && [session, serial, firstOpen, after].every(isCount) && command instanceof Uint8Array
    && (session === 0n) === (machine === SESSIONS);
  if (message.get('op') !== 'execute' || !isRequest) return refusal('invalid', 'expected op execute with its six fields, or read');
  if (machine !== KV && machine !== SESSIONS) return refusal('not_executed', 'there is no such state machine'); // REQUEST-4
  if (node.lacks(machine)) return refusal('not_executed', 'some member cannot apply it'); // REQUEST-6
  if (!isReadable(command)) return refusal('invalid', 'command: expected a value that every member can read');
  const data = machine === SESSIONS ? Buffer.from(encode(LIMITS_OF_SESSIONS)) : command;
  const outcome = await node.submit(encodeRequest({ machine, session, serial, firstOpen, after, command: data }));
  return outcome.ok ? { index: outcome.index, ...outcome.value } : refusal(LOG_CODES[outcome.code], outcome.text);
}

function raft(node, message) {
  const { core, replica: { dictionary }, disk } = node;
  const pair = (server) => server && [server.node, Buffer.from(server.store, 'hex')];
  switch (request(message).get('op')) {
    case 'status':
      return {
        node_id: disk.node.node, store_id: Buffer.from(disk.node.store, 'hex'),
        standing: core.standing.toLowerCase(), role: core.role,
        term: core.term, leader: pair(node.leader), voted_for: pair(core.votedFor),
        commit_index: core.commit, last_applied: core.applied, durable_index: core.durableIndex,
        last_log_index: core.log.last, last_log_term: core.log.lastTerm,
        snapshot_index: core.log.base, snapshot_term: core.log.baseTerm,
        cluster_id: core.clusterId && Buffer.from(core.clusterId, 'hex'),
      };
    case 'log': {
      const [from, to] = [message.get('from'), message.get('to')];
      if (typeof from !== 'bigint' || typeof to !== 'bigint') throw new UnhandledMessage('log: from and to must be integers');
      const rows = [];
      const end = to < core.log.last ? to : core.log.last;
      for (let i = from > core.log.base ? from : core.log.base + 1n; i <= end; i += 1n) {
        const { term, kind, data } = core.log.at(i);
        rows.push([i, term, sha256(kind, '\0', data)]);
      }
      return rows;
    }
    case 'digest':
      return { last_applied: core.applied, sha256: sha256(dictionary.encoded()) };
    case 'snapshot':
      return node.compact().then((ok) => ({ ok }));
    default:
      throw new UnhandledMessage('op: expected status, log, digest or snapshot');
  }
}

/** Spawns the actors of a node. */
export function spawnServices(actors, node) {
  actors.spawn('$echo', (message) => message);
  actors.spawn('$sleep', sleep);
  actors.spawn('$kv', (message) => kv(node, message));
  actors.spawn('$log', (message) => log(node, message));
  actors.spawn('$raft', (message) => raft(node, message));
  actors.spawn('$actors', (message) => node.directory.handle(request(message)));
  actors.spawn('$cluster', (message) => node.cluster.handle(request(message)));
}
