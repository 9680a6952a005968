// Does the core keep its promises when everything fails that may? Three or five servers in one thread, with disks that are
// slow and lose what was not synced, connections that break, and processes that crash. The same seed is the same run.

import test from 'node:test';
import assert from 'node:assert/strict';
import { Configurations, everyone, names, reached, same } from './configurations.mjs';
import { FrameReader } from './frames.mjs';
import { Memory } from './log.mjs';
import { readMessage, writeMessage, RAFT_REQUESTS } from './messages.mjs';
import { Raft } from './raft.mjs';

const STEP_MS = 10;
const MORE = Number(process.env.CASTY_TEST_SEEDS ?? 1); // as in the tests in Python
const seedsOf = (usual, few) => (MORE > 1 ? usual * MORE : few); // CI asks for more

function generator(seed) {
  let state = seed >>> 0;
  return () => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return state / 2 ** 32;
  };
}

const hex = (text) => Buffer.from(text.padEnd(16).slice(0, 16)).toString('hex');

/** One server: a core, a disk with writes under way, a state machine, and the time until it is up again. */
class Server {
  boots = 0;
  side = false; // of a network that may be split
  upAt = 0;

  constructor(world, node) {
    Object.assign(this, { world, node });
    this.lose();
  }

  /** Gives it an empty disk. */
  lose() {
    this.disk = new Memory();
    this.disk.apply({ kind: 'node', node: this.node, store: hex('') });
    Object.assign(this, { data: null, me: null }); // data: of the snapshot
  }

  boot(now) {
    const { world } = this;
    this.boots += 1;
    this.writes = [];
    this.gate = [];
    this.done = 0;
    if (this.disk.isFresh && !this.disk.hasKept) this.disk.apply({ kind: 'node', node: this.node, store: hex(`${this.node} ${this.boots}`) }); // FORM-14
    this.me = { node: this.node, store: this.disk.node.store };
    this.peer = { ...this.me, boot_id: `boot ${this.boots}`, member: true }; // what its hello says
    this.core = new Raft({
      me: this.me, size: world.size, election: world.election, heartbeat: 60, random: world.random, now, verify: () => {},
      drawId: () => hex('cluster'), discovered: () => world.discovered(), durable: this.disk.durable(this.data), replaceLostDisks: world.replaceLostDisks,
    });
    this.peer.cluster_id = this.core.clusterId ?? undefined;
    this.state = this.data ? JSON.parse(this.data) : [];
    for (const other of world.servers) if (other !== this && other.core) world.connect(this, other);
    for (const other of world.servers) if (other !== this && other.core) world.connect(other, this);
  }

  /** What was written last may or may not have reached the disk, in order. */
  crash(now) {
    const survive = Math.floor(this.world.random() * (this.writes.length + 1));
    for (const write of this.writes.slice(0, survive)) this.store(write);
    this.core = null;
    this.upAt = now + 20 + this.world.random() ** 2 * 5000;
    for (const other of this.world.servers) if (other !== this) this.world.cut(this, other);
  }

  store({ record, meta, data }) {
    if (meta) this.data = data;
    this.disk.apply(meta ? { kind: 'snapshot', ...meta } : record);
  }

  step(now, event) {
    event(this.core);
    this.peer.cluster_id = this.core.clusterId ?? undefined; // announced at once
    while (this.core.effects.length) {
      for (const effect of this.core.effects.splice(0)) this.do(now, effect);
    }
  }

  do(now, effect) {
    const { world } = this;
    switch (effect.do) {
      case 'write': case 'snapshot': return this.writes.push({ ...effect, at: now + 5 + world.random() ** 3 * 300 });
      case 'send': return this.pass(effect.after, () => world.send(now, this, effect));
      case 'reply': return this.pass(effect.after, () => world.reply(now, this, effect));
      case 'apply': return this.apply(effect);
      case 'restore': this.state = JSON.parse(effect.data); return;
      case 'error':
        assert.match(effect.code, world.servers.length > world.size ? /NOT_A_MEMBER|BAD_FORMATION/ : /^$/, `${this.node}: ${effect.text}`);
        return;
      case 'stale': assert.fail(`${effect.server.node} is said to have lost entries`);
    }
  }

  pass(after, go) {
    if (after <= this.done) go();
    else this.gate.push({ after, go });
  }

  apply({ index, entry }) {
    const said = `${entry.term} ${entry.kind} ${entry.data.toString('hex')}`;
    const { committed } = this.world;
    assert.equal(committed.get(index) ?? said, said, `entry ${index} was committed with another content`); // state machine safety
    committed.set(index, said);
    if (entry.kind === 'command') this.state.push(entry.data.toString());
  }

  tick(now) {
    const { random, everySnapshot } = this.world;
    while (this.writes[0]?.at <= now) {
      const write = this.writes.shift();
      this.store(write);
      this.done = write.seq;
      for (const { go } of this.gate.filter(({ after }) => after <= write.seq)) go();
      this.gate = this.gate.filter(({ after }) => after > write.seq);
      this.step(now, (core) => core.persisted(now, write.seq));
    }
    this.step(now, (core) => core.tick(now));
    if (this.core.role === 'leader' && random() < 0.1) this.step(now, (core) => core.propose(now, Buffer.from(`c${this.world.commands++}`)));
    if (this.core.role === 'leader' && this.world.changes) this.world.change(this, now);
    if (this.core.cuttable >= everySnapshot) this.step(now, (core) => core.compact(Buffer.from(JSON.stringify(this.state))));
    if (this.core.role !== 'leader') return;
    const other = this.world.leaders.get(this.core.term) ?? this.node;
    assert.equal(other, this.node, `two leaders in term ${this.core.term}`); // election safety
    this.world.leaders.set(this.core.term, this.node);
  }
}

class World {
  now = 0;
  commands = 0;
  committed = new Map();
  leaders = new Map();
  links = new Map(); // 'a b' to {open, queue}: the connection that a dialled to b
  everySnapshot = 15n;

  changes = false; // whether leaders are asked for other members, and to hand over

  /** size servers that form a cluster, and some more that are started later. */
  constructor(seed, size, { spares = 0, election = 300, replaceLostDisks = false } = {}) {
    Object.assign(this, { random: generator(seed), size, election, replaceLostDisks });
    this.servers = Array.from({ length: size + spares }, (_, i) => new Server(this, `n${i + 1}`));
    for (const spare of this.servers.slice(size)) spare.upAt = Infinity;
  }

  /** The servers that are up; once a cluster has formed, one of them says so. */
  discovered() {
    return this.servers.filter(({ core }) => core).map(({ me: { node, store } }) => ({ node, store, formed: this.committed.size > 0 }));
  }

  /** Formation needs everybody. */
  form() {
    for (let i = 0; i < 10 && this.committed.size === 0; i++) this.run(1000, 0);
  }

  // ------------------------------------------------------------------------------------------------- the members

  chance(probability) {
    return this.random() < probability;
  }

  /** Now and then a leader is asked for other members, or to let another server lead. */
  change({ core }, now) {
    const { voters, outgoing } = core.configuration;
    if (outgoing.length && this.chance(0.1)) this.split(({ me }) => me !== null && names(voters, me)); // the worst that can happen
    if (this.chance(0.003)) core.transfer(now);
    if (!this.chance(0.02)) return;
    const started = this.servers.filter(({ core, me }) => me && (core || this.chance(0.1)));
    const wanted = started.filter(() => this.chance(0.5)).map(({ me }) => me);
    const learners = started.map(({ me }) => me).filter((me) => !wanted.includes(me) && this.chance(0.5));
    if (wanted.length > 1) core.change(now, { voters: wanted, learners }, 5000);
  }

  /** The configurations that are in force somewhere, or would be after a crash. */
  inForce() {
    return this.servers.flatMap(({ core, disk }) => [core?.configuration, new Configurations(disk.snapshot, disk.log).last]).filter(Boolean);
  }

  /** A disk is lost only while each majority has another one. */
  loseDisk(server, now) {
    const lives = (pair) => this.servers.some((each) => each !== server && each.me && same(each.me, pair));
    if (!this.inForce().every((lists) => reached(lists, lives))) return;
    if (server.core) server.crash(now);
    server.lose();
  }

  // ------------------------------------------------------------------------------------------------- the network

  key(a, b) {
    return `${a.node} ${b.node}`;
  }

  connect(a, b) {
    if (this.links.has(this.key(a, b)) || a.side !== b.side) return;
    this.links.set(this.key(a, b), { a, b, queue: [], free: 0 });
    a.step(this.now, (core) => core.linkUp(this.now, b.peer));
  }

  cut(a, b) {
    for (const [from, to] of [[a, b], [b, a]]) {
      if (this.links.delete(this.key(from, to)) && from.core) from.step(this.now, (core) => core.linkDown(this.now, to.peer));
    }
  }

  /** Puts the servers on two sides that do not reach each other. */
  split(sideOf) {
    for (const server of this.servers) server.side = sideOf(server);
    for (const a of this.servers) for (const b of this.servers) if (a.side !== b.side) this.cut(a, b);
    this.connectAll();
  }

  connectAll() {
    const up = this.servers.filter(({ core }) => core);
    for (const a of up) for (const b of up) if (a !== b) this.connect(a, b);
  }

  /** In order on each connection, later or much later. */
  carry(now, link, from, to, type, body, conn) {
    link.free = Math.max(link.free, now + 1 + this.random() ** 6 * 400);
    link.queue.push({ at: link.free, from, to, bytes: writeMessage(type, from.node, body), conn });
  }

  send(now, from, { node, type, body }) {
    const link = [...this.links.values()].find(({ a, b }) => a === from && b.node === node);
    if (link) this.carry(now, link, from, link.b, type, body, link);
  }

  reply(now, from, { conn: link, type, body }) {
    if (this.links.get(this.key(link.a, link.b)) === link) this.carry(now, link, from, link.a, type, body, link);
  }

  deliver(now) {
    for (const link of [...this.links.values()]) {
      while (link.queue[0]?.at <= now && this.links.get(this.key(link.a, link.b)) === link) {
        const { from, to, bytes, conn } = link.queue.shift();
        const reader = new FrameReader();
        reader.push(bytes);
        const m = readMessage(reader.next(1 << 24));
        to.step(now, (core) => (RAFT_REQUESTS.has(m.type) ? core.request(now, from.peer, m, conn) : core.response(now, from.peer, m)));
      }
    }
  }

  /** trouble: how much of it there is, from 0 to 1. */
  run(ms, trouble) {
    for (const end = this.now + ms; this.now < end; this.now += STEP_MS) {
      const { now, random, servers } = this;
      for (const server of servers) if (!server.core && server.upAt <= now) server.boot(now);
      const up = servers.filter(({ core }) => core);
      const [a, b] = [0, 0].map(() => up[Math.floor(random() * up.length)]);
      if (trouble && a !== b) {
        if (this.changes && this.chance(0.002)) this.loseDisk(a, now);
        else if (this.changes && this.chance(0.003)) this.split(this.chance(0.5) ? () => false : () => this.chance(0.5));
        else if (this.chance(0.012 * trouble)) a.crash(now);
        else if (this.chance(0.008 * trouble)) this.cut(a, b);
        else if (this.chance(0.03)) this.connect(a, b);
      } else if (!trouble) {
        this.split(() => false);
      }
      this.deliver(now);
      for (const server of servers) if (server.core) server.tick(now);
    }
  }
}

for (const [size, seeds] of [[3, seedsOf(5, 1)], [5, seedsOf(2, 1)]]) {
  test(`${size} servers, crashes and broken connections: one leader a term, one history, and all agree in the end`, () => {
    let reached = 0;
    for (let seed = 1; seed <= seeds; seed++) {
      const world = new World(seed, size);
      world.form();
      world.run(30_000, 1);
      world.run(6000, 0);
      const histories = world.servers.map(({ state }) => state);
      const shortest = Math.min(...histories.map((history) => history.length));
      for (const history of histories) assert.deepEqual(history.slice(0, shortest), histories[0].slice(0, shortest), `seed ${seed}`);
      assert.ok(Math.max(...histories.map((history) => history.length)) - shortest < 20, `seed ${seed}: ${histories.map((h) => h.length)}`);
      reached += shortest;
    }
    assert.ok(reached > seeds * 30, `only ${reached} commands in ${seeds} runs`);
  });
}

test('members change, disks are lost and leaders hand over: still one history, which all members have in the end', () => {
  const seeds = 2 * MORE; // one without automatic replacement, one with it
  let reachedCommands = 0;
  let changes = 0;
  for (let seed = 1; seed <= seeds; seed++) {
    const world = new World(seed, 3, { spares: 2, election: 1000, replaceLostDisks: seed % 2 === 0 });
    world.form();
    for (const server of world.servers) server.upAt = 0;
    world.changes = true;
    world.run(60_000, 0.2);
    world.changes = false;
    world.run(10_000, 0);
    const leader = world.servers.findLast(({ core }) => core.role === 'leader');
    assert.ok(leader, `seed ${seed}: no leader`);
    const isMember = ({ me }) => everyone(leader.core.configuration).some((pair) => same(pair, me));
    for (const server of world.servers) {
      const { length } = server.state;
      assert.deepEqual(server.state, leader.state.slice(0, length), `seed ${seed}: ${server.node}`);
      assert.ok(!isMember(server) || leader.state.length - length < 20, `seed ${seed}: ${server.node} has ${length} of ${leader.state.length}`);
    }
    reachedCommands += leader.state.length;
    changes += [...world.committed.values()].filter((said) => said.includes(' members ')).length;
  }
  assert.ok(reachedCommands > seeds * 30, `only ${reachedCommands} commands in ${seeds} runs`);
  assert.ok(changes > seeds * 5, `only ${changes} configurations in ${seeds} runs`);
});
