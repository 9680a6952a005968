// Has a client's command been executed before? The sessions that the log has opened, and their responses (SESSION-*).

import { LIMITS } from './protocol.mjs';

export const isCount = (v) => typeof v === 'bigint' && v >= 0n && v <= LIMITS.number;
const areCounts = (list, length) => Array.isArray(list) && list.length === length && list.every(isCount);

const NOTHING = Buffer.alloc(0);
const STATUSES = ['ok', 'failed'];

class Session {
  last = 0n; // the last serial that was executed
  firstOpen = 1n;
  stored = new Map(); // serial to {status, data}, in their order

  constructor(used) {
    this.used = used; // the time of the log when the client was last heard
  }

  /** SESSION-5. */
  forget(responses, size) {
    let bytes = 0n;
    for (const { data } of this.stored.values()) bytes += BigInt(data.length);
    for (const [serial, { data }] of this.stored) {
      if (serial >= this.firstOpen && BigInt(this.stored.size) <= responses && bytes <= size) return;
      this.stored.delete(serial);
      bytes -= BigInt(data.length);
    }
  }
}

export class Sessions {
  #limits = [0n, 0n, 0n, 0n]; // sessions, idle, responses, size
  #open = new Map(); // by number, the least recently used first

  get isEmpty() {
    return this.#open.size === 0;
  }

  /** SESSION-1; false if these are no limits. */
  open(number, now, limits) {
    if (!areCounts(limits, 4)) return false;
    this.#limits = limits;
    this.#open.set(number, new Session(now));
    this.#expire(now);
    return true;
  }

  /** The response to a request; run() executes it, if it is its turn (SESSION-2, SESSION-3). */
  execute({ session: number, serial, firstOpen, after }, now, run) {
    const [, , responses, size] = this.#limits;
    this.#expire(now);
    const session = this.#open.get(number);
    if (!session) return { status: 'expired', data: NOTHING };
    this.#open.delete(number);
    this.#open.set(number, session); // the most recently used is the last
    session.used = now;
    if (firstOpen > session.firstOpen) session.firstOpen = firstOpen;
    session.forget(responses, size);
    if (serial <= session.last) return session.stored.get(serial) ?? { status: 'outdated', data: NOTHING };
    if (after > session.last) return { status: 'early', data: NOTHING };
    const response = run();
    session.last = serial;
    session.stored.set(serial, response);
    session.forget(responses, size);
    return response;
  }

  /** SESSION-4. */
  #expire(now) {
    const [sessions, idle] = this.#limits;
    for (const [number, { used }] of this.#open) {
      if (BigInt(this.#open.size) <= sessions && now - used <= idle) return;
      this.#open.delete(number);
    }
  }

  /** The table of a snapshot (SESSION-6). */
  rows() {
    const row = ([number, { used, last, firstOpen, stored }]) => [
      number, used, last, firstOpen, [...stored].map(([serial, { status, data }]) => [serial, status, data]),
    ];
    return [this.#limits, [...this.#open].map(row)];
  }

  /** The sessions of such a table, or null if it is invalid. */
  static of(table) {
    const isStored = (r) => Array.isArray(r) && r.length === 3 && isCount(r[0]) && STATUSES.includes(r[1]) && r[2] instanceof Uint8Array;
    const isRow = (r) => Array.isArray(r) && areCounts(r.slice(0, 4), 4) && r.length === 5 && Array.isArray(r[4]) && r[4].every(isStored);
    if (!Array.isArray(table) || table.length !== 2 || !areCounts(table[0], 4) || !Array.isArray(table[1]) || !table[1].every(isRow)) return null;
    const sessions = new Sessions();
    sessions.#limits = table[0];
    for (const [number, used, last, firstOpen, stored] of table[1]) {
      const session = Object.assign(new Session(used), { last, firstOpen });
      for (const [serial, status, data] of stored) session.stored.set(serial, { status, data });
      sessions.#open.set(number, session);
    }
    return sessions;
  }
}
