"""Article actors with secondary indexes, and a librarian actor that checks the indexes against them.

The set of article keys is fixed. Within one transaction, the librarian can therefore ask every article for its
state, and compute what each index must contain without using any of Casty's index code.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

import casty
from casty import ActorFailedError, ApplicationError, DuplicateError, Query, ReplicatedActor, ReplicatedContext

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

ARTICLE = "article"
LIBRARIAN = "librarian"

HOT_KEYS = ("", "a", "a/b", "ab", "m", "z", "é")
"""The keys of the articles that the workload edits. They sort before, among and after `COLD_KEYS`."""
COLD_KEYS = tuple(f"{letter}-cold" for letter in "bcdefghnopqrst")
"""The keys of the articles that are written once, so that only a build can add them to a new index."""
KEYS = HOT_KEYS + COLD_KEYS

SLUGS = ("s", "s1", "s10", "s2", "s3", "s4", "t", "t\0", "u", "v")
TAGS = ("go", "py", "py\0", "pypy")
BAD_SCORE = 13
"""The score for which the index of tags raises an exception."""
POINTS_PER_SCORE = 10
MARKER = "INDEXED:"
"""The prefix of the first value in each entry. No article stores it, so it identifies index data in a store."""

METHOD_SECONDS = 0.004
"""The virtual time that an index method takes for a cold article, so that a build overlaps with other work."""

NO_SLUG_INDEX = "no slug index"
NO_TAG_INDEX = "no tag index"
SHARED_SLUGS = "shared slugs"
"""The feature that declares `by_slug` as an ordinary index, rather than a unique one."""
POINTS = "points"
"""The feature that migrates `score` to `points`, and replaces the index `by_tag` with `by_tag_and_points`."""

type Row = tuple[Any, ...]
type States = Mapping[str, State]


@dataclass(frozen=True)
class State:
    """The indexed attributes of an article. The defaults describe an article that does not exist."""

    slug: str = ""
    tags: tuple[str, ...] = ()
    score: int = 0


@dataclass(frozen=True)
class Edit:
    """A message that replaces the state of the article `key`, or deletes the article if `state` is None."""

    key: str
    state: State | None
    nested: tuple[Edit, ...] = ()
    """The edits that the article sends to other articles, in the same transaction, before applying its own."""
    is_rejected: bool = False
    """Whether the article raises `RejectedError` afterward, which must roll back the nested edits too."""
    padding: int = 0


@dataclass(frozen=True)
class Look(Query[State]):
    """A query for an article's state."""


@dataclass(frozen=True)
class Review:
    """A message that makes the `Librarian` actor apply `edits`, and check the indexes before and after each."""

    edits: tuple[Edit, ...]
    seed: int
    """The seed from which the audits draw their ranges and pages."""


@dataclass(frozen=True)
class ReviewLater:
    """A message that makes the `Librarian` actor check the indexes in a later transaction.

    It sends itself a `Review` without edits, with `send_after` if `uses_timer` is true, and otherwise with
    `send`.
    """

    seed: int
    uses_timer: bool


@dataclass(frozen=True)
class Audit(Query[bool]):
    """A query that audits the indexes. The reply is False if the librarian caught an error while reading."""

    seed: int


@dataclass(frozen=True)
class Census(Query[dict[str, State]]):
    """A query for the states of all articles, which reads no index."""


@dataclass(frozen=True)
class Listing(Query[list[Row]]):
    """A query for all entries of one index. Answering it calls no article."""

    index: str


class RejectedError(ApplicationError):
    """The error that an article raises for an edit with `is_rejected` set."""


class BadScoreError(Exception):
    """The error that an index method raises for `BAD_SCORE`."""


def address_of(key: str) -> str:
    return f"{ARTICLE}/{key}" if key else ARTICLE


# ---------------------------------------------------------------------------------------------------- the model


def index_names(features: Collection[str]) -> list[str]:
    """Return the names of the article indexes that exist, given an application version's feature flags."""
    names: list[str] = []
    if NO_SLUG_INDEX not in features:
        names.append("by_slug")
    if NO_TAG_INDEX not in features:
        names.append("by_tag_and_points" if POINTS in features else "by_tag")
    return names


def constraints(features: Collection[str]) -> list[str]:
    """Return the names of the indexes that can reject an edit, given an application version's feature flags."""
    return [name for name in index_names(features) if name != "by_slug" or SHARED_SLUGS not in features]


def expected_rows(index: str, states: States) -> list[Row]:
    """Return the sorted entries that an index must have, each with its article's key."""
    if index == "by_slug":
        return sorted((MARKER + state.slug, key) for key, state in states.items() if state.slug)
    scale = POINTS_PER_SCORE if index == "by_tag_and_points" else 1
    return sorted(
        {(MARKER + tag, scale * state.score, key) for key, state in states.items() for tag in state.tags}
    )


def invalid_articles(index: str, states: States) -> list[str]:
    """Return the keys of the articles that prevent an index from being complete."""
    if index == "by_slug":
        owners = Counter(state.slug for state in states.values())
        return [key for key, state in states.items() if state.slug and owners[state.slug] > 1]
    return [key for key, state in states.items() if state.score == BAD_SCORE]


def after_edit(states: States, edit: Edit) -> States:
    """Return the states of all articles after an edit has succeeded."""
    for nested in edit.nested:
        states = after_edit(states, nested)
    return {**states, edit.key: edit.state or State()}


def expected_error(states: States, edit: Edit, indexes: Collection[str]) -> tuple[type[Exception], ...]:
    """Return the errors with which an edit may fail while `indexes` are complete, or () if it must succeed."""
    for nested in edit.nested:
        if errors := expected_error(states, nested, indexes):
            return errors
        states = after_edit(states, nested)
    if edit.is_rejected:
        return (RejectedError,)
    states = {**states, edit.key: edit.state or State()}
    violated = [index for index in indexes if invalid_articles(index, states)]
    return tuple(DuplicateError if index == "by_slug" else ActorFailedError for index in violated)


# --------------------------------------------------------------------------------------------------- the actors


class Article(ReplicatedActor[Edit | Look]):
    """An article without indexes. `add_articles` creates a subclass for each application version."""

    node: Node
    score_attribute = "score"
    scale = 1

    def __init__(self) -> None:
        self.slug = ""
        self.tags: list[str] = []
        self.body = ""
        setattr(self, self.score_attribute, 0)

    @property
    def stored_score(self) -> int:
        score: int = getattr(self, self.score_attribute)
        return score

    async def receive(self, msg: Edit | Look, ctx: ReplicatedContext[Edit | Look]) -> None:
        if isinstance(msg, Look):
            ctx.reply(State(self.slug, tuple(self.tags), self.stored_score // self.scale))
            return
        for nested in msg.nested:
            await ctx.ref(address_of(nested.key)).ask(nested)
        if msg.state is None:
            ctx.stop()
        else:
            self.slug = msg.state.slug
            self.tags[:] = msg.state.tags
            self.body = "x" * msg.padding
            setattr(self, self.score_attribute, msg.state.score * self.scale)
        if msg.is_rejected:
            raise RejectedError

    def slug_entries(self) -> list[tuple[str]]:
        self._simulate_work()
        return [(MARKER + self.slug,)] if self.slug else []

    def tag_entries(self) -> list[tuple[str, int]]:
        self._simulate_work()
        if self.stored_score == BAD_SCORE * self.scale:
            raise BadScoreError
        return [(MARKER + tag, self.stored_score) for tag in self.tags]

    def _simulate_work(self) -> None:
        if self.slug in COLD_KEYS:
            self.node.world.counts["index calls for cold articles"] += 1
            self.node.process.loop.work(METHOD_SECONDS)


def by_slug(self: Article) -> list[tuple[str]]:
    return self.slug_entries()


def by_tag(self: Article) -> list[tuple[str, int]]:
    return self.tag_entries()


def by_tag_and_points(self: Article) -> list[tuple[str, int]]:
    return self.tag_entries()


def _migrate_to_points(stored: dict[str, Any]) -> dict[str, Any]:
    if "score" in stored:
        stored["points"] = stored.pop("score") * POINTS_PER_SCORE
    return stored


type LibrarianMessage = Review | ReviewLater | Audit | Census | Listing


class Librarian(ReplicatedActor[LibrarianMessage]):
    """A stateless actor that edits articles, reads their indexes, and reports any difference as a violation."""

    node: Node
    indexes: Mapping[str, Any]
    """The indexes that this version declares, by name."""

    async def receive(self, msg: LibrarianMessage, ctx: ReplicatedContext[LibrarianMessage]) -> None:
        match msg:
            case Census():
                ctx.reply(await self._read_all_articles())
            case Listing(index):
                ctx.reply(ctx.index(ARTICLE, self.indexes[index]).page(1000))
            case Audit(seed):
                ctx.reply(await self._review((), Random(seed)))
            case Review(edits, seed):
                ctx.reply(await self._review(edits, Random(seed)))
            case ReviewLater(seed, uses_timer=True):
                ctx.send_after(0.2, Review((), seed))
            case ReviewLater(seed):
                await ctx.self_ref.send(Review((), seed))

    async def _read_all_articles(self) -> dict[str, State]:
        return {key: await self.context.ref(address_of(key)).ask(Look()) for key in KEYS}

    async def _review(self, edits: Iterable[Edit], rng: Random) -> bool:
        """Audit the indexes before and after each edit. Return False if one of them is unreadable."""
        counts = self.node.world.counts
        try:
            for index in self.indexes.values():
                len(self.context.index(ARTICLE, index))
        except Exception:  # the transaction must abort even though the error is caught
            counts["reads of incomplete indexes"] += 1
            return False
        states: States = await self._read_all_articles()
        self._audit(states, rng)
        for edit in edits:
            states = await self._edit(states, edit)
            self._audit(states, rng)
        if edits:
            self._expect(
                "a failed edit changes nothing", "the articles", await self._read_all_articles(), states
            )
        return True

    async def _edit(self, states: States, edit: Edit) -> States:
        """Apply an edit, check its outcome against the model, and return the new states."""
        world = self.node.world
        errors = expected_error(states, edit, constraints(self.node.features))
        try:
            await self.context.ref(address_of(edit.key)).ask(edit)
        except (DuplicateError, RejectedError, ActorFailedError) as error:
            world.counts[f"reviewed edit: {type(error).__name__}"] += 1
            if not isinstance(error, errors):
                world.violate("a valid edit succeeds", f"{edit} raised {error!r} in {states}")
            return states
        world.counts["reviewed edit: done"] += 1
        if errors:
            world.violate("an edit that violates an index fails", f"{edit} succeeded in {states}")
        return after_edit(states, edit)

    def _audit(self, states: States, rng: Random) -> None:
        """Compare each index, and a random selection from it, with the entries that `states` imply."""
        for name in constraints(self.node.features):
            self._expect(
                "a readable index has no duplicate or failing actor", name, invalid_articles(name, states), []
            )
        for name, index in self.indexes.items():
            self.node.world.counts["indexes audited"] += 1
            entries = self.context.index(ARTICLE, index)
            rows = expected_rows(name, states)
            self._expect("a readable index matches its actors", name, entries.page(1000), rows)
            values: list[Any] = [MARKER + each for each in (SLUGS if name == "by_slug" else TAGS)]
            if name != "by_slug" and rng.random() < 0.5:
                tag = rng.choice(values)
                entries = entries.where(tag)
                rows = [row[1:] for row in rows if row[0] == tag]
                values = [0, *(row[0] for row in rows)]
            if rng.random() < 0.5:
                start = rng.choice([None, *values])
                stop = rng.choice([None, *values])
                entries = entries.range(start, stop)
                rows = [row for row in rows if start is None or start <= row[0]]
                rows = [row for row in rows if stop is None or row[0] < stop]
            self._audit_pages(name, entries, rows, rng)

    def _audit_pages(self, name: str, entries: Any, rows: list[Row], rng: Random) -> None:
        """Check that `len` and `page`, with offsets and with cursors, agree with the expected `rows`."""
        self._expect("an index counts its entries", name, len(entries), len(rows))
        reverse = rng.random() < 0.5
        rows = rows[::-1] if reverse else rows
        limit = rng.randint(1, 8)
        offset = rng.randint(0, len(rows) + 1)
        page: Callable[..., list[Row]] = partial(entries.page, limit, reverse=reverse)
        self._expect("an offset skips entries", name, page(offset=offset), rows[offset : offset + limit])
        for position in range(0, len(rows), limit):
            skipped = rng.choice((0, 0, 2))
            found = page(after=rows[position], offset=skipped)
            self._expect("a cursor continues a page", name, found, rows[position + 1 + skipped :][:limit])

    def _expect(self, guarantee: str, subject: str, found: object, expected: object) -> None:
        if found != expected:
            self.node.world.violate(guarantee, f"{subject} on {self.node.name}: {found}; expected {expected}")


def add_articles(system: casty.DistributedActorSystem, node: Node) -> None:
    """Register the message types and, on a member, the version of the actors that `node.features` selects."""
    for kind in (State, Edit, Look, Review, ReviewLater, Audit, Census, Listing):
        system.register_type(kind)
    if not node.is_member:
        return
    declared: dict[str, Any] = {
        "by_slug": casty.index(by_slug) if SHARED_SLUGS in node.features else casty.unique_index(by_slug),
        "by_tag": casty.index(by_tag),
        "by_tag_and_points": casty.index(by_tag_and_points),
    }
    indexes = {name: declared[name] for name in index_names(node.features)}
    members = {"node": node, **indexes}
    if POINTS in node.features:
        members["score_attribute"] = "points"
        members["scale"] = POINTS_PER_SCORE
        members["migrate"] = staticmethod(_migrate_to_points)
    system.replicate(ARTICLE, type("Article", (Article,), members))
    system.replicate(LIBRARIAN, type("Librarian", (Librarian,), {"node": node, "indexes": frozendict(indexes)}))
