// What do the commands in the log mean? The state of one node: the time of the log, the sessions, and the dictionary.
//
//    0xc1 | length, u32 | header, a msgpack array | the user's value         (REQUEST-1)

import { BadRequest, Dictionary, Unreadable } from './kv.mjs';
import { decode, encode } from './msgpack.mjs';
import { Sessions, isCount } from './sessions.mjs';

const MARK = 0xc1;
const START = 5; // where the header begins
export const SESSIONS = '$sessions'; // opens a session; other names are those of state machines
export const KV = ''; // the name of the dictionary (KV-7)

function withHeader(header, data) {
  const packed = Buffer.from(encode(header));
  const head = Buffer.alloc(START, MARK);
  head.writeUInt32BE(packed.length, 1);
  return Buffer.concat([head, packed, data]);
}

/** [header, the user's data]; the header is null where there is none. Throws Unreadable for a wrong one. */
function split(data) {
  if (data[0] !== MARK) return [null, data];
  const end = data.length < START ? Infinity : START + data.readUInt32BE(1);
  try {
    const header = end <= data.length ? decode(data.subarray(START, end)) : null;
    if (Array.isArray(header)) return [header, data.subarray(end)];
  } catch { /* it is no msgpack value */ }
  throw new Unreadable('the header of a command or snapshot is no array of its length (REQUEST-1)');
}

/** The data of an entry with a client's request (REQUEST-2). */
export function encodeRequest({ machine, session, serial, firstOpen, after, command }) {
  return withHeader([BigInt(Date.now()), machine, session, serial, firstOpen, after], command);
}

function readRequest(data) {
  const [header, command] = split(data);
  const [time, machine, session, serial, firstOpen, after] = header ?? [0n, KV, 0n, 0n, 0n, 0n];
  if ((header && header.length !== 6) || typeof machine !== 'string' || ![time, session, serial, firstOpen, after].every(isCount)) {
    throw new Unreadable('a command with another header (REQUEST-2)');
  }
  return { time, machine, session, serial, firstOpen, after, command };
}

/** Whether a command is for a state machine that this node does not have (REQUEST-4). */
export function isForeign({ kind, data }) {
  if (kind !== 'command' || data[0] !== MARK) return false;
  const { machine } = readRequest(data);
  return machine !== KV && machine !== SESSIONS;
}

export class Replica {
  #time = 0n; // of the log (REQUEST-3)
  #sessions = new Sessions();
  dictionary = new Dictionary();

  /**
   * Applies the data of the entry at an index. Returns the response, {status, data}, to a request of a session, and else the
   * value of the dictionary. Throws BadRequest where such a command has no effect.
   */
  apply(index, data) {
    const request = readRequest(data);
    if (request.time > this.#time) this.#time = request.time;
    if (request.machine === SESSIONS) return this.#open(index, request.command);
    if (request.session === 0n) return this.dictionary.apply(request.command);
    return this.#sessions.execute(request, this.#time, () => ({ status: 'ok', data: Buffer.from(encode(this.#result(request.command))) }));
  }

  /** A skipped command of a session counts as failed (COMMIT-5). Returns its response, or null. */
  skip(data) {
    let request = null;
    try {
      request = readRequest(data);
    } catch { /* it has no session */ }
    if (!request?.session) return null;
    if (request.time > this.#time) this.#time = request.time;
    return this.#sessions.execute(request, this.#time, () => ({ status: 'failed', data: Buffer.from('the command was skipped') }));
  }

  #open(index, data) {
    let limits = null;
    try {
      limits = decode(data);
    } catch { /* no limits either */ }
    if (!this.#sessions.open(index, this.#time, limits)) throw new Unreadable('a session is opened without limits (SESSION-1)');
    return { status: 'ok', data: Buffer.from(encode(index)) };
  }

  /** KV-7. */
  #result(command) {
    try {
      return this.dictionary.apply(command);
    } catch (error) {
      if (!(error instanceof BadRequest)) throw error;
      return { code: 'bad_request', text: '' }; // KV-8
    }
  }

  /** The data of a snapshot (REQUEST-5): with the dictionary alone, just its state. */
  encoded() {
    const state = this.dictionary.encoded();
    if (this.#time === 0n && this.#sessions.isEmpty) return state;
    const table = this.#sessions.isEmpty ? null : this.#sessions.rows();
    return withHeader([this.#time, table, [[KV, BigInt(state.length)]]], state);
  }

  /** The replica of a snapshot; throws Unreadable if it is invalid, or has the state of another state machine. */
  static of(data) {
    const replica = new Replica();
    const [header, state] = split(data);
    if (header) {
      const [time, table, states] = header;
      const sessions = table === null ? new Sessions() : Sessions.of(table);
      const isState = (s) => Array.isArray(s) && s.length === 2 && s[0] === KV && s[1] === BigInt(state.length);
      if (header.length !== 3 || !isCount(time) || !sessions || !Array.isArray(states) || states.length !== 1 || !states.every(isState)) {
        throw new Unreadable('a snapshot with another header (REQUEST-5)');
      }
      replica.#time = time;
      replica.#sessions = sessions;
    }
    replica.dictionary = Dictionary.of(state);
    return replica;
  }
}
