package main

import (
	"errors"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// maxQueuedResponses limits the responses that wait for one call, which may get duplicates and partial answers.
const maxQueuedResponses = 16

var (
	errNotConnected = errors.New("the peer is not connected")
	errNoResponse   = errors.New("the peer did not respond in time")
	errNotUnanimous = errors.New("the first election needs the votes of all members")
	errOutdated     = errors.New("the request belongs to an earlier term")
)

// transport implements raft.Transport. It turns each of the library's blocking calls into a request frame, and
// waits for the matching response. A server's address is its node id.
type transport struct {
	members  []member
	requests chan raft.RPC
	aborted  chan struct{}

	mutex        sync.Mutex // Guards the fields below, and election.votes.
	calls        map[callID]chan *message
	lastElection *election
}

// callID identifies the response for which a call waits.
type callID struct {
	peer         string
	responseType byte
	term         uint64
	seq          uint64
}

// election is the state that the vote requests of one term share.
type election struct {
	term      uint64
	seq       uint64
	votes     int
	unanimous chan struct{} // Closed when all members have granted their vote.
}

func newTransport(members []member) *transport {
	return &transport{
		members:  members,
		requests: make(chan raft.RPC),
		aborted:  make(chan struct{}),
		calls:    map[callID]chan *message{},
	}
}

func (t *transport) abortCalls() {
	close(t.aborted)
}

// deliverRequest passes a peer's request to the library, and returns the library's response.
func (t *transport) deliverRequest(request any) any {
	responses := make(chan raft.RPCResponse, 1)
	t.requests <- raft.RPC{Command: request, RespChan: responses}
	result := <-responses
	return result.Response
}

// deliverResponse passes a response to the call that waits for it. If there is none, the response is dropped,
// as it would be by the library's own transport.
func (t *transport) deliverResponse(from string, frameType byte, response *message) {
	id := callID{peer: from, responseType: frameType, term: response.RequestTerm, seq: response.Seq}
	t.mutex.Lock()
	defer t.mutex.Unlock()
	select {
	case t.calls[id] <- response:
	default:
	}
}

// call sends a request, and returns the first response for which isFinal is true.
func (t *transport) call(
	id callID, frameType byte, request object, timeout time.Duration, isFinal func(*message) bool,
) (*message, error) {
	responses := make(chan *message, maxQueuedResponses)
	t.mutex.Lock()
	t.calls[id] = responses
	t.mutex.Unlock()
	defer func() {
		t.mutex.Lock()
		defer t.mutex.Unlock()
		delete(t.calls, id)
	}()

	if !sendRequest(t.members, id.peer, frameType, request) {
		return nil, errNotConnected
	}
	deadline := time.After(timeout)
	for {
		select {
		case response := <-responses:
			if isFinal(response) {
				return response, nil
			}
		case <-deadline:
			return nil, errNoResponse
		case <-t.aborted:
			return nil, raft.ErrTransportShutdown
		}
	}
}

func (t *transport) AppendEntries(
	peer raft.ServerID, _ raft.ServerAddress, request *raft.AppendEntriesRequest, result *raft.AppendEntriesResponse,
) error {
	// A known bug (Z-06, rarely): the library's replication goroutines keep reading the log for a moment after
	// their leader is deposed. They can then send the next leader's entries in a request of the old term.
	if *maskKnownBugs && request.Term < readStoredTerm() {
		return errOutdated
	}
	entries := []entry{}
	for _, stored := range request.Entries {
		entries = append(entries, entryForWire(t.members, stored.Index, fromLibraryEntry(stored)))
	}
	id := callID{peer: string(peer), responseType: appendResponse, term: request.Term, seq: nextSeq()}
	fields := object{
		"term":           request.Term,
		"seq":            id.seq,
		"prev_log_index": request.PrevLogEntry,
		"prev_log_term":  request.PrevLogTerm,
		"entries":        entries,
		"leader_commit":  request.LeaderCommitIndex,
	}
	// The protocol lets a follower acknowledge part of a request, but the library takes any success to cover
	// all of it. Passing a partial answer on would make the leader count entries that the follower lacks.
	endIndex := request.PrevLogEntry + uint64(len(entries))
	isFinal := func(response *message) bool {
		return !response.Success || response.MatchIndex == endIndex
	}
	response, err := t.call(id, appendRequest, fields, electionTimeout, isFinal)
	if err != nil {
		return err
	}
	result.Term = response.Term
	result.Success = response.Success
	// A rejection does not say where the follower's log ends. These values make the leader go back by one entry,
	// and retry at once.
	result.LastLog = request.PrevLogEntry
	result.NoRetryBackoff = true
	return nil
}

func (t *transport) RequestVote(
	peer raft.ServerID, _ raft.ServerAddress, request *raft.RequestVoteRequest, result *raft.RequestVoteResponse,
) error {
	lockMembers(t.members)
	current, err := t.joinElection(request.Term)
	if err != nil {
		return err
	}
	formsCluster := request.LastLogIndex == 0
	id := callID{peer: string(peer), responseType: voteResponse, term: request.Term, seq: current.seq}
	fields := object{
		"term":           request.Term,
		"seq":            id.seq,
		"last_log_index": request.LastLogIndex,
		"last_log_term":  request.LastLogTerm,
		"formation":      formsCluster,
		"members":        t.members,
	}
	longestElection := 2 * electionTimeout
	response, err := t.call(id, voteRequest, fields, longestElection, func(*message) bool { return true })
	if err != nil {
		return err
	}
	// The protocol requires all votes to form a cluster, but the library would lead as soon as it saw a majority.
	if formsCluster && response.VoteGranted {
		t.countVote(current)
		select {
		case <-current.unanimous:
		case <-time.After(longestElection):
			return errNotUnanimous
		case <-t.aborted:
			return raft.ErrTransportShutdown
		}
	}
	result.Term = response.Term
	result.Granted = response.VoteGranted
	return nil
}

// joinElection returns the election of a term, which the first vote request of that term creates.
func (t *transport) joinElection(term uint64) (*election, error) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if t.lastElection == nil || t.lastElection.term < term {
		const ownVote = 1
		t.lastElection = &election{term: term, seq: nextSeq(), votes: ownVote, unanimous: make(chan struct{})}
	}
	if t.lastElection.term > term {
		return nil, errOutdated
	}
	return t.lastElection, nil
}

func (t *transport) countVote(e *election) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	e.votes++
	if e.votes == len(t.members) {
		close(e.unanimous)
	}
}

func (t *transport) Consumer() <-chan raft.RPC {
	return t.requests
}

func (t *transport) LocalAddr() raft.ServerAddress {
	return raft.ServerAddress(nodeID)
}

func (t *transport) EncodePeer(_ raft.ServerID, address raft.ServerAddress) []byte {
	return []byte(address)
}

func (t *transport) DecodePeer(encoded []byte) raft.ServerAddress {
	return raft.ServerAddress(encoded)
}

// SetHeartbeatHandler declines the library's optional fast path, so heartbeats go through Consumer too.
func (t *transport) SetHeartbeatHandler(func(raft.RPC)) {}

func (t *transport) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (t *transport) InstallSnapshot(
	raft.ServerID, raft.ServerAddress, *raft.InstallSnapshotRequest, *raft.InstallSnapshotResponse, io.Reader,
) error {
	return errUnsupported
}

func (t *transport) TimeoutNow(
	raft.ServerID, raft.ServerAddress, *raft.TimeoutNowRequest, *raft.TimeoutNowResponse,
) error {
	return errUnsupported
}
