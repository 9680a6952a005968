"""The conformance cases, in one package per group, and the steps that they share in `common`.

A case's docstring is shown to users: a title, then its `given`, `when`, `expect`, `why` and optional `hint`.
Unless a case says otherwise, n1 is the node under test, and the suite plays the other nodes. A pair such as (3,
2) is the log entry with index 3 and term 2. A fresh server has not yet joined a cluster. An ask is a message to
an actor that expects a reply, and names that start with `$` are built-in actors.

A simulated peer answers as a correct server would, unless its lie is the subject of the case. Casty tolerates
many lies that another correct design does not, so follow these rules even if Casty passes without them:

- Answer from the peer's own log: call `Peer.follow`, or set `Peer.follows_leader`. Do not accept a request that
  leaves a gap, and do not reject what the peer has accepted, unless the peer has restarted since.
- A node may take only the first response to a request. A second one may repeat or extend a success, but the
  verdict must not depend on the node reading it.
- Withhold a response only if the case is about a late response, because a leader may wait for each one.
- The next request is not always the next event. It may be a retry, or a heartbeat that is sent apart from the
  entries. Select a request by its term or its entries.
"""

from importlib import import_module
from pkgutil import walk_packages

from conformance.case import CATALOGUE, GROUPS, Case


def load() -> dict[str, Case]:
    """Import every module of this package, and return all cases by id, sorted by group and number."""
    for module in walk_packages(__path__, f"{__name__}."):
        import_module(module.name)
    order = list(GROUPS)
    return dict(sorted(CATALOGUE.items(), key=lambda item: (order.index(item[0][0]), item[0][2:])))
