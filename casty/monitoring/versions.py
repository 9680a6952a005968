"""Says which version of the apply callback is in force, and which members hold a higher one back. Pure."""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass

from casty.monitoring.json_output import VersionSummary
from casty.node.status import NodeStatus


@dataclass(frozen=True, slots=True)
class VersionReport:
    """The versions of the members' apply callbacks."""

    in_force: int
    """The highest version in the log, which the callback sees as `at.version`."""
    members: Mapping[str, int | None]
    """The version of each member, or None if the leader has not heard from it."""

    @property
    def highest(self) -> int:
        return max([self.in_force, *(version or 0 for version in self.members.values())])

    @property
    def upcoming(self) -> int:
        """The version that the next command will have."""
        return max(self.in_force, min((version or 0 for version in self.members.values()), default=0))

    @property
    def held_back_by(self) -> list[str]:
        """The ids of the members that keep the highest version from taking effect."""
        if self.highest == self.in_force:
            return []
        return [node_id for node_id, version in self.members.items() if (version or 0) < self.highest]

    def lines(self, silent: Container[str]) -> Iterator[str]:
        """Yield the sentences for `casty status`. `silent` holds the ids of the members that do not answer."""
        text = f"Version {self.in_force} of the apply callback is in force."
        if self.upcoming > self.in_force:
            text += f" Version {self.upcoming} takes effect with the next command."
        yield text
        if held := [self._describe(node_id, is_silent=node_id in silent) for node_id in self.held_back_by]:
            yield f"Version {self.highest} is held back by {', '.join(held)}."

    def _describe(self, node_id: str, *, is_silent: bool) -> str:
        version = self.members[node_id]
        known = "version unknown" if version is None else f"version {version}"
        return f"{node_id} ({known}, does not answer)" if is_silent else f"{node_id} ({known})"

    def as_json(self) -> VersionSummary:
        return {"in_force": self.in_force, "members": dict(self.members), "held_back_by": self.held_back_by}


def summarize_versions(statuses: Mapping[str, NodeStatus | None], leader: str | None) -> VersionReport | None:
    """Combine the statuses of all members, by node id. Return None if the cluster uses no versions."""
    sections = {name: each["versions"] for name, each in statuses.items() if each and "versions" in each}
    if not sections:
        return None
    # Only the leader's knowledge decides. After a restart, it may not know a member that the others remember.
    known = (sections.get(leader or "") or next(iter(sections.values())))["members"]
    report = VersionReport(
        max(section["in_force"] for section in sections.values()),
        {node_id: known.get(node_id) for node_id in statuses},
    )
    return report if report.highest else None
