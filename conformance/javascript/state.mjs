// What does a server have, and what must be durable before what leaves? The state of Figure 2, and the gate of raft.md.

import { Configurations, deciding, everyone, names } from './configurations.mjs';
import { Entries } from './entries.mjs';

export const least = (a, b) => (a < b ? a : b);
export const most = (a, b) => (a > b ? a : b);

/** What raft.mjs decides with, and the writes and messages that follow from it. */
export class State {
  effects = [];
  links = new Map(); // node id to the peer: whom this node can send requests to
  written = 0; // number of the last write
  durable = 0; // number of the last durable write
  stateWrite = 0; // the write that made the present term and vote durable (TERM-4)
  #terms = []; // {seq, term}: the durable term when a write is done
  #tails = []; // {seq, last}: where the durable log ends when a write is done
  #restoring = null; // a received snapshot on its way to the disk
  #compacting = null; // one of this server's own

  constructor(me, { term, votedFor, list, hasKept = false, snapshot, entries }) {
    Object.assign(this, { me, term, votedFor, locked: list, hasKept, snapshot });
    this.log = new Entries(snapshot?.index, snapshot?.term, entries);
    this.commit = this.log.base; // COMMIT-3: after a restart from the snapshot's index on
    this.applied = this.log.base;
    this.durableIndex = this.log.last;
    this.durableTerm = term;
    this.configurations = new Configurations(snapshot, this.log);
  }

  /** The one in force, with the index of its entry; null without a log (MEMBERS-2). */
  get configuration() {
    return this.configurations.last;
  }

  /** What the log and the lock say (FORM-2). */
  get standing() {
    if (this.configuration) return 'MEMBER';
    return this.locked ? 'LOCKED' : 'FRESH';
  }

  get clusterId() {
    return this.configuration?.cluster_id ?? null;
  }

  /**
   * How much the cluster needs a server: 4 if its vote counts, 2 if it gets the log, 0 if it is not named (HELLO-12).
   * An announced cluster id adds 1, so it decides only between equals.
   */
  need(server) {
    const { configuration, locked } = this;
    const announced = server.cluster_id ? 1 : 0;
    if (names(configuration ? deciding(configuration) : (locked ?? []), server)) return 4 + announced;
    return (configuration && names(everyone(configuration), server) ? 2 : 0) + announced;
  }

  // ------------------------------------------------------------------------------------------------------ writes

  #write(effect) {
    this.effects.push({ ...effect, seq: ++this.written });
    return this.written;
  }

  /** Term, vote and list are one write (PERSIST-1), and so is all that one event does to them. */
  saveState() {
    const record = { kind: 'state', term: this.term, votedFor: this.votedFor, list: this.locked };
    const last = this.effects.at(-1);
    if (last?.do === 'write' && last.record.kind === 'state') last.record = record;
    else this.stateWrite = this.#write({ do: 'write', record });
    this.#terms.push({ seq: this.stateWrite, term: this.term });
  }

  /** A FRESH server keeps its store id from its first grant of a pre-vote on (FORM-15). */
  keepStore() {
    if (this.standing !== 'FRESH' || this.hasKept) return;
    this.hasKept = true;
    this.#write({ do: 'write', record: { kind: 'kept' } });
  }

  /** A removal and what replaces it are one write (APPEND-3). */
  saveEntries(from, entries) {
    this.log.replace(from, entries);
    this.configurations.replace(from, entries);
    this.durableIndex = least(this.durableIndex, from - 1n);
    for (const tail of this.#tails) tail.last = least(tail.last, from - 1n);
    this.#tails.push({ seq: this.#write({ do: 'write', record: { kind: 'entries', from, entries } }), last: this.log.last });
  }

  /** A received snapshot replaces log and state machine, in one write (SNAP-6). */
  saveSnapshot(meta, data) {
    const { index, term } = meta;
    this.snapshot = { ...meta, data };
    this.configurations.restore(meta);
    this.log.rebase(index, term);
    this.durableIndex = 0n;
    this.#compacting = null;
    const seq = this.#write({ do: 'snapshot', meta, data });
    this.#tails = [{ seq, last: index }];
    this.#restoring = { seq, index, data };
  }

  /** The write that a snapshot is on its way to the disk with, or 0. */
  get cutting() {
    return this.#restoring?.seq ?? this.#compacting?.seq ?? 0;
  }

  /** How many entries could be cut off now. */
  get cuttable() {
    return this.cutting ? 0n : this.applied - this.log.base;
  }

  /** Cuts the log up to what is applied, of which data is the state; the number of the write, or 0 (SNAP-9). */
  compact(data) {
    if (this.cuttable === 0n) return 0;
    const { applied: index, configurations } = this;
    const configuration = configurations.at(index).data;
    const meta = { index, term: this.log.term(index), members: configurations.origin, configuration };
    this.#compacting = { seq: this.#write({ do: 'snapshot', meta, data }), snapshot: { ...meta, data } };
    return this.written;
  }

  /** All writes up to this number are durable. */
  settle(seq) {
    this.durable = seq;
    while (this.#terms[0]?.seq <= seq) this.durableTerm = this.#terms.shift().term;
    while (this.#tails[0]?.seq <= seq) this.durableIndex = most(this.durableIndex, this.#tails.shift().last);
    if (this.#restoring && this.#restoring.seq <= seq) {
      const { index, data } = this.#restoring;
      this.#restoring = null;
      this.applied = index;
      this.effects.push({ do: 'restore', index, data });
    }
    if (this.#compacting && this.#compacting.seq <= seq) {
      const { snapshot } = this.#compacting;
      this.#compacting = null;
      this.log.rebase(snapshot.index, snapshot.term); // only now (SNAP-9)
      this.snapshot = snapshot;
    }
  }

  /** Gives the state machine what is committed, and durable here (COMMIT-3). */
  apply() {
    const end = least(this.commit, this.durableIndex);
    while (this.applied < end && !this.#restoring) {
      this.applied += 1n;
      this.effects.push({ do: 'apply', index: this.applied, entry: this.log.at(this.applied) });
    }
  }

  // --------------------------------------------------------------------------------------------- what is sent

  /** A request leaves when the term it carries is durable (TERM-4, PERSIST-3), a vote request with its vote (VOTE-4). */
  send(server, type, body) {
    if (this.reaches(server)) this.effects.push({ do: 'send', after: this.stateWrite, node: server.node, type, body });
  }

  /** Whether this very pair is connected, and not another with its node id (FORM-1). */
  reaches({ node, store }) {
    return this.links.get(node)?.store === store;
  }

  /** A response leaves when all that was written before it is durable (PERSIST-2). */
  reply(conn, request, type, body, after = this.written) {
    const { term: request_term, seq } = request;
    this.effects.push({ do: 'reply', after, conn, type, body: { term: this.term, request_term, seq, ...body } });
  }

  fault(conn, code, rule, text) {
    this.effects.push({ do: 'error', conn, code, rule, text });
  }

  note(text) {
    this.effects.push({ do: 'log', text });
  }
}
