// What do other nodes learn of the actors here? $actors tells ends and members of groups. $probes spawns probes.

import { randomBytes } from 'node:crypto';
import { UnhandledMessage } from './actors.mjs';
import { Dict } from './msgpack.mjs';
import { LIMITS } from './protocol.mjs';

const isName = (name) => /^[^@\p{Cc}][^\p{Cc}]*$/u.test(name) && Buffer.byteLength(name) <= LIMITS.nameBytes; // MSG-11

export class Directory {
  #actors;
  #uid = BigInt(`0x${randomBytes(6).toString('hex')}`); // no number of an earlier process comes again
  #groups = new Map(); // name to {number, members}; a group without members is not there
  #number = 0n;
  #asks = new Map(); // by node, op and subject: {op, subject, known, resolve, reject}

  constructor(actors) {
    this.#actors = actors;
  }

  /** A message for $actors; a promise where the answer comes later. */
  handle(message) {
    const [op, node, known] = ['op', 'node', 'known'].map((field) => message.get(field));
    const subject = message.get(op === 'watch' ? 'actor' : 'group');
    const isAsk = op === 'watch' || (op === 'group' && typeof known === 'bigint');
    if (!isAsk || typeof subject !== 'string' || typeof node !== 'string') {
      throw new UnhandledMessage('expected the op watch or group, with its fields');
    }
    if (op === 'watch' && !this.#actors.has(subject)) return ['unknown', 'there is no such actor'];
    return new Promise((resolve, reject) => {
      const place = JSON.stringify([node, op, subject]);
      this.#asks.get(place)?.reject(new Error('a later ask has replaced this one'));
      this.#asks.set(place, { op, subject, known, resolve, reject });
      this.#tellMembers(subject);
    });
  }

  #answer(op, subject, value, isDue = () => true) {
    for (const [place, ask] of this.#asks) {
      if (ask.op !== op || ask.subject !== subject || !isDue(ask)) continue;
      this.#asks.delete(place);
      ask.resolve(value);
    }
  }

  // -------------------------------------------------------------------------------------------------- groups

  #tellMembers(group) {
    const { number, members } = this.#groups.get(group) ?? { number: 0n, members: [] };
    this.#answer('group', group, [number, [...members]], ({ known }) => known !== number); // GROUP-1
  }

  #change(group, name, joins) {
    const members = new Set(this.#groups.get(group)?.members);
    if (members.has(name) === joins || (joins && members.size >= LIMITS.groupMembers)) return;
    if (joins) members.add(name);
    else members.delete(name);
    this.#number += 1n;
    if (members.size) this.#groups.set(group, { number: this.#number, members });
    else this.#groups.delete(group);
    this.#tellMembers(group);
  }

  /** The node shuts down: its members must get no more work. */
  leave() {
    const groups = [...this.#groups.keys()];
    this.#groups.clear();
    for (const group of groups) this.#tellMembers(group);
  }

  // -------------------------------------------------------------------------------------------------- probes

  /** A message for $probes (KV-10). Returns the name or the number of the new probe. */
  spawn(message) {
    const [op, given, value] = ['op', 'name', 'value'].map((field) => message.get(field));
    if (op !== 'spawn' || !(given === null || typeof given === 'string')) throw new UnhandledMessage('expected the op spawn, and a name');
    if (given !== null && !isName(given)) throw new Error('no actor can have this name');
    if (given !== null && this.#actors.has(given)) throw new Error('an actor has this name');
    this.#uid += 1n;
    const name = given ?? `@${this.#uid}`;
    this.#actors.spawn(name, (request) => this.#probe(name, value ?? null, request));
    return name;
  }

  #probe(name, value, request) {
    if (!(request instanceof Dict)) throw new UnhandledMessage('expected a map with op'); // MSG-12
    const [op, group] = [request.get('op'), request.get('group')];
    if (op === 'value') return value;
    if ((op === 'join' || op === 'leave') && typeof group === 'string') this.#change(group, name, op === 'join');
    else if (op === 'stop') this.#end(name, 'stopped', '');
    else {
      this.#end(name, 'failed', 'an unknown request');
      throw new Error('a probe takes the op value, join, leave or stop');
    }
    return null;
  }

  #end(name, reason, text) {
    this.#actors.end(name);
    for (const group of [...this.#groups.keys()]) this.#change(group, name, false);
    this.#answer('watch', name, [reason, text]); // WATCH-1
  }
}
