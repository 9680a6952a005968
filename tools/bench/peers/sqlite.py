"""The benchmark adapter for the standard library's sqlite3, which syncs each commit as Casty does."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from datetime import datetime
from typing import Any, Final

from bench.articles import PAGE_SIZE, TRANSACTION_SIZE, USERS, Blog, Draft, Profile, Summary, profile_of
from bench.worker import Options

SCHEMA: Final = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, bio TEXT);
    CREATE TABLE articles (
        number INTEGER PRIMARY KEY, author INTEGER, title TEXT, description TEXT, tags TEXT, created TEXT,
        likes INTEGER, body TEXT
    );
"""
INSERT: Final = (
    "INSERT INTO articles VALUES (:number, :author, :title, :description, :tags, :created, :likes, :body)"
)
LIKE: Final = "UPDATE articles SET likes = likes + 1 WHERE number = ? RETURNING likes"
LIKES: Final = "SELECT likes FROM articles WHERE number = ?"
SUMMARY: Final = (
    "SELECT number, author, title, description, tags, created, likes FROM articles WHERE number = ?"
)
PAGE: Final = """
    SELECT number, author, title, description, tags, created, likes, name, bio
    FROM articles JOIN users ON users.id = author
    WHERE number < ? ORDER BY number DESC LIMIT ?
"""


def create_database(directory: str) -> sqlite3.Connection:
    """Create a database with the users and no articles, and return a connection to it."""
    connection = sqlite3.connect(f"{directory}/blog.db")
    connection.executescript(SCHEMA)
    with connection:
        for user in range(USERS):
            profile = profile_of(user)
            connection.execute("INSERT INTO users VALUES (?, ?, ?)", (user, profile.name, profile.bio))
    return connection


def columns_of(draft: Draft) -> dict[str, object]:
    """Return the row of a new article, by column name."""
    return vars(draft) | {"tags": " ".join(draft.tags), "created": draft.created.isoformat(), "likes": 0}


def summary_of(row: Sequence[Any], profile: Profile | None = None) -> Summary:
    """Return the article `Summary` for a row with the columns of the `SUMMARY` query."""
    number, author, title, description, tags, created, likes = row
    return Summary(
        number, author, title, description, tuple(tags.split()), datetime.fromisoformat(created), likes, profile
    )


class SqliteStore:
    """The blog benchmark's `Store` on sqlite3.

    It blocks the event loop, which costs less CPU time than a thread. Concurrent writes thus commit one by one.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    def _integer(self, statement: str, number: int) -> int:
        value: int = self._connection.execute(statement, (number,)).fetchall()[0][0]
        return value

    async def publish(self, drafts: Sequence[Draft]) -> None:
        with self._connection:
            self._connection.executemany(INSERT, map(columns_of, drafts))

    async def like(self, number: int) -> int:
        with self._connection:
            return self._integer(LIKE, number)

    async def summary(self, number: int) -> Summary:
        return summary_of(self._connection.execute(SUMMARY, (number,)).fetchone())

    async def like_many(self, first: int) -> int:
        with self._connection:
            return sum(self._integer(LIKE, number) for number in range(first, first + TRANSACTION_SIZE))

    async def count_likes(self, first: int) -> int:
        with self._connection:
            self._connection.execute("BEGIN")
            return sum(self._integer(LIKES, number) for number in range(first, first + TRANSACTION_SIZE))

    async def page(self, below: int) -> list[Summary]:
        rows = self._connection.execute(PAGE, (below, PAGE_SIZE))
        return [summary_of(row[:-2], Profile(*row[-2:])) for row in rows]


@asynccontextmanager
async def embedded(options: Options) -> AsyncIterator[Blog]:
    with tempfile.TemporaryDirectory() as directory, closing(create_database(directory)) as connection:
        yield await Blog.filled(SqliteStore(connection))
