"""The file `met`, which lists the members of existing clusters that a new member has met (spec FORM-16).

It holds a JSON object that maps the cluster's name to pairs of a node id and an address. A node that is
restarted under another cluster name therefore starts afresh.
"""

import json
from pathlib import Path
from typing import Final

from casty.base import platform
from casty.base.disk import Disk
from casty.base.logs import logger_of
from casty.network.joining import MetMember
from casty.storage.directory import UnfinishedFile

logger = logger_of(__name__)

FILE: Final = "met"
TEMPORARY_FILE: Final = "met.new"


def read(directory: Path, cluster: str) -> frozenset[MetMember]:
    """Return the members that were met under this cluster name."""
    path = directory / FILE
    try:
        pairs = json.loads((platform.current().disk or Disk()).read(path)).get(cluster, ())
        return frozenset(MetMember(str(node_id), str(address)) for node_id, address in pairs)
    except FileNotFoundError:
        return frozenset()
    except OSError, ValueError, TypeError, AttributeError:
        # The file exists only if a member was met. To ignore it could create a second cluster.
        return frozenset({MetMember(f"the members (listed in {path}, which is unreadable)", "")})


def write(directory: Path, cluster: str, met: frozenset[MetMember]) -> None:
    """Replace the file atomically and durably. A failure is only logged, since the process still remembers.

    This blocks the event loop, so that a power cut cannot undo what the node has acted on. It happens only
    while the node has no cluster to serve.
    """
    disk = platform.current().disk or Disk()
    try:
        file = UnfinishedFile(disk, directory / TEMPORARY_FILE)
        try:
            file.write(json.dumps({cluster: sorted(met)}).encode(), 0)
            file.finish()
        finally:
            file.discard()
        disk.rename(file.path, directory / FILE)
        disk.sync_directory(directory)
    except OSError as error:
        text = "cannot write %s: %s; restart this node only with join_only, or it may form a second cluster"
        logger.warning(text, directory / FILE, error)
