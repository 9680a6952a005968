// This file is the protocol layer: the launch contract, frames, the handshake, the member list and the
// replicated dictionary. conformance/TUTORIAL.md describes each of them. Nothing here depends on a Raft library.
//
// To test another library, keep this file and replace the others with code that defines:
//
//   - implementationName, the name of the node in reports.
//   - openStorage(), which opens the library's files in dataDirectory. It is called once, at startup.
//   - startServer(members), which starts the library with these voters, and returns it as a raftServer.
//
// Your code sends its requests with sendRequest, calls lockMembers before it asks for a vote, passes each
// outgoing entry through entryForWire, and applies committed commands to a dictionary.

package main

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"log"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"reflect"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

// raftServer is a running Raft library. Its methods are called concurrently, but never during or after stop.
// The argument `from` is always the node id of a member.
type raftServer interface {
	currentTerm() uint64
	// handleVoteRequest and handleAppendRequest block until the library has answered.
	handleVoteRequest(from string, request *message) (term uint64, granted bool)
	handleAppendRequest(from string, request *message) (term uint64, success bool)
	// handleResponse receives a response to sendRequest, which may be late or a duplicate.
	handleResponse(from string, frameType byte, response *message)
	// submit proposes a command without waiting for it to commit. Once the outcome is known, it calls reply
	// with the result of dictionary.apply or of errorAnswer.
	submit(command []byte, reply func(answer object))
	// stop shuts the library down, but leaves its storage open for the next startServer.
	stop()
}

// The frame types of the level raft. The optional pre-votes are left out.
const (
	peerList       = 4
	askRequest     = 5
	askResponse    = 6
	voteRequest    = 7
	voteResponse   = 8
	appendRequest  = 12
	appendResponse = 13
	ping           = 17
)

const (
	protocolVersion = 2
	maxPayloadBytes = 64 << 20
	maxQueuedFrames = 16384
	redialDelay     = 100 * time.Millisecond

	exitStorageFailed         = 74
	exitUnsupportedCapability = 127
)

type object = map[string]any

// member identifies a server. The storage id distinguishes it from a node of the same name that lost its disk.
type member struct {
	_msgpack  struct{} `msgpack:",as_array"`
	NodeID    string
	StorageID []byte
}

type entry struct {
	Term uint64 `msgpack:"term"`
	Kind string `msgpack:"kind"`
	Data []byte `msgpack:"data"`
}

// message is the payload of an incoming frame. The frame's type determines which fields are set.
type message struct {
	// The hello
	Version   uint64 `msgpack:"version"`
	Cluster   string `msgpack:"cluster"`
	StorageID []byte `msgpack:"store_id"`
	Lane      string `msgpack:"lane"`
	Address   string `msgpack:"address"`
	IsMember  *bool  `msgpack:"member"`

	// Pings and the requests of clients
	ID      uint64             `msgpack:"id"`
	Pong    bool               `msgpack:"pong"`
	Command msgpack.RawMessage `msgpack:"message"`

	// Raft
	Term         uint64   `msgpack:"term"`
	Seq          uint64   `msgpack:"seq"`
	RequestTerm  uint64   `msgpack:"request_term"`
	LastLogIndex uint64   `msgpack:"last_log_index"`
	LastLogTerm  uint64   `msgpack:"last_log_term"`
	Members      []member `msgpack:"members"`
	VoteGranted  bool     `msgpack:"vote_granted"`
	PrevLogIndex uint64   `msgpack:"prev_log_index"`
	PrevLogTerm  uint64   `msgpack:"prev_log_term"`
	Entries      []entry  `msgpack:"entries"`
	LeaderCommit uint64   `msgpack:"leader_commit"`
	Success      bool     `msgpack:"success"`
	MatchIndex   uint64   `msgpack:"match_index"`
}

// endIndex returns the index up to which an AppendEntries request describes the leader's log.
func (m *message) endIndex() uint64 {
	return m.PrevLogIndex + uint64(len(m.Entries))
}

// Starting and stopping

var (
	nodeID            = os.Getenv("CF_NODE_ID")
	dataDirectory     = os.Getenv("CF_DATA_DIR")
	clusterName       = os.Getenv("CF_CLUSTER")
	advertisedAddress = os.Getenv("CF_ADVERTISE")
	bootID            = newRandomID()

	clusterSize       int
	electionTimeout   time.Duration
	heartbeatInterval time.Duration
)

func main() {
	describe := flag.Bool("describe", false, "print the node's name and capabilities, and exit")
	flag.Parse()
	description := object{"impl": implementationName, "protocol": protocolVersion, "caps": []string{}}
	if *describe {
		fmt.Println(encodeJSON(description))
		return
	}
	readSettings()
	exitOnRequest()

	checkStorage(os.MkdirAll(dataDirectory, 0o700))
	syncPath(filepath.Dir(dataDirectory))
	loadIdentity()
	openStorage()
	saveIdentity() // This also syncs the directory, in which openStorage may have created files.

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatalf("cannot listen on 127.0.0.1: %v", err)
	}
	if advertisedAddress == "" {
		advertisedAddress = listener.Addr().String()
	}
	description["listen"] = listener.Addr().String()
	description["node_id"] = nodeID
	fmt.Println("READY", encodeJSON(description))

	updateServer()
	for _, seed := range strings.Split(os.Getenv("CF_SEEDS"), ",") {
		keepDialing(seed)
	}
	for {
		socket, err := listener.Accept()
		if err != nil {
			log.Fatalf("cannot accept a connection: %v", err)
		}
		go serve(socket, false)
	}
}

func readSettings() {
	if required := os.Getenv("CF_CAPS"); required != "" {
		log.Printf("CF_CAPS requires %q, but this node has no capabilities; use --level raft", required)
		os.Exit(exitUnsupportedCapability)
	}
	if clusterName == "" {
		clusterName = "casty"
	}
	clusterSize = readNumber("CF_N")
	electionTimeout = time.Duration(readNumber("CF_ELECTION_MS")) * time.Millisecond
	heartbeatInterval = time.Duration(readNumber("CF_HEARTBEAT_MS")) * time.Millisecond
}

func readNumber(variable string) int {
	text := os.Getenv(variable)
	number, err := strconv.Atoi(text)
	if err != nil {
		log.Fatalf("%s must be an integer, but is %q; start this node with `conformance run`", variable, text)
	}
	return number
}

// exitOnRequest makes the process exit on SIGTERM and, if the suite asks for it, at the end of standard input.
func exitOnRequest() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	go func() {
		<-signals
		os.Exit(0)
	}()
	if os.Getenv("CF_EXIT_ON_EOF") == "1" {
		go func() {
			io.Copy(io.Discard, os.Stdin)
			os.Exit(0)
		}()
	}
}

func newRandomID() []byte {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		log.Fatalf("cannot generate a random id: %v", err)
	}
	return id
}

func encodeJSON(value any) string {
	encoded, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return string(encoded)
}

func encodeMessagePack(value any) []byte {
	var buffer bytes.Buffer
	encoder := msgpack.NewEncoder(&buffer)
	encoder.UseCompactInts(true)
	encoder.SetSortMapKeys(true) // Otherwise, entryForWire would encode the same entry differently each time.
	if err := encoder.Encode(value); err != nil {
		panic(err)
	}
	return buffer.Bytes()
}

// The member list

var (
	// clusterMutex guards identity.LockedMembers, connections and dialedAddresses.
	clusterMutex sync.Mutex
	// identity is all that the protocol layer stores. The term, the vote and the log are left to the library.
	identity struct {
		StorageID     []byte
		LockedMembers []member
	}
	connections     []*connection
	dialedAddresses = map[string]bool{}

	// serverMutex guards server and serverMembers, which are nil while the member list is incomplete.
	serverMutex   sync.RWMutex
	server        raftServer
	serverMembers []member
)

// checkStorage exits after a disk error. A node that carried on could acknowledge data that it has lost.
func checkStorage(err error) {
	if err != nil {
		log.Printf("cannot use the data directory %s: %v", dataDirectory, err)
		os.Exit(exitStorageFailed)
	}
}

func syncPath(path string) {
	file, err := os.Open(path)
	checkStorage(err)
	checkStorage(file.Sync())
	checkStorage(file.Close())
}

func loadIdentity() {
	data, err := os.ReadFile(filepath.Join(dataDirectory, "identity"))
	if errors.Is(err, fs.ErrNotExist) {
		identity.StorageID = newRandomID()
		return
	}
	checkStorage(err)
	checkStorage(msgpack.Unmarshal(data, &identity))
}

func saveIdentity() {
	path := filepath.Join(dataDirectory, "identity")
	temporaryPath := path + ".new"
	checkStorage(os.WriteFile(temporaryPath, encodeMessagePack(identity), 0o600))
	syncPath(temporaryPath)
	checkStorage(os.Rename(temporaryPath, path))
	syncPath(dataDirectory)
}

// currentMembers returns the locked member list, or else the connected servers if their number is right.
func currentMembers() []member {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	if identity.LockedMembers != nil {
		return identity.LockedMembers
	}
	members := []member{{NodeID: nodeID, StorageID: identity.StorageID}}
	for _, c := range connections {
		if !c.isClient && !containsMember(members, c.peer) {
			members = append(members, c.peer)
		}
	}
	if len(members) != clusterSize {
		return nil
	}
	sort.Slice(members, func(i, j int) bool { return members[i].NodeID < members[j].NodeID })
	return members
}

func containsMember(members []member, wanted member) bool {
	for _, m := range members {
		if m.NodeID == wanted.NodeID && bytes.Equal(m.StorageID, wanted.StorageID) {
			return true
		}
	}
	return false
}

// lockMembers fixes the member list for good. Call it before a vote or a vote request leaves the node, or the
// node could later help to form a second cluster with other servers.
func lockMembers(members []member) {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	if identity.LockedMembers == nil {
		identity.LockedMembers = members
		saveIdentity()
	}
}

// updateServer starts, stops or restarts the library if the member list has changed. A library needs its voters
// when it starts, but until the list is locked, it changes as peers connect and disconnect.
func updateServer() {
	serverMutex.RLock()
	isUpToDate := reflect.DeepEqual(currentMembers(), serverMembers)
	serverMutex.RUnlock()
	if isUpToDate {
		return
	}

	serverMutex.Lock()
	defer serverMutex.Unlock()
	if reflect.DeepEqual(currentMembers(), serverMembers) {
		return // Another connection got here first.
	}
	if server != nil {
		server.stop()
		server = nil
	}
	serverMembers = currentMembers() // The library may have locked the list while it was stopping.
	if serverMembers != nil {
		server = startServer(serverMembers)
	}
}

// entryForWire returns a log entry as peers must see it. The protocol requires the entry at index 1 to list the
// members, so the first leader's no-op is presented as that entry.
func entryForWire(members []member, index uint64, e entry) entry {
	if index == 1 && e.Kind == "noop" {
		// The cluster id must be the same whenever this entry is sent. The storage ids make it unique.
		digest := sha256.Sum256(encodeMessagePack([]any{members, e.Term}))
		e.Kind = "members"
		e.Data = encodeMessagePack(object{
			"cluster_id": digest[:16],
			"voters":     members,
			"outgoing":   []member{},
			"learners":   []member{},
			"newcomers":  []member{},
		})
	}
	if e.Data == nil {
		e.Data = []byte{} // A nil slice would be encoded as nil, which is not a valid bin.
	}
	return e
}

// Connections

type frame struct {
	frameType byte
	name      string
	message   message
}

type connection struct {
	socket     net.Conn
	outbox     chan []byte
	isOutbound bool

	// These come from the peer's hello.
	peer     member
	address  string
	isClient bool
}

var lastSeq atomic.Uint64

// nextSeq returns the seq for a new AppendEntries request, or for all vote requests of a new election.
func nextSeq() uint64 {
	return lastSeq.Add(1)
}

// sendRequest sends a request to the member with the node id `to`, and reports whether it is connected.
func sendRequest(members []member, to string, frameType byte, request object) bool {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	for _, c := range connections {
		if c.isOutbound && c.peer.NodeID == to && containsMember(members, c.peer) {
			c.send(frameType, request)
			return true
		}
	}
	return false
}

// send queues a frame. It never blocks, because one peer that does not read would then stall the whole node.
func (c *connection) send(frameType byte, fields object) {
	payload := encodeMessagePack(fields)
	encoded := []byte{frameType}
	encoded = binary.BigEndian.AppendUint16(encoded, uint16(len(nodeID)))
	encoded = append(encoded, nodeID...)
	encoded = binary.BigEndian.AppendUint32(encoded, uint32(len(payload)))
	encoded = append(encoded, payload...)
	select {
	case c.outbox <- encoded:
	default:
		c.socket.Close()
	}
}

func (c *connection) writeFrames(closed <-chan struct{}) {
	for {
		select {
		case encoded := <-c.outbox:
			if _, err := c.socket.Write(encoded); err != nil {
				return // The reader fails too, and closes the connection.
			}
		case <-closed:
			return
		}
	}
}

// readFrame reads one frame. If its type is unknown, the payload is skipped without being decoded.
func readFrame(reader io.Reader) (*frame, error) {
	var header struct {
		FrameType  byte
		NameLength uint16
	}
	if err := binary.Read(reader, binary.BigEndian, &header); err != nil {
		return nil, err
	}
	name := make([]byte, header.NameLength)
	if _, err := io.ReadFull(reader, name); err != nil {
		return nil, err
	}
	var payloadLength uint32
	if err := binary.Read(reader, binary.BigEndian, &payloadLength); err != nil {
		return nil, err
	}
	if payloadLength > maxPayloadBytes {
		return nil, fmt.Errorf("a payload has %d bytes, but the limit is %d", payloadLength, maxPayloadBytes)
	}
	payload := make([]byte, payloadLength)
	if _, err := io.ReadFull(reader, payload); err != nil {
		return nil, err
	}

	f := &frame{frameType: header.FrameType, name: string(name)}
	switch f.frameType {
	case peerList, askRequest, voteRequest, voteResponse, appendRequest, appendResponse, ping:
		if err := msgpack.Unmarshal(payload, &f.message); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// keepDialing maintains one outbound connection to an address for as long as the process runs.
func keepDialing(address string) {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	if address == "" || address == advertisedAddress || dialedAddresses[address] {
		return
	}
	dialedAddresses[address] = true
	go func() {
		for {
			if socket, err := net.Dial("tcp", address); err == nil {
				serve(socket, true)
			}
			time.Sleep(redialDelay)
		}
	}()
}

// serve handles the frames of one connection in order, until it is closed.
func serve(socket net.Conn, isOutbound bool) {
	defer socket.Close()
	c := &connection{socket: socket, isOutbound: isOutbound, outbox: make(chan []byte, maxQueuedFrames)}
	closed := make(chan struct{})
	defer close(closed)
	go c.writeFrames(closed)

	reader := bufio.NewReader(socket)
	if !c.exchangeHellos(reader) {
		return
	}
	c.register()
	if !c.isClient {
		keepDialing(c.address)
	}
	updateServer()
	for {
		f, err := readFrame(reader)
		if err != nil {
			break
		}
		c.handleFrame(f)
	}
	c.unregister()
	updateServer()
}

// exchangeHellos performs the handshake, and reports whether the peer is acceptable.
func (c *connection) exchangeHellos(reader io.Reader) bool {
	if c.isOutbound {
		c.sendHello("all")
	}
	f, err := readFrame(reader)
	if err != nil || f.frameType != peerList {
		return false
	}
	hello := f.message
	if hello.Version != protocolVersion || hello.Cluster != clusterName || f.name == nodeID {
		return false
	}
	if !c.isOutbound {
		c.sendHello(hello.Lane)
	}
	c.peer = member{NodeID: f.name, StorageID: hello.StorageID}
	c.address = hello.Address
	c.isClient = hello.IsMember != nil && !*hello.IsMember
	return true
}

func (c *connection) sendHello(lane string) {
	c.send(peerList, object{
		"version":       protocolVersion,
		"cluster":       clusterName,
		"store_id":      identity.StorageID,
		"boot_id":       bootID,
		"lane":          lane,
		"address":       advertisedAddress,
		"expected_size": clusterSize,
	})
}

// register adds the connection to `connections`, and sends its peer the list of connected nodes.
func (c *connection) register() {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	connections = append(connections, c)
	peers := [][]string{}
	isListed := map[string]bool{}
	for _, other := range connections {
		if !isListed[other.peer.NodeID] {
			isListed[other.peer.NodeID] = true
			peers = append(peers, []string{other.peer.NodeID, other.address})
		}
	}
	c.send(peerList, object{"peers": peers})
}

func (c *connection) unregister() {
	clusterMutex.Lock()
	defer clusterMutex.Unlock()
	var remaining []*connection
	for _, other := range connections {
		if other != c {
			remaining = append(remaining, other)
		}
	}
	connections = remaining
}

func (c *connection) handleFrame(f *frame) {
	m := &f.message
	if f.frameType == ping {
		if !m.Pong {
			c.send(ping, object{"id": m.ID, "pong": true})
		}
		return
	}

	updateServer()
	serverMutex.RLock()
	defer serverMutex.RUnlock()
	if f.frameType == askRequest {
		c.answerClient(m)
		return
	}
	if !containsMember(serverMembers, c.peer) {
		return
	}
	switch f.frameType {
	case voteRequest:
		c.answerVoteRequest(m)
	case appendRequest:
		c.answerAppendRequest(m)
	case voteResponse, appendResponse:
		server.handleResponse(c.peer.NodeID, f.frameType, m)
	}
}

func (c *connection) answerVoteRequest(request *message) {
	term := server.currentTerm()
	granted := false
	// The library knows nothing of member lists, and could vote for a candidate of another cluster. Nor does it
	// expect term 0, which the suite sends only to learn that all earlier requests have been answered.
	if request.Term > 0 && reflect.DeepEqual(request.Members, serverMembers) {
		term, granted = server.handleVoteRequest(c.peer.NodeID, request)
	}
	if granted {
		lockMembers(serverMembers)
	}
	c.send(voteResponse, object{
		"term":         term,
		"request_term": request.Term,
		"seq":          request.Seq,
		"vote_granted": granted,
	})
}

func (c *connection) answerAppendRequest(request *message) {
	term, success := server.handleAppendRequest(c.peer.NodeID, request)
	var matchIndex uint64
	if success {
		matchIndex = request.endIndex()
	}
	c.send(appendResponse, object{
		"term":         term,
		"request_term": request.Term,
		"seq":          request.Seq,
		"success":      success,
		"match_index":  matchIndex,
	})
}

// Clients

func (c *connection) answerClient(request *message) {
	reply := func(answer object) {
		c.send(askResponse, object{"id": request.ID, "value": answer})
	}
	if server == nil {
		reply(errorAnswer("not_leader", ""))
		return
	}
	server.submit(request.Command, reply)
}

// errorAnswer returns the answer to a command that has no result. The code is "not_leader" if the command was
// never appended, and "uncertain" if it may still commit. The leader's node id is empty if it is unknown.
func errorAnswer(code string, leader string) object {
	answer := object{"ok": false, "code": code, "definite": code != "uncertain", "leader": nil, "text": code}
	if leader != "" {
		answer["leader"] = leader
	}
	return answer
}

// dictionary is the replicated state machine. Its values are of type int64 or string.
type dictionary map[string]any

// apply executes a committed command, and returns the answer for its client. An invalid command has no effect.
func (d dictionary) apply(data []byte, index uint64, term uint64) object {
	var command object
	decoder := msgpack.NewDecoder(bytes.NewReader(data))
	decoder.UseLooseInterfaceDecoding(true)
	var result any
	if err := decoder.Decode(&command); err == nil {
		result = d.execute(command)
	}
	return object{"ok": true, "value": result, "index": index, "term": term}
}

func (d dictionary) execute(command object) any {
	key, _ := command["key"].(string)
	value := normalizeInteger(command["value"])
	oldValue, existed := d[key]
	switch command["op"] {
	case "get":
		return oldValue
	case "put":
		d[key] = value
	case "delete":
		delete(d, key)
		return existed
	case "incr":
		number, _ := oldValue.(int64)
		increment, _ := value.(int64)
		d[key] = number + increment
		return d[key]
	case "append":
		text, _ := oldValue.(string)
		suffix, _ := value.(string)
		d[key] = text + suffix
		return len(text) + len(suffix)
	case "cas":
		matches := oldValue == normalizeInteger(command["expect"])
		if matches {
			d[key] = value
		}
		return matches
	}
	return nil
}

// normalizeInteger converts a uint64 to an int64, so that equal numbers compare equal in any encoding.
func normalizeInteger(value any) any {
	if number, isUnsigned := value.(uint64); isUnsigned {
		return int64(number)
	}
	return value
}
