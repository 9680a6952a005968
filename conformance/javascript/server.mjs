// How do disk, network, Raft and the state machine work together? Effects of the core, and the gate they pass.

import { randomBytes } from 'node:crypto';
import { Actors } from './actors.mjs';
import { Cluster } from './cluster.mjs';
import { Network, clock } from './connections.mjs';
import { Directory } from './directory.mjs';
import { Discovery } from './discovery.mjs';
import { BadRequest, Dictionary, Unreadable } from './kv.mjs';
import { RAFT_REQUESTS, RAFT_RESPONSES } from './messages.mjs';
import { Dict, encode } from './msgpack.mjs';
import { Fault, LIMITS } from './protocol.mjs';
import { Raft } from './raft.mjs';
import { Revisions } from './revisions.mjs';
import { spawnServices } from './services.mjs';

const TICK_MS = 20;
const READABLE = Buffer.from(encode([[''], new Dict()])); // this node reads values without types, and no batches (PEER-16)
const COMMIT_MS = 5000; // the timeout of a command
const FRAME_ROOM = 1024; // what an APPEND_ENTRIES_REQ needs around one command

export class Node {
  dictionary = new Dictionary();
  #durable = 0;
  #gate = []; // {after, go}: what waits for the disk, in order
  #links = new Map(); // node id to the connection that its requests go to
  #pending = new Map(); // log index to {term, answer} of a command submitted here
  #reads = new Set(); // who waits for a read index
  #behind = []; // {index, go}: who waits until an entry is applied
  #cutting = []; // {seq, done}
  #left = () => {}; // ends the wait for another leader
  #told = {}; // what the other nodes know: {cluster_id, leader}

  /** disk is open; config as node.mjs reads it; fail(error) ends the process. */
  constructor(disk, config, { log, fail }) {
    Object.assign(this, { disk, config, log, fail });
    const { random } = config;
    const { boot, memory: { boots, peers } } = disk;
    this.revisions = new Revisions(peers);
    this.network = new Network({
      me: { ...disk.node, boot, boots: boots.length ? [...boots] : undefined, member: true }, cluster: config.cluster, size: BigInt(config.size), log,
      clusterId: () => this.core.clusterId, need: (server) => this.core.need(server), address: () => this.address,
      up: (conn) => this.#up(conn), down: (conn, wasOpen) => this.#down(conn, wasOpen),
      revision: () => disk.revision, revisions: this.revisions,
      self: (conn) => this.discovery.self(conn), receive: (...args) => this.#receive(...args),
    });
    this.core = new Raft({
      me: disk.node, size: config.size, election: config.electionMs, heartbeat: config.heartbeatMs, random, now: clock(),
      drawId: () => randomBytes(16).toString('hex'), discovered: (now) => this.network.discovered(now),
      verify: Dictionary.of, durable: disk.durable, replaceLostDisks: config.replaceLostDisks,
    });
    this.cluster = new Cluster({
      core: this.core, step: (event) => this.#step(event), leader: () => this.leader,
      connected: () => this.network.opened().map(({ peer }) => peer).filter(({ member }) => member),
    });
    if (disk.durable.snapshot) this.dictionary = Dictionary.of(disk.durable.snapshot.data);
    disk.onDurable = (seq) => this.#written(seq);
    disk.onFailure = fail;
    this.actors = new Actors();
    this.directory = new Directory(this.actors);
    spawnServices(this.actors, this);
  }

  /** Listens, then dials; returns the address bound. */
  async start() {
    const bound = await this.network.listen('127.0.0.1', 0); // LAUNCH-2
    this.address = this.config.advertise || bound; // LAUNCH-3
    const { seeds, random } = this.config;
    this.discovery = new Discovery({ network: this.network, me: this.disk.node, address: () => this.address, seeds, random });
    setInterval(() => this.#step((now) => this.core.tick(now)), TICK_MS);
    return bound;
  }

  // -------------------------------------------------------------------------------------------------- the core

  /** Runs one event of the core and does what it says. */
  #step(event) {
    let result;
    try {
      result = event(clock());
      this.#tell();
      while (this.core.effects.length) {
        const effects = this.core.effects;
        this.core.effects = [];
        for (const effect of effects) this.#do(effect);
      }
    } catch (error) {
      if (!(error instanceof Unreadable)) throw error;
      this.fail(error); // KV-4
    }
    for (const { index, go } of this.#behind) if (index <= this.core.applied) go();
    this.#behind = this.#behind.filter(({ index }) => index > this.core.applied);
    const { snapshotEvery } = this.config;
    if (snapshotEvery > 0 && this.core.cuttable >= snapshotEvery) this.compact();
    return result;
  }

  #do(effect) {
    switch (effect.do) {
      case 'write':
        this.#remember();
        return this.disk.write(effect.seq, effect.record);
      case 'snapshot': return this.disk.writeSnapshot(effect.seq, effect.meta, effect.data);
      case 'send': {
        const conn = this.#links.get(effect.node);
        return conn && this.#pass(effect.after, () => conn.send(effect.type, effect.body, this.disk.node.node));
      }
      case 'reply': return this.#pass(effect.after, () => effect.conn.send(effect.type, effect.body, this.disk.node.node));
      case 'error': return effect.conn.error(new Fault(effect.code, effect.rule, effect.text));
      case 'apply': return this.#apply(effect);
      case 'read': return this.#endRead(effect.done, effect.index);
      case 'restore':
        this.#uncertain((index) => index <= effect.index);
        this.dictionary = Dictionary.of(effect.data);
        return undefined;
      case 'lost':
        this.#left();
        this.cluster.ended('change', 'uncertain', 'the node no longer leads');
        setTimeout(() => this.cluster.ended('transfer', 'uncertain', 'no node leads yet'), 2 * this.config.electionMs).unref();
        for (const done of this.#reads) this.#endRead(done, null);
        return this.#uncertain(() => true);
      case 'changed': return this.cluster.ended('change', effect.error ? 'refused' : 'done', effect.error ?? 'the members are changed');
      case 'kept':
        this.#left();
        return this.cluster.ended('transfer', effect.isAsked ? 'uncertain' : 'refused', 'no other node took over');
      case 'stale': {
        const text = this.revisions.lose(effect.server, effect.acknowledged, this.core.term);
        this.log(`ERROR ${text}`);
        return this.network.keepOut(effect.server, text);
      }
      case 'log': return this.log(effect.text);
      default: throw new Error(`no effect is called ${effect.do}`);
    }
  }

  /** Tells all nodes the id of the cluster and who leads, before any frame that follows from it (PEER-20, PEER-15). */
  #tell() {
    const { cluster_id: clusterId, leader } = this.#told;
    const known = { cluster_id: this.core.clusterId ?? undefined, leader: this.leader?.node };
    if (known.cluster_id === clusterId && known.leader === leader) return;
    this.#told = known;
    if (known.leader) this.cluster.ended('transfer', 'done', `${known.leader} leads`);
    for (const conn of this.network.opened()) conn.send('PEER_LIST', { peers: [], ...known }, this.disk.node.node);
  }

  /** What peers said of their directories, before what is written next (HELLO-11). */
  #remember() {
    if (!this.revisions.changed) return;
    this.revisions.changed = false;
    this.disk.remember(this.revisions.all);
  }

  /** The gate: what was written before it must be durable (PERSIST-2). A closed connection takes nothing more (PEER-6). */
  #pass(after, go) {
    if (after <= this.#durable) go();
    else this.#gate.push({ after, go });
  }

  #written(seq) {
    this.#durable = seq;
    const open = this.#gate.filter(({ after }) => after <= seq);
    this.#gate = this.#gate.filter(({ after }) => after > seq);
    for (const { go } of open) go();
    this.#step((now) => this.core.persisted(now, seq));
    for (const { done } of this.#cutting.filter((cut) => cut.seq <= seq)) done(true);
    this.#cutting = this.#cutting.filter((cut) => cut.seq > seq);
  }

  /** Tells all nodes (PEER-17), and lets another one lead, if this one does (TRANSFER-3). */
  leave() {
    for (const conn of this.network.opened()) conn.send('PEER_LIST', { peers: [], leaving: true }, this.disk.node.node);
    return new Promise((left) => {
      this.#left = left;
      if (this.#step((now) => this.core.transfer(now))) left();
    });
  }

  // --------------------------------------------------------------------------------------------------- commands

  /** Who leads now, as far as is known: not this server once it has stepped down, and none while it campaigns (KV-2). */
  get leader() {
    const { leader, role, me } = this.core;
    return role === 'leader' || (role === 'follower' && leader?.node !== me.node) ? leader : null;
  }

  refusal(code, definite, text) {
    return { ok: false, code, definite, leader: this.leader?.node ?? null, text };
  }

  /** Appends a command and answers when it is applied, or when that can no longer be known (COMMIT-4, KV-2). */
  submit(data) {
    if (data.length + FRAME_ROOM > LIMITS.frameBytes) { // LEADER-8
      return this.refusal('bad_request', true, 'the command does not fit a frame');
    }
    return new Promise((resolve) => {
      let timer = null;
      const answer = (outcome) => {
        clearTimeout(timer);
        resolve(outcome);
      };
      const place = this.#step((now) => {
        const at = this.core.propose(now, data);
        if (at) this.#pending.set(at.index, { term: at.term, answer }); // before it can be applied
        return at;
      });
      if (!place) {
        const code = this.core.role === 'leader' ? 'overloaded' : 'not_leader'; // for not much longer (TRANSFER-1)
        return answer(this.refusal(code, true, `${this.disk.node.node} takes no commands`));
      }
      timer = setTimeout(() => {
        if (this.#pending.get(place.index)?.answer === answer) this.#pending.delete(place.index);
        answer(this.refusal('uncertain', false, `not committed within ${COMMIT_MS} ms`));
      }, COMMIT_MS);
    });
  }

  /** A promise of a read index; of null if this node does not lead (READ-3). */
  readIndex() {
    return new Promise((done) => {
      this.#reads.add(done);
      if (!this.#step((now) => this.core.read(now, done))) this.#endRead(done, null);
    });
  }

  #endRead(done, index) {
    this.#reads.delete(done);
    done(index);
  }

  /** The value of a key after all that was committed before the call, without an entry in the log (READ-1). */
  async get(key) {
    const index = await this.readIndex();
    if (index === null) return this.refusal('not_leader', true, `${this.disk.node.node} does not lead`);
    if (index > this.core.applied) await new Promise((go) => this.#behind.push({ index, go }));
    const { applied, log } = this.core;
    return { ok: true, value: this.dictionary.get(key), index: applied, term: log.term(applied) };
  }

  #apply({ index, entry }) {
    const isLeftOut = this.config.skips?.has(index, entry);
    if (isLeftOut) this.log(`entry ${index} is left out, as it was told`); // COMMIT-5
    const isRun = entry.kind === 'command' && !isLeftOut; // only commands are shown to it (COMMIT-3)
    let outcome = isRun ? this.#run(index, entry) : null;
    if (isLeftOut) outcome = this.refusal('stopped', false, 'the entry was left out');
    const waiting = this.#pending.get(index);
    this.#pending.delete(index);
    if (waiting) {
      waiting.answer(waiting.term === entry.term ? outcome : this.refusal('uncertain', false, 'another entry took its place'));
    }
  }

  #run(index, { term, data }) {
    try {
      return { ok: true, value: this.dictionary.apply(data), index, term };
    } catch (error) {
      if (!(error instanceof BadRequest)) throw error;
      return this.refusal('bad_request', true, error.message);
    }
  }

  #uncertain(which) {
    for (const [index, { answer }] of [...this.#pending]) {
      if (!which(index)) continue;
      this.#pending.delete(index);
      answer(this.refusal('uncertain', false, 'leadership was lost before it was committed'));
    }
  }

  /** Cuts the log up to what is applied; a promise of true when that is durable, of false where nothing new is applied. */
  compact() {
    return new Promise((done) => {
      const seq = this.#step(() => this.core.compact(this.dictionary.encoded()));
      if (seq) this.#cutting.push({ seq, done });
      else if (this.core.cutting) this.#cutting.push({ seq: this.core.cutting, done: () => done(this.compact()) }); // after that one
      else done(false);
    });
  }

  // ------------------------------------------------------------------------------------------------ connections

  #up(conn) {
    const known = { peers: this.discovery.peers(), ...this.#told, commands: READABLE };
    conn.send('PEER_LIST', known, this.disk.node.node); // PEER-1, PEER-16, PEER-20
    this.#remember();
    this.discovery.up(conn);
    if (!conn.peer.member) return;
    if (conn.dialled) this.#use(conn);
    else setTimeout(() => this.#reach(conn.node), LIMITS.oneWayMs).unref();
  }

  /** Requests for its node go there from now on. */
  #use(conn) {
    this.#links.set(conn.node, conn);
    this.#step((now) => this.core.linkUp(now, conn.peer));
  }

  /** PEER-13: a member that is connected, and cannot be dialled, gets requests where it dialled. */
  #reach(node) {
    if (this.#links.has(node)) return;
    const conn = this.network.opened().find((each) => each.node === node && each.peer.member && each.peer.lane !== 'actor');
    if (conn) this.#use(conn);
  }

  #down(conn, wasOpen) {
    this.discovery?.down(conn, wasOpen);
    if (this.#links.get(conn.node) !== conn) return;
    this.#links.delete(conn.node);
    this.#step((now) => this.core.linkDown(now, conn.peer));
    setTimeout(() => this.#reach(conn.node), LIMITS.oneWayMs).unref();
  }

  #receive(conn, name, m) {
    const { peer } = conn;
    if (RAFT_REQUESTS.has(m.type)) return this.#step((now) => this.core.request(now, peer, m, conn));
    if (RAFT_RESPONSES.has(m.type)) {
      return this.#links.get(peer.node) === conn && this.#step((now) => this.core.response(now, peer, m));
    }
    switch (m.type) {
      case 'PEER_LIST':
        if (m.cluster_id) this.network.joined(conn, m.cluster_id);
        if (peer.member) this.revisions.note({ ...peer, revision: m.revision, boot: peer.boot_id });
        return this.discovery.heard(m.peers);
      case 'ACTOR_MSG': case 'ASK_REQ': case 'LOOKUP_REQ': return this.actors.receive(conn, name, m);
      default: // this node asks nothing, so no answer is expected (MSG-5)
    }
  }
}
