package main

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb"
)

// The keys under which the library stores its term and its vote.
const (
	currentTermKey   = "CurrentTerm"
	voteTermKey      = "LastVoteTerm"
	voteCandidateKey = "LastVoteCand"
)

// database holds the log, the term and the vote. It is the library's usual store, so power cuts test that too.
var database *raftboltdb.BoltStore

func openStorage() {
	path := filepath.Join(dataDirectory, "raft.db")
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		createDatabase(path)
	}
	// A killed process may have left writes that are not yet durable, and this one could acknowledge them.
	syncPath(path)
	var err error
	database, err = raftboltdb.NewBoltStore(path)
	checkStorage(err)
}

// createDatabase creates an empty database atomically. Bolt cannot open a file whose creation was interrupted.
func createDatabase(path string) {
	temporaryPath := path + ".new"
	checkStorage(os.RemoveAll(temporaryPath))
	empty, err := raftboltdb.NewBoltStore(temporaryPath)
	checkStorage(err)
	checkStorage(empty.Close())
	checkStorage(os.Rename(temporaryPath, path))
}

// readStoredTerm returns the library's current term, which it stores before it acts on it.
func readStoredTerm() uint64 {
	term, err := database.GetUint64([]byte(currentTermKey))
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return 0
	}
	checkStorage(err)
	return term
}

// stableStore is the library's store for its term and vote. It exists only to mask a bug.
type stableStore struct {
	raft.StableStore
}

func (s stableStore) SetUint64(key []byte, value uint64) error {
	// A known bug (P-77): the library stores a vote's term, and then its candidate. After a power cut between
	// the two writes, the previous candidate seems to have the new vote, and gets it without a comparison of logs.
	if *maskKnownBugs && string(key) == voteTermKey {
		if err := s.Set([]byte(voteCandidateKey), []byte("(nobody)")); err != nil {
			return err
		}
	}
	return s.StableStore.SetUint64(key, value)
}

// initialVoters is a raft.SnapshotStore that gives the library its voters, in a snapshot of the empty log.
//
// The usual way, raft.BootstrapCluster, would put them into an entry at index 1 and start in term 1. The suite
// expects a new node to have an empty log and term 0.
type initialVoters struct {
	raft.SnapshotStore
	members []member
}

func (v initialVoters) List() ([]*raft.SnapshotMeta, error) {
	// The library never campaigns while the index of its configuration is 0.
	snapshot := &raft.SnapshotMeta{Version: 1, ConfigurationIndex: 1}
	for _, m := range v.members {
		voter := raft.Server{ID: raft.ServerID(m.NodeID), Address: raft.ServerAddress(m.NodeID)}
		snapshot.Configuration.Servers = append(snapshot.Configuration.Servers, voter)
	}
	return []*raft.SnapshotMeta{snapshot}, nil
}
