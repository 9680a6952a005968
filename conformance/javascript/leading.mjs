// What does a leader decide? When entries are committed, how the members change, and when another server shall lead.

import { everyone, names, reached, same, sameList } from './configurations.mjs';
import { writeConfiguration } from './messages.mjs';
import { Replication } from './replication.mjs';

/**
 * The lists of the configuration that must follow the one in force, or null if none must. target, {voters, learners}, is
 * what the leader was asked for, and null if it was not; canDecide says whether its voters answer.
 */
export function nextLists({ voters, outgoing, learners, newcomers }, target, canDecide) {
  if (outgoing.length) return { voters, learners }; // MEMBERS-8
  const wanted = target ?? { voters, learners };
  const added = wanted.voters.filter((server) => !names(voters, server));
  if (!sameList(added, newcomers)) return { voters, learners, newcomers: added }; // MEMBERS-9
  if (sameList(wanted.voters, voters)) return sameList(wanted.learners, learners) ? null : { voters, learners: wanted.learners };
  return canDecide() ? { ...wanted, outgoing: voters } : null;
}

const REPLACE_ELECTIONS = 60; // how long a new disk may take to get the log

export class Leading {
  #beatAt;
  #change = null; // {voters, learners, until, round, error}: what was asked for
  #reads = []; // what was asked for since the last round began
  #round = null; // {seq, index, reads}: answers to requests after seq are awaited
  #transfer = null; // {node, until, isAsked}: another server is to lead

  /** core: the server that leads; list: that of a formation, or null. nextSeq() and follow(now) are the core's. */
  constructor(core, list, now, { nextSeq, follow }) {
    Object.assign(this, { core, nextSeq, follow });
    this.#beatAt = now + core.heartbeat; // the first entry leaves at once (LEADER-1)
    this.replication = new Replication(core, list ?? everyone(core.configuration), now, {
      nextSeq, acknowledged: (at) => this.advance(at),
    });
    if (list) this.#append(now, 'members', writeConfiguration({ cluster_id: core.drawId(), voters: list })); // FORM-6
    else this.#append(now, 'noop', Buffer.alloc(0)); // LEADER-2
  }

  /** Appends an entry, and sends it before it is durable here (PERSIST-3). */
  #append(now, kind, data) {
    const { core } = this;
    core.saveEntries(core.log.last + 1n, [{ term: core.term, kind, data }]);
    this.replication.feedAll(now);
  }

  tick(now) {
    const { core, replication } = this;
    if (now - replication.heard(now) >= 2 * core.election) { // LEADER-4; it stays known as leader of the term
      core.note(`leader of term ${core.term} hears no quorum and steps down`);
      return this.follow(now);
    }
    if (now >= this.#transfer?.until) {
      core.effects.push({ do: 'kept', isAsked: this.#transfer.isAsked });
      this.#transfer = null;
      if (!names(core.configuration.voters, core.me)) return this.follow(now); // MEMBERS-10
    }
    const isBeat = now >= this.#beatAt;
    if (isBeat) this.#beatAt = now + core.heartbeat;
    replication.feedAll(now, isBeat);
    this.#proceed(now);
    this.#confirm(now);
    if (isBeat && core.replaceLostDisks) this.#replaceLost(now);
  }

  /** Something became durable, here or at another server. */
  advance(now) {
    const { core, replication } = this;
    const index = replication.durable(now);
    if (index > core.commit && core.log.term(index) === core.term) { // COMMIT-1, COMMIT-2
      core.commit = index;
      core.apply();
      replication.tellCommit(now);
    }
    this.#proceed(now);
    this.#confirm(now);
  }

  // ---------------------------------------------------------------------------------------------------- reads

  /** Gives a read index, once it is certain that no other server has led (READ-1, READ-2). */
  read(now, done) {
    this.#reads.push(done);
    this.#confirm(now);
  }

  /** Ends a round that a quorum has answered, and begins the next for all reads that came meanwhile (READ-4). */
  #confirm(now) {
    const { core, replication } = this;
    if (this.#round && reached(core.configuration, (server) => same(server, core.me) || replication.hasAnswered(server, this.#round.seq))) {
      for (const done of this.#round.reads) core.effects.push({ do: 'read', done, index: this.#round.index });
      this.#round = null;
    }
    if (this.#round || this.#reads.length === 0 || core.log.term(core.commit) !== core.term) return;
    this.#round = { seq: this.nextSeq(), index: core.commit, reads: this.#reads };
    this.#reads = [];
    replication.feedAll(now, true);
    if (core.configuration.voters.length === 1) this.#confirm(now); // there is no other voter to ask
  }

  /** Appends a command; its {index, term}, or null while another server is to lead. */
  propose(now, data) {
    if (this.#transfer) return null;
    this.#append(now, 'command', data);
    return { index: this.core.log.last, term: this.core.term };
  }

  // ------------------------------------------------------------------------------------------------ the members

  /** Whether the configuration in force and an entry of this term are committed (MEMBERS-7). */
  get #isSettled() {
    const { commit, configuration, log, term } = this.core;
    return configuration.index <= commit && log.term(commit) === term;
  }

  /**
   * Begins to make these servers the voters and the learners, if the new ones have the log within that time. Returns why
   * not, or null; then the effect `changed` tells the outcome.
   */
  change(now, { voters, learners }, withinMs) {
    const { cluster_id, ...lists } = this.core.configuration;
    const isBusy = this.#change || this.#transfer || lists.outgoing.length || lists.newcomers.length;
    if (isBusy || !this.#isSettled) return 'another change is not finished';
    this.#change = { voters, learners, until: now + withinMs, round: null, error: null };
    const isTrue = sameList(voters, lists.voters) && sameList(learners, lists.learners); // unless a later leader has changed them (MEMBERS-7)
    if (isTrue) this.#append(now, 'members', writeConfiguration({ cluster_id, voters, learners }));
    else this.#proceed(now);
    return null;
  }

  /** Replaces the servers whose nodes are back with another store, if they were away for long (MEMBERS-12). */
  #replaceLost(now) {
    const { core, replication } = this;
    const { voters, learners } = core.configuration;
    const present = (server) => {
      const { node, store } = core.links.get(server.node) ?? server;
      return replication.isAway(now, server) ? { node, store } : server;
    };
    const members = { voters: voters.map(present), learners: learners.map(present) };
    const isSame = sameList(members.voters, voters) && sameList(members.learners, learners);
    if (!isSame) this.change(now, members, REPLACE_ELECTIONS * core.election);
  }

  /** Takes the next step, once the last one is committed (MEMBERS-7). */
  #proceed(now) {
    if (this.#transfer) return this.#askHeir(this.#transfer);
    if (!this.#isSettled) return;
    const { cluster_id, ...lists } = this.core.configuration;
    const change = this.#change;
    const next = nextLists(lists, change, () => this.#canDecide(now));
    if (next) return this.#append(now, 'members', writeConfiguration({ cluster_id, ...next }));
    if (change && sameList(change.voters, lists.voters)) {
      this.#change = null;
      this.core.effects.push({ do: 'changed', error: change.error });
    } else if (change && now >= change.until) { // back to what it was
      const { voters, learners } = lists;
      Object.assign(change, { voters, learners, error: 'the new servers did not get the log in time, or the new voters do not answer' });
    } else if (!names(lists.voters, this.core.me)) this.#handOver(now, null); // MEMBERS-10
  }

  /** MEMBERS-9: the new servers have the entry that names them; then they and a majority of the new voters answer again. */
  #canDecide(now) {
    const { core, replication } = this;
    const change = this.#change;
    const { newcomers, index } = core.configuration;
    if (!newcomers.every((server) => replication.match(server) >= index)) return false;
    if (!change.round) {
      change.round = this.nextSeq();
      change.until = now + core.election;
      replication.feedAll(now, true);
    }
    const answered = (server) => core.reaches(server) && replication.hasAnswered(server, change.round);
    const answers = (server) => same(server, core.me) || answered(server);
    return newcomers.every(answers) && reached({ voters: change.voters, outgoing: [] }, answers);
  }

  // --------------------------------------------------------------------------------------------- another leader

  /** The other voters that are connected, or the one of that node id. */
  #heirs(node) {
    const { core } = this;
    const isHeir = (server) => !same(server, core.me) && core.reaches(server) && (node === null || server.node === node);
    return core.configuration.voters.filter(isHeir);
  }

  /** Lets another voter lead (TRANSFER-1). Returns why not, or null; then the effect `lost` or `kept` tells the outcome. */
  transfer(now, node = null) {
    if (this.#transfer) return 'another transfer is not finished';
    if (this.#heirs(node).length === 0) return 'no such voter is connected';
    this.#handOver(now, node);
    return null;
  }

  #handOver(now, node) {
    this.#transfer = { node, until: now + this.core.election, isAsked: false };
    this.#proceed(now);
  }

  /** Asks a voter to lead that has the whole log. All of that is committed, so that the outcome of each command is known. */
  #askHeir({ node, isAsked }) {
    const { core, replication } = this;
    if (isAsked || core.commit < core.log.last) return;
    const heir = this.#heirs(node).find((server) => replication.match(server) === core.log.last);
    if (!heir) return;
    this.#transfer.isAsked = true;
    core.send(heir, 'TIMEOUT_NOW', { term: core.term });
  }
}
