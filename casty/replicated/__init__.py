"""Replicated actors. The leader runs them, and the log holds only their writes.

- What users write: `actor`, `table`.
- One message on stored bytes: `actor_class`, `attribute_types`, `table_keys`, `transaction`,
  `executor`, `layout`.
- What every member has: `store`, `clock`, `scheduler`, `callers`, `reads`, `observers`, `service`.
- What the leader does: `leader`, `pending`, `sessions`, `messages`, `timers`, `outbox`, `deliveries`,
  `deploys`.
- What a client does: `refs`, `session_client`, `sender`, `sends`; `requests` has its frames.
- Leases: `lease_actor`, `lease_expiry`, `leases`, `lease_times`.

`replicas` creates the parts of one member.
"""
