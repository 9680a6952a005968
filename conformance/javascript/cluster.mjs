// What can an operator ask of the leader? $cluster of launch.md: other members, or another leader.

import { UnhandledMessage } from './actors.mjs';
import { LIMITS } from './protocol.mjs';

const SECONDS_MAX = 1e9;

const isIds = (value) => Array.isArray(value) && value.every((id) => typeof id === 'string');

export class Cluster {
  #open = new Map(); // change, transfer: how to answer who asked for it

  /** step(event) runs an event of the core; leader() is who leads now, or null; connected() the members that are. */
  constructor({ core, step, leader, connected }) {
    Object.assign(this, { core, step, leader, connected });
  }

  /** Answers a message to $cluster, when what it asks for has ended. */
  handle(message) {
    const [op, add, learn, remove, seconds, to] = ['op', 'add', 'learn', 'remove', 'seconds', 'to'].map((name) => message.get(name));
    if (op === 'change' && [add, learn, remove].every(isIds) && Number(seconds) >= 0 && Number(seconds) <= SECONDS_MAX) {
      return this.#change({ add, learn, remove }, 1000 * Number(seconds));
    }
    if (op === 'transfer' && (to === null || typeof to === 'string')) return this.#transfer(to);
    throw new UnhandledMessage('expected change with add, learn, remove and seconds, or transfer with to');
  }

  #answer(result, reason) {
    return { result, reason, leader: this.leader()?.node ?? null };
  }

  /** Begins a request in the core, which says why not, or nothing. */
  #ask(op, begin) {
    return new Promise((resolve) => {
      const answer = (result, reason) => resolve(this.#answer(result, reason));
      const why = this.step((now) => {
        const reason = begin(now);
        if (!reason) this.#open.set(op, answer);
        return reason;
      });
      if (why) answer('busy', why);
    });
  }

  /** A request has ended; nothing happens if no client waits for it. */
  ended(op, result, reason) {
    this.#open.get(op)?.(result, reason);
    this.#open.delete(op);
  }

  async #transfer(to) {
    const { me, role } = this.core;
    if (role === 'leader' && to === me.node) return this.#answer('done', `${to} leads already`);
    const answer = await this.#ask('transfer', (now) => this.core.transfer(now, to));
    return answer.result === 'done' && ![null, answer.leader].includes(to) ? { ...answer, result: 'uncertain' } : answer;
  }

  #change({ add, learn, remove }, withinMs) {
    const { core } = this;
    const named = [...add, ...learn, ...remove];
    if (core.role !== 'leader') return this.#answer('busy', `${core.me.node} does not lead`);
    if (new Set(named).size < named.length) return this.#answer('refused', 'a node is named twice');
    const { voters, learners } = core.configuration;
    const present = (id) => [core.me, ...this.connected()].find(({ node }) => node === id);
    const absent = [...add, ...learn].find((id) => !present(id));
    if (absent) return this.#answer('busy', `${absent} is not connected`);
    const list = (servers, ids) => {
      const all = [...servers.filter(({ node }) => !named.includes(node)), ...ids.map(present)];
      return all.map(({ node, store }) => ({ node, store })).sort((a, b) => (a.node < b.node ? -1 : 1));
    };
    const members = { voters: list(voters, add), learners: list(learners, learn) };
    const { length } = members.voters;
    if (length < 1 || Math.max(length, members.learners.length) > LIMITS.members) {
      return this.#answer('refused', `there would be ${length} voters and ${members.learners.length} learners`);
    }
    return this.#ask('change', (now) => core.change(now, members, withinMs));
  }
}
