// What do other nodes learn of the actors here? $actors reports when they terminate. $probes spawns probes.

import { randomBytes } from 'node:crypto';
import { UnhandledMessage } from './actors.mjs';
import { Dict } from './msgpack.mjs';
import { LIMITS } from './protocol.mjs';

const isName = (name) => /^[^@\p{Cc}][^\p{Cc}]*$/u.test(name) && Buffer.byteLength(name) <= LIMITS.nameBytes; // MSG-11

export class Directory {
  #actors;
  #uid = BigInt(`0x${randomBytes(6).toString('hex')}`); // no number of an earlier process comes again
  #watches = new Map(); // by watching node and actor: {name, resolve, reject}

  constructor(actors) {
    this.#actors = actors;
  }

  /** A message for $actors; a promise where the answer comes later. */
  handle(message) {
    const [op, node, name] = ['op', 'node', 'actor'].map((field) => message.get(field));
    if (op !== 'watch' || typeof name !== 'string' || typeof node !== 'string') {
      throw new UnhandledMessage('expected the op watch, with its fields');
    }
    if (!this.#actors.has(name)) return ['unknown', 'there is no such actor'];
    return new Promise((resolve, reject) => {
      const key = JSON.stringify([node, name]);
      this.#watches.get(key)?.reject(new Error('a later ask has replaced this one'));
      this.#watches.set(key, { name, resolve, reject });
    });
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
    const op = request.get('op');
    if (op === 'value') return value;
    if (op === 'stop') this.#end(name, 'stopped', '');
    else {
      this.#end(name, 'failed', 'an unknown request');
      throw new Error('a probe takes the op value or stop');
    }
    return null;
  }

  #end(name, reason, text) {
    this.#actors.end(name);
    for (const [key, watch] of this.#watches) {
      if (watch.name !== name) continue;
      this.#watches.delete(key);
      watch.resolve([reason, text]); // WATCH-1
    }
  }
}
