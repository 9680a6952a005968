"""The `tpcc` group: an order-entry workload derived from TPC-C, on Casty and on PostgreSQL.

Clause numbers refer to the TPC-C specification, revision 5.11. The manual's `reference/performance.md` lists
the differences from it.

- `model` defines the rows, transactions and replies, and `generator` produces them from a fixed seed.
- `actors` implements the transactions on Casty, and `sql` on PostgreSQL.
- `workload` loads and drives one system, inside its worker process.
- `checks` has the consistency conditions, and the digests by which systems are compared.
- `group` starts the workers, compares their replies, times them, and finally audits their data.

Only `actors` and `group` import Casty, which PostgreSQL's virtual environment lacks.
"""
