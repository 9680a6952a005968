"""The life cycle of secondary indexes: the leader creates, builds, repairs and drops them.

An index *covers* the actors whose entries it already holds. A *build* visits the actors of a type in key order,
and extends the coverage one actor at a time. It is *stuck* while it cannot compute or store an actor's entries.

An index is complete or unreadable, never stale (ACTOR-118). Three rules ensure this:

- Every write to an actor that an index covers updates the actor's entries in the same batch. Transactions do so
  in `casty.replicated.execution.indexing`, and repairs and migrations in `Indexes.add_changes`.
- A leader that cannot compute the entries refuses the write, or drops the index or restarts its build first.
- Only an index that covers all actors can be read.

`majority`, `plan` and `status` make the decisions, and are pure. `evaluator` runs the application's methods,
and `manager` applies the results.
"""
