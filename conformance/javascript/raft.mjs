// What does a server do, by the rules? The Raft core: events in, effects out; no clock, disk or network of its own.
//
// Each method is an event, with the time in milliseconds of a monotonic clock (ELECT-4). What is to be done
// about it is pushed to `effects`, in order, and taken by the caller after the event:
//
//   write    {seq, record}              make it durable, then tell persisted(seq); writes are done in order
//   snapshot {seq, meta, data}          the same for a snapshot, with which the log is cut
//   send     {after, node, type, body}  a request on the connection this node dialled
//   reply    {after, conn, type, body}  a response on the connection of its request
//   error    {conn, code, rule, text}   an ERROR frame there
//   apply    {index, entry}             give it to the state machine
//   restore  {index, data}              replace the state machine
//   lost     {}                         leadership ended: what waits for a commit is uncertain
//   read     {done, index}              the read that was asked for with done may use the state from index on
//   changed  {error}                    the members are changed, or not and why
//   kept     {isAsked}                  no other server took over the leadership; whether one was asked to
//   log      {text}                     for people
//
// `after` is the number of the write that must be durable before it leaves: the gate of raft.md.
// A server is {node, store}. A peer is what the node of a connection says of itself: {node, store, boot_id, member,
// cluster_id}, the last as soon as it has one. Numbers of the protocol are BigInt, times are numbers.

import { deciding, everyone, keyOf, names, reached, same, sameList } from './configurations.mjs';
import { Following } from './following.mjs';
import { Leading } from './leading.mjs';
import { LIMITS } from './protocol.mjs';
import { State } from './state.mjs';

export class Raft extends State {
  role = 'follower';
  leader = null; // who leads this term; forgotten with it, and not before
  #seq = 0n; // of requests; never twice in one boot (LEADER-8)
  #round = null; // the pre-votes or votes asked for
  #leading = null;
  #following = new Following(this);
  #heardLeader = -Infinity;
  #deadline = Infinity;
  #complaint = null; // the last, so that it is not repeated

  /**
   * durable is what the disk remembers: {term, votedFor, list, snapshot: {index, term, members, configuration, data} or
   * null, entries}. discovered(now) gives the servers of FORM-4, sorted, with `formed` on those that have announced a
   * cluster id; drawId() 32 random hex digits; verify(data) throws where the state machine could not be replaced by a
   * snapshot's data. replaceLostDisks lets a leader do so without being asked (MEMBERS-12).
   */
  constructor({ me, size, election, heartbeat, random, drawId, discovered, verify, durable, now, replaceLostDisks = false }) {
    super(me, durable);
    Object.assign(this, { size: Number(size), election, heartbeat, random, drawId, discovered, verify, replaceLostDisks });
    if (this.standing === 'FRESH') this.#look(now);
    else this.#startTimer(now);
  }

  /** The disk has done all writes up to this number. */
  persisted(now, seq) {
    const isVote = this.votedFor !== null && this.durable < this.stateWrite && this.stateWrite <= seq;
    this.settle(seq);
    if (isVote && this.leader === null && this.#deadline < Infinity) this.#startTimer(now); // ELECT-5
    if (this.role === 'candidate' && this.#round.write <= seq) this.#count(now, this.me); // VOTE-6: its own when durable
    this.#leading?.advance(now);
    this.apply();
  }

  // ----------------------------------------------------------------------------------------- terms and timers

  /** ELECT-1: drawn anew each time. */
  #startTimer(now) {
    this.#deadline = now + this.election * (1 + this.random());
  }

  #newTerm(term, votedFor) {
    Object.assign(this, { term, votedFor, leader: null });
    this.#heardLeader = -Infinity; // the leader of this term has not been heard (PREVOTE-2)
  }

  /** TERM-1. */
  #adopt(now, term) {
    this.#newTerm(term, null);
    this.#follow(now);
    this.saveState();
  }

  #follow(now) {
    if (this.role === 'leader') {
      this.#leading = null;
      this.#startTimer(now); // a leader's did not run
      this.effects.push({ do: 'lost' });
    }
    this.role = 'follower';
    this.#round = null;
  }

  tick(now) {
    if (this.#leading) return this.#leading.tick(now);
    if (this.standing === 'FRESH') this.#look(now);
    if (now >= this.#deadline && this.stateWrite <= this.durable) this.#timeout(now); // ELECT-5
  }

  /** A FRESH server's timer starts when it has found all of its list, and does not run while it has not (FORM-4). */
  #look(now) {
    if (this.#complete(now)) {
      if (this.#deadline === Infinity) this.#startTimer(now);
      return;
    }
    this.#deadline = Infinity;
    const found = this.discovered(now);
    if (found.some(({ formed }) => formed)) {
      this.#complain(`waits to be added to a cluster that has formed: ask $cluster of its leader to add ${this.me.node}`);
    } else if (found.length > this.size) {
      const shown = found.map(({ node }) => node).join(' ');
      this.#complain(`ERROR cannot form a cluster of ${this.size}: found ${shown}; stop the one that does not belong`);
    }
  }

  /** The list that a FRESH server has discovered; null as long as it is not complete (FORM-4). */
  #complete(now) {
    const found = this.discovered(now);
    const isOne = ({ node, formed }, i) => !formed && node !== found[i - 1]?.node;
    return found.length === this.size && found.every(isOne) ? found.map(({ node, store }) => ({ node, store })) : null;
  }

  /** FORM-11, once. */
  #complain(text) {
    if (text !== this.#complaint) this.note(text);
    this.#complaint = text;
  }

  // ------------------------------------------------------------------------------------------------- elections

  #timeout(now) {
    this.#startTimer(now);
    if (!this.#mayCampaign()) return;
    if (this.standing === 'LOCKED') this.#seekWiped();
    this.role = 'pre-candidate';
    this.#ask('PRE_VOTE_REQUEST', this.configuration ? null : (this.locked ?? this.#complete(now)), 0);
    this.#count(now, this.me);
  }

  #mayCampaign() {
    if (this.term >= LIMITS.number) return false;
    return !this.configuration || names(deciding(this.configuration), this.me) || this.log.last > this.commit; // MEMBERS-5
  }

  /** FORM-11: a member of the locked list that lost its disk. */
  #seekWiped() {
    for (const { node, store } of this.locked) {
      const link = this.links.get(node);
      if (!link || link.store === store) continue;
      const remedy = 'unless some member knows the cluster already, wipe all data directories, for nothing was committed';
      this.#complain(`ERROR ${node} came back with another store after the member list was locked: ${remedy}`);
    }
  }

  /** Begins a round of pre-votes or votes; list is the one that is to form a cluster, and null in a cluster. */
  #ask(type, list, write) {
    this.#round = { type, seq: ++this.#seq, list, write, grants: new Set() };
    const { term, log } = this;
    const members = list ?? this.configurations.origin; // MEMBERS-4
    const body = { term, seq: this.#seq, last_log_index: log.last, last_log_term: log.lastTerm, formation: list !== null, members };
    for (const server of list ?? deciding(this.configuration)) this.send(server, type, body);
  }

  /** A grant of this round, each server counted once (VOTE-6). */
  #count(now, server) {
    const { list, grants, type } = this.#round;
    grants.add(keyOf(server));
    const hasGranted = (each) => grants.has(keyOf(each));
    if (!(list ? list.every(hasGranted) : reached(this.configuration, hasGranted))) return; // FORM-3
    if (type === 'PRE_VOTE_REQUEST') this.#campaign(now, list);
    else this.#win(now);
  }

  /** ELECT-3; in a formation the list is locked in the same write (FORM-5), after unanimous pre-votes (FORM-3). */
  #campaign(now, list) {
    if (this.standing === 'FRESH') {
      if (!sameList(this.#complete(now) ?? [], list)) return this.#follow(now);
      this.locked = list;
    }
    this.role = 'candidate';
    this.#newTerm(this.term + 1n, this.me);
    this.saveState();
    this.#startTimer(now);
    this.#ask('VOTE_REQUEST', list, this.stateWrite); // leaves when term and vote are durable (VOTE-4)
  }

  #win(now) {
    const { list } = this.#round;
    this.role = 'leader';
    this.leader = this.me;
    this.#round = null;
    this.#leading = new Leading(this, list, now, { nextSeq: () => ++this.#seq, follow: (at) => this.#follow(at) });
  }

  #upToDate(request) {
    const { last, lastTerm } = this.log; // in memory, the undurable included (VOTE-3)
    return request.last_log_term > lastTerm || (request.last_log_term === lastTerm && request.last_log_index >= last);
  }

  #fits(now, candidate, { members, formation }) {
    if (this.standing !== 'FRESH') return sameList(members, this.configurations.origin ?? this.locked); // MEMBERS-4, FORM-5
    return formation && names(members, candidate) && sameList(members, this.#complete(now) ?? []); // FORM-4
  }

  #answerPreVote(now, peer, m, conn) {
    const silent = this.role !== 'leader' && now - this.#heardLeader >= this.election;
    const granted = m.term >= this.term && this.#fits(now, peer, m) && this.#upToDate(m) && silent; // PREVOTE-2
    if (granted) this.keepStore();
    this.reply(conn, m, 'PRE_VOTE_RESPONSE', { vote_granted: granted });
  }

  #answerVote(now, peer, m, conn) {
    const granted =
      m.term === this.term && // VOTE-1
      (this.votedFor === null || same(this.votedFor, peer)) && // VOTE-2
      (this.leader === null || same(this.leader, peer)) && // VOTE-5
      this.#upToDate(m) && // VOTE-3
      this.#fits(now, peer, m);
    if (granted) {
      if (this.votedFor === null) {
        this.votedFor = { node: peer.node, store: peer.store };
        if (this.standing === 'FRESH') this.locked = m.members; // FORM-5: one write
        this.saveState();
      }
      if (this.role !== 'leader') this.#follow(now);
      this.#startTimer(now); // ELECT-2
    }
    this.reply(conn, m, 'VOTE_RESPONSE', { vote_granted: granted }); // the gate keeps it until it is durable (VOTE-4)
  }

  // --------------------------------------------------------------------------------- requests and responses

  /** Whether the term of a peer's frames matters to this server (FORM-7, FORM-12). */
  #reads(peer) {
    const { configuration, locked, clusterId } = this;
    if (!peer.member) return false;
    if (configuration && peer.cluster_id !== undefined) return peer.cluster_id === clusterId; // MEMBERS-15
    if (configuration) return names(everyone(configuration), peer);
    return locked === null || peer.cluster_id !== undefined || names(locked, peer);
  }

  request(now, peer, m, conn) {
    if (!this.#reads(peer)) {
      const why = peer.member ? 'is with this store no server of the cluster' : 'said hello as no member';
      return this.fault(conn, 'NOT_A_MEMBER', this.standing === 'FRESH' ? 'FORM-12' : 'FORM-7', `${peer.node} ${why}`);
    }
    const ballot = m.type === 'PRE_VOTE_REQUEST' || m.type === 'VOTE_REQUEST';
    if (ballot && this.standing === 'FRESH' && !this.#fits(now, peer, m)) return; // FORM-12: not answered, its term not read
    if (m.type === 'PRE_VOTE_REQUEST') return this.#answerPreVote(now, peer, m, conn); // changes no term
    if (m.type === 'TIMEOUT_NOW') return this.#takeOver(now, peer, m); // nor does this
    if (m.term > this.term) this.#adopt(now, m.term);
    if (m.type === 'VOTE_REQUEST') return this.#answerVote(now, peer, m, conn);
    if (m.term < this.term) return this.#following.refuse(m, conn); // TERM-2, APPEND-1, SNAP-1
    if (this.standing !== 'MEMBER' && now - this.#heardLeader >= this.election) this.leader = null; // MEMBERS-14
    if (this.leader !== null && !same(this.leader, peer)) { // APPEND-10; a leader that stepped down still counts
      this.fault(conn, 'TWO_LEADERS', 'APPEND-10', `${peer.node} leads term ${m.term}, and so does ${this.leader.node}`);
      return this.#following.refuse(m, conn);
    }
    this.#follow(now); // VOTE-7
    this.leader = { node: peer.node, store: peer.store };
    this.#heardLeader = now;
    this.#startTimer(now); // refused ones included (ELECT-2)
    if (m.type === 'APPEND_ENTRIES_REQ') this.#following.append(peer, m, conn);
    else this.#following.install(peer, m, conn);
    this.apply();
  }

  /** The leader of this term wants this server to lead the next (TRANSFER-2). */
  #takeOver(now, peer, { term }) {
    const isFollower = this.role === 'follower' || this.role === 'pre-candidate';
    const isAsked = isFollower && term === this.term && same(this.leader, peer);
    if (isAsked && this.configuration && this.#mayCampaign()) this.#campaign(now, null);
  }

  response(now, peer, m) {
    if (m.term > this.term) { // TERM-1, PREVOTE-3
      if (this.#reads(peer)) this.#adopt(now, m.term);
      return;
    }
    if (m.request_term !== this.term) return; // TERM-3
    if (m.type === 'PRE_VOTE_RESPONSE' || m.type === 'VOTE_RESPONSE') {
      const asked = this.#round?.type.startsWith('PRE') === m.type.startsWith('PRE') && this.#round.seq === m.seq;
      if (asked && m.vote_granted) this.#count(now, peer);
      return;
    }
    this.#leading?.replication.answered(now, peer, m);
  }

  // ----------------------------------------------------------------------------- connections and the application

  /** Requests can be sent to this peer. */
  linkUp(now, peer) {
    this.links.set(peer.node, peer);
    this.#leading?.replication.linkUp(now, peer);
  }

  linkDown(now, peer) {
    this.links.delete(peer.node);
    this.#leading?.replication.linkDown(now, peer);
  }

  /** Appends a command; its {index, term}, or null if this server does not lead, or not for long. */
  propose(now, data) {
    return this.#leading?.propose(now, data) ?? null;
  }

  /** Asks for a read index; the effect `read` has it (READ-1). False if this server does not lead (READ-3). */
  read(now, done) {
    this.#leading?.read(now, done);
    return this.#leading !== null;
  }

  /** See Leading. */
  change(now, members, withinMs) {
    return this.#leading ? this.#leading.change(now, members, withinMs) : `${this.me.node} does not lead`;
  }

  transfer(now, node) {
    return this.#leading ? this.#leading.transfer(now, node) : `${this.me.node} does not lead`;
  }
}
