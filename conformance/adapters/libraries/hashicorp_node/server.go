// Command hashicorp_node puts hashicorp/raft behind Casty's protocol, so that the level raft can test it.
//
// protocol.go works with any library, and describes what the other files must provide. server.go runs the library
// and passes it the requests of peers and clients, transport.go sends its own requests, and storage.go opens
// its storage. The node only translates: it must not invent a message to pass a case, or the verdict would be
// about the node instead of the library.
//
// conformance/LIBRARIES.md explains how to build and run it.
package main

import (
	"errors"
	"flag"
	"io"
	"log"
	"math"

	"github.com/hashicorp/raft"
)

const implementationName = "hashicorp-raft"

var maskKnownBugs = flag.Bool("mask-known-bugs", false, "work around the library's known safety bugs")

var errUnsupported = errors.New("the level raft has neither snapshots nor leadership transfers")

var rpcHeader = raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}

// hashicorpServer implements raftServer.
type hashicorpServer struct {
	raft      *raft.Raft
	transport *transport
}

func startServer(members []member) raftServer {
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(nodeID)
	config.HeartbeatTimeout = electionTimeout // Despite its name, this is a follower's election timeout.
	config.ElectionTimeout = electionTimeout
	config.LeaderLeaseTimeout = electionTimeout
	config.CommitTimeout = heartbeatInterval / 2 // An idle leader waits for up to twice this long.
	config.SnapshotThreshold = math.MaxUint64
	config.NoSnapshotRestoreOnStart = true // The snapshot of initialVoters has no state to restore.
	config.LogLevel = "INFO"

	machine := stateMachine{values: dictionary{}}
	snapshots := initialVoters{SnapshotStore: raft.NewDiscardSnapshotStore(), members: members}
	peers := newTransport(members)
	library, err := raft.NewRaft(config, machine, database, stableStore{database}, snapshots, peers)
	if err != nil {
		log.Fatalf("cannot start hashicorp/raft: %v", err)
	}
	return &hashicorpServer{raft: library, transport: peers}
}

func (s *hashicorpServer) stop() {
	s.transport.abortCalls() // Shutdown would otherwise wait for each call to time out.
	if err := s.raft.Shutdown().Error(); err != nil {
		log.Fatalf("cannot stop hashicorp/raft: %v", err)
	}
}

func (s *hashicorpServer) currentTerm() uint64 {
	return readStoredTerm()
}

func (s *hashicorpServer) handleVoteRequest(from string, request *message) (term uint64, granted bool) {
	response := s.transport.deliverRequest(&raft.RequestVoteRequest{
		RPCHeader:    rpcHeader,
		Term:         request.Term,
		Candidate:    []byte(from),
		LastLogIndex: request.LastLogIndex,
		LastLogTerm:  request.LastLogTerm,
		// While the library knows a leader, it denies every vote unless this flag is set. That is safe, but
		// fails E-59, and other cases would never reach the comparison of logs that they are meant to test.
		LeadershipTransfer: true,
	}).(*raft.RequestVoteResponse)
	return response.Term, response.Granted
}

func (s *hashicorpServer) handleAppendRequest(from string, request *message) (term uint64, success bool) {
	translated := &raft.AppendEntriesRequest{
		RPCHeader:         rpcHeader,
		Term:              request.Term,
		Leader:            []byte(from),
		PrevLogEntry:      request.PrevLogIndex,
		PrevLogTerm:       request.PrevLogTerm,
		LeaderCommitIndex: request.LeaderCommit,
	}
	for offset, e := range request.Entries {
		index := request.PrevLogIndex + 1 + uint64(offset)
		translated.Entries = append(translated.Entries, toLibraryEntry(index, e))
	}
	// A known bug: the library commits up to the end of its own log, even if the request ends earlier.
	// The entries in between may be left over from a deposed leader, and applying them makes replicas diverge.
	if *maskKnownBugs && request.LeaderCommit > request.endIndex() {
		translated.LeaderCommitIndex = request.endIndex()
	}
	response := s.transport.deliverRequest(translated).(*raft.AppendEntriesResponse)
	return response.Term, response.Success
}

func (s *hashicorpServer) handleResponse(from string, frameType byte, response *message) {
	s.transport.deliverResponse(from, frameType, response)
}

func (s *hashicorpServer) submit(command []byte, reply func(answer object)) {
	future := s.raft.Apply(command, 0)
	go func() {
		err := future.Error()
		leader := string(s.raft.Leader())
		switch err {
		case nil:
			reply(future.Response().(object))
		case raft.ErrNotLeader:
			reply(errorAnswer("not_leader", leader))
		default:
			reply(errorAnswer("uncertain", leader))
		}
	}()
}

// toLibraryEntry converts an entry from a peer. Any entry but a command is stored as a no-op, which the library
// does not interpret. Its kind goes into Extensions, because this node must pass it on unchanged if it leads.
func toLibraryEntry(index uint64, e entry) *raft.Log {
	converted := &raft.Log{Index: index, Term: e.Term, Type: raft.LogCommand, Data: e.Data}
	if e.Kind != "command" {
		converted.Type = raft.LogNoop
		converted.Extensions = []byte(e.Kind)
	}
	return converted
}

// fromLibraryEntry is the inverse of toLibraryEntry. It also converts the no-ops that the library itself appends.
func fromLibraryEntry(stored *raft.Log) entry {
	converted := entry{Term: stored.Term, Kind: "noop", Data: stored.Data}
	if stored.Type == raft.LogCommand {
		converted.Kind = "command"
	} else if len(stored.Extensions) > 0 {
		converted.Kind = string(stored.Extensions)
	}
	return converted
}

// stateMachine implements raft.FSM.
type stateMachine struct {
	values dictionary
}

func (m stateMachine) Apply(committed *raft.Log) any {
	return m.values.apply(committed.Data, committed.Index, committed.Term)
}

func (stateMachine) Snapshot() (raft.FSMSnapshot, error) {
	return nil, errUnsupported
}

func (stateMachine) Restore(io.ReadCloser) error {
	return errUnsupported
}
