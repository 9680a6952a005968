"""Model-based testing: send random events to one node, and check each of its messages against a model of Raft.

The model does no I/O. Read its modules in this order, next to `spec/raft.md`:

1. `basics`: logs, configurations and quorums
2. `server`: the behavior of followers, voters and candidates
3. `leader`: what a leader may send and commit
4. `machine`: the state that a log produces, and the contents of a snapshot
5. `clients`: the responses that a client may receive

The other modules drive the node under test. A *trial* starts a new node and runs one *plan*, which is a list of
random *steps* such as "a leader sends entries" or "the power fails".

- `plan` generates plans, and shrinks those that fail.
- `cluster` starts the node and connects the simulated peers to it.
- `cluster_history` makes up the other leaders and their logs.
- `follower` answers the node's requests while it is the leader.
- `trial` passes the node's messages to the model.
- `steps` implements each kind of step.
- `search` runs trials until one fails or the budget is spent.

A *basic* trial, as at the level `raft`, takes the same kinds of step, but holds the node only to the Raft
paper. Other trials start an election with TIMEOUT_NOW, and read a leader's log through a learner. A basic trial
can rely on neither, so it lets the node's timer expire, and learns the log from the requests to followers.

Some bugs need a sequence of events that random steps rarely produce. A *situation* is a step that sets up such
a sequence itself. A search begins with its situations, and does not pass until it has reached each of them.

We do not use Hypothesis. It requires the same choices to lead to the same state and reports anything else as a
flaky test, but a real process behaves differently in each run. Its shrinker also expects hundreds of cheap
attempts, whereas each attempt here starts a process.
"""
