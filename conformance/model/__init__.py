"""Model-based testing: sends random events to one node and checks each response against a model.

The model is pure code. Read it in this order, next to `spec/raft.md`:

1. `basics`: logs, configurations and quorums
2. `server`: followers, voters and candidates
3. `leader`: what a leader may send and commit
4. `machine`: `$kv`, the store and the content of a snapshot
5. `clients`: what a client may be told

The rest drives a process. `plan` draws steps and shrinks them. `world` invents leaders and their logs.
`stage` has the process and its peers, and `trial` gives their messages to the model. The steps are in `steps`.
`search` runs one plan after the other.

Hypothesis is not used. It requires that the same choices lead to the same state, and reports anything else as a
flaky test. Real processes differ in each run. Its shrinker also expects hundreds of cheap attempts, but each
attempt here starts a process. And the suite needs no further package this way.
"""
