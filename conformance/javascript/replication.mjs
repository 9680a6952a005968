// What does a leader send to whom? Its view of each other server, and the three modes of raft.md.
//
//   probe      it is not known where the logs part: one request at a time, from `next`, which stays
//   replicate  a request was agreed to: entries as they come, without waiting; `next` runs ahead
//   snapshot   the entry at `next` is gone: the snapshot, a chunk at a time

import { everyone, keyOf, names, reached, same } from './configurations.mjs';
import { LIMITS } from './protocol.mjs';
import { Assembly } from './snapshots.mjs';
import { least, most } from './state.mjs';

const OPEN_MAX = 256; // unanswered requests after which a follower is probed afresh
const ENTRY_BYTES = 32; // what an entry needs beside its data
const BATCH_COUNT = 1024; // keeps a batch of empty entries from exceeding a frame

const bytesOf = (entries) => entries.reduce((sum, { data }) => sum + ENTRY_BYTES + data.length, 0);

/** One other server: what is known to match there, and what is on its way. */
class Follower {
  match = 0n; // durable there, and equal; never falls while leader and boot last (LEADER-6)
  acknowledged = 0n; // the most that it has had, over all its boots (LEADER-10)
  lost = false; // it does not have that in this boot
  mode = 'probe';
  open = new Map(); // seq to {prev, end, commit, bytes, idle, sure}: requests without their last answer
  flying = 0; // bytes of entries in open requests
  told = 0n; // the commit index it was sent
  answered = 0n; // the latest request that it has answered
  transfer = null;
  settled = 0n; // up to here it knows that all it has is committed
  refuses = false; // even entry 1: it is asked again with the next beat

  constructor({ node, store }, next, now) {
    Object.assign(this, { node, store, next, heard: now });
  }

  /** A new boot begins anew (LEADER-7). */
  meet(boot) {
    if (this.boot === boot) return false;
    Object.assign(this, { boot, match: 0n, told: 0n, settled: 0n, lost: false });
    return true;
  }

  /** It has everything up to an index, durably. */
  took(index) {
    this.match = most(this.match, index);
    this.acknowledged = most(this.acknowledged, index);
  }

  /** What was in flight is forgotten (LEADER-7). */
  probe(next) {
    Object.assign(this, { mode: 'probe', next, flying: 0, transfer: null });
    this.open.clear();
  }

  close(seq) {
    this.flying -= this.open.get(seq).bytes;
    this.open.delete(seq);
  }
}

export class Replication {
  #followers = new Map(); // by pair

  /** core: a leader; servers: those that it begins with. nextSeq() and acknowledged(now) are the core's. */
  constructor(core, servers, now, { nextSeq, acknowledged }) {
    Object.assign(this, { core, nextSeq, acknowledged });
    for (const server of servers) this.#follower(now, server);
  }

  #follower(now, server) {
    const key = keyOf(server);
    if (!this.#followers.has(key)) {
      const follower = new Follower(server, this.core.log.last + 1n, now);
      if (this.core.reaches(server)) follower.meet(this.core.links.get(server.node).boot_id);
      this.#followers.set(key, follower);
    }
    return this.#followers.get(key);
  }

  /** Who gets the log: all that the configuration names, and some that it does not (MEMBERS-6). */
  #audience(now) {
    const { configuration, links, me, commit, clusterId } = this.core;
    const named = everyone(configuration);
    const isOwed = (peer) => {
      if (names(named, peer)) return false;
      if (commit > 0n && named.some(({ node }) => node === peer.node)) return true; // it lost its disk
      const { match, settled } = this.#follower(now, peer);
      return (match > 0n || peer.cluster_id === clusterId) && settled < configuration.index; // it was removed
    };
    const servers = [...named.filter((server) => !same(server, me)), ...[...links.values()].filter(isOwed)];
    return servers.map((server) => this.#follower(now, server));
  }

  /** What a quorum has reached, of which `own` is the leader's. */
  #reached(now, own, valueOf) {
    const { configuration, me } = this.core;
    return reached(configuration, (server) => (same(server, me) ? own : valueOf(this.#follower(now, server))));
  }

  /** When a quorum was last heard. */
  heard(now) {
    return this.#reached(now, now, ({ heard }) => heard);
  }

  /** The highest index that a quorum has durably. */
  durable(now) {
    return this.#reached(now, this.core.durableIndex, ({ match }) => match);
  }

  /** Up to where the log of a server is known to be durable and equal. */
  match(server) {
    return this.#followers.get(keyOf(server))?.match ?? 0n;
  }

  /** Whether a server has answered a request that left after the one of this seq. */
  hasAnswered(server, seq) {
    return this.#followers.get(keyOf(server))?.answered > seq;
  }

  /** Whether a server was away for so long that its disk may be replaced (MEMBERS-12). */
  isAway(now, server) {
    return now - this.#followers.get(keyOf(server))?.heard >= 5 * this.core.election;
  }

  feedAll(now, beat = false) {
    for (const follower of this.#audience(now)) this.#feed(now, follower, beat);
  }

  /** A new commit index goes out at once, if there is nothing else to send. */
  tellCommit(now) {
    for (const follower of this.#audience(now)) if (follower.mode === 'replicate') this.#feed(now, follower);
  }

  linkUp(now, peer) {
    const follower = this.#follower(now, peer);
    const isNew = follower.meet(peer.boot_id);
    const { acknowledged } = follower;
    const asksBack = isNew && acknowledged > 0n && acknowledged >= this.core.log.base; // for what it has acknowledged (LEADER-10)
    follower.probe(asksBack ? acknowledged + 1n : this.#restart(follower));
    this.feedAll(now);
  }

  linkDown(now, peer) {
    const follower = this.#follower(now, peer);
    follower.probe(this.#restart(follower));
  }

  /** From what is known to match, or where nothing is, from the next it had (LEADER-7). */
  #restart({ match, next }) {
    return match > 0n ? match + 1n : next;
  }

  /** A response in the leader's term. */
  answered(now, peer, m) {
    const follower = this.#follower(now, peer);
    if (follower.lost) return;
    follower.heard = now; // LEADER-4
    follower.answered = most(follower.answered, m.seq);
    if (m.type === 'APPEND_ENTRIES_RES') this.#appended(now, follower, m);
    else if (m.type === 'INSTALL_SNAPSHOT_RES') this.#chunkTaken(now, follower, m);
  }

  /** Sends a follower what it may have now: entries, the commit index, a chunk, and with each beat something (LEADER-1). */
  #feed(now, f, beat = false) {
    const { core } = this;
    if (!core.reaches(f) || f.lost || (f.refuses && !beat)) return;
    f.refuses = false;
    if (f.open.size > OPEN_MAX) f.probe(this.#restart(f));
    if (f.mode !== 'snapshot' && f.next <= core.log.base) this.#startTransfer(f); // SNAP-8
    if (f.mode === 'snapshot') return this.#feedSnapshot(now, f, beat);
    if (f.mode === 'probe') {
      if (f.open.size && !beat) return;
      return this.#sendEntries(f, f.next, f.open.size ? [] : core.log.batch(f.next, LIMITS.batchBytes, BATCH_COUNT));
    }
    let sent = false;
    while (f.next <= core.log.last) {
      const entries = core.log.batch(f.next, LIMITS.batchBytes, BATCH_COUNT);
      if (f.flying && f.flying + bytesOf(entries) > LIMITS.inflightBytes) break; // LEADER-12
      this.#sendEntries(f, f.next, entries);
      f.next += BigInt(entries.length);
      sent = true;
    }
    if (!sent && (beat || f.told < core.commit)) this.#sendEntries(f, f.next, []);
  }

  #sendEntries(f, next, entries, idle = false) {
    const { term, log, commit } = this.core;
    const prev = next - 1n;
    const seq = this.nextSeq();
    const bytes = bytesOf(entries);
    const sure = prev > 0n && prev <= f.acknowledged; // it cannot be refused, unless that was lost
    f.open.set(seq, { prev, end: prev + BigInt(entries.length), commit, bytes, idle, sure });
    f.flying += bytes;
    if (!idle) f.told = commit;
    this.core.send(f, 'APPEND_ENTRIES_REQ', {
      term, seq, prev_log_index: prev, prev_log_term: prev === 0n ? 0n : log.term(prev), entries, leader_commit: commit,
    });
  }

  #appended(now, f, m) {
    const request = f.open.get(m.seq);
    if (!request) return; // TERM-3
    if (!m.success && request.sure && m.conflict_index <= request.prev) return this.#lose(f); // undefined is not
    if (!m.success) {
      f.close(m.seq);
      if (request.idle || f.mode === 'snapshot') return;
      f.refuses = request.prev === 0n;
      if (request.prev <= f.match) return; // out of date, or there is no earlier entry
      f.probe(this.#retreat(f, request.prev, m));
      return this.#feed(now, f);
    }
    if (m.match_index > request.end) return; // claims more than was sent (LEADER-6)
    if (m.match_index === request.end) f.close(m.seq); // else the rest of the answer follows (APPEND-8)
    if (request.idle || f.mode === 'snapshot') return; // it was asked nothing
    f.took(m.match_index);
    f.mode = 'replicate';
    f.next = most(f.next, request.end + 1n);
    const isAll = request.end === f.next - 1n && this.core.log.term(request.end) === this.core.term;
    if (isAll && m.match_index === request.end && request.commit >= request.end) f.settled = request.end;
    this.acknowledged(now);
    this.#feed(now, f);
  }

  /** It refuses what it had acknowledged before it was asked: its disk is an older copy, or lies (LEADER-10). */
  #lose(f) {
    Object.assign(f, { lost: true, match: 0n, answered: 0n, heard: -Infinity });
    f.probe(f.acknowledged + 1n);
    const { node, store, boot, acknowledged } = f;
    this.core.effects.push({ do: 'stale', server: { node, store, boot }, acknowledged });
  }

  /** Where to go on after a refusal of prev: by the hints, or one entry earlier (LEADER-5). */
  #retreat(f, prev, { conflict_index: index, conflict_term: term }) {
    const { log } = this.core;
    let next = index ?? prev;
    if (index !== undefined && term !== undefined) {
      let i = least(prev, log.last);
      while (i > log.base && log.term(i) > term) i -= 1n;
      if (log.term(i) === term) next = i + 1n;
    }
    return most(f.match + 1n, least(next, prev));
  }

  // ------------------------------------------------------------------------------------------------- snapshots

  /** A transfer is finished with the snapshot it began with. */
  #startTransfer(f) {
    const { snapshot } = this.core;
    f.probe(f.next);
    f.mode = 'snapshot';
    const [size, checksum] = [snapshot.data.length, Assembly.checksum(snapshot.data)].map(BigInt);
    const asks = size > LIMITS.chunkBytes; // what the follower has already, with an empty chunk (SNAP-12)
    f.transfer = { snapshot, size, checksum, asks, offset: 0n, end: 0n, seq: null, sentAt: null, stuck: false };
  }

  #feedSnapshot(now, f, beat) {
    const { sentAt, stuck } = f.transfer;
    if (sentAt === null || now - sentAt >= 2 * this.core.election || (stuck && beat)) this.#sendChunk(now, f);
    if (beat) this.#sendEntries(f, 1n, [], true); // a heartbeat that claims nothing
  }

  #sendChunk(now, f) {
    const { transfer } = f;
    const { snapshot, size, checksum, offset, asks } = transfer;
    const data = snapshot.data.subarray(Number(offset), Number(offset) + (asks ? 0 : LIMITS.chunkBytes));
    Object.assign(transfer, { seq: this.nextSeq(), sentAt: now, stuck: false, end: offset + BigInt(data.length) });
    this.core.send(f, 'INSTALL_SNAPSHOT_REQ', {
      term: this.core.term, seq: transfer.seq, last_included_index: snapshot.index, last_included_term: snapshot.term,
      members: snapshot.members, configuration: snapshot.configuration, size, checksum, offset, data, done: transfer.end === size,
    });
  }

  #chunkTaken(now, f, m) {
    const { transfer } = f;
    if (!transfer || transfer.seq !== m.seq || m.last_included_index !== transfer.snapshot.index) return;
    if (m.installed) {
      f.took(transfer.snapshot.index);
      f.probe(f.match + 1n); // SNAP-8: the entry after it
      this.acknowledged(now);
    } else if ((transfer.asks || m.offset === transfer.end) && m.offset < transfer.size) {
      Object.assign(transfer, { offset: m.offset, sentAt: null, asks: false });
    } else { // it wants another part, or none of it was right: not faster than the beat
      Object.assign(transfer, { offset: m.offset < transfer.size ? m.offset : 0n, stuck: true });
    }
    this.#feed(now, f);
  }
}
