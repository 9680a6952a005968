"""The benchmark adapter for SQLAlchemy's ORM, on the same database as the adapter for sqlite3."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any

from sqlalchemy import Column, ForeignKey, Integer, Text, create_engine, orm, select

from bench.articles import PAGE_SIZE, TRANSACTION_SIZE, Blog, Draft, Profile, Summary
from bench.peers.sqlite import columns_of, create_database, summary_of
from bench.worker import Options


class Base(orm.DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id = Column(Integer, primary_key=True)
    name = Column(Text)
    bio = Column(Text)


class Article(Base):
    __tablename__ = "articles"
    number = Column(Integer, primary_key=True)
    author = Column(ForeignKey("users.id"))
    title = Column(Text)
    description = Column(Text)
    tags = Column(Text)
    created = Column(Text)
    likes = Column(Integer)
    body = Column(Text)
    user = orm.relationship(User)

    def summarize(self, profile: Profile | None = None) -> Summary:
        row = (self.number, self.author, self.title, self.description, self.tags, self.created, self.likes)
        return summary_of(row, profile)


class OrmStore:
    """The blog benchmark's `Store` on SQLAlchemy's ORM, with a synchronous `Session` for each call.

    A page of articles is loaded with its authors in one query.
    """

    def __init__(self, engine: Any) -> None:
        self._sessions = orm.sessionmaker(engine)
        with_authors = select(Article).options(orm.joinedload(Article.user))
        self._newest = with_authors.order_by(Article.number.desc()).limit(PAGE_SIZE)

    async def publish(self, drafts: Sequence[Draft]) -> None:
        with self._sessions.begin() as session:
            session.add_all([Article(**columns_of(draft)) for draft in drafts])

    def _like(self, first: int, count: int) -> int:
        with self._sessions.begin() as session:
            # Load all articles first, because each `get` would otherwise flush the previous change.
            articles = [session.get(Article, number) for number in range(first, first + count)]
            for article in articles:
                article.likes += 1
            return sum(article.likes for article in articles)

    async def like(self, number: int) -> int:
        return self._like(number, 1)

    async def summary(self, number: int) -> Summary:
        with self._sessions.begin() as session:
            article: Article = session.get(Article, number)
            return article.summarize()

    async def like_many(self, first: int) -> int:
        return self._like(first, TRANSACTION_SIZE)

    async def count_likes(self, first: int) -> int:
        with self._sessions.begin() as session:
            return sum(session.get(Article, number).likes for number in range(first, first + TRANSACTION_SIZE))

    async def page(self, below: int) -> list[Summary]:
        with self._sessions.begin() as session:
            articles = session.scalars(self._newest.where(Article.number < below))
            return [article.summarize(Profile(article.user.name, article.user.bio)) for article in articles]


@asynccontextmanager
async def embedded(options: Options) -> AsyncIterator[Blog]:
    with tempfile.TemporaryDirectory() as directory, closing(create_database(directory)) as connection:
        engine = create_engine(f"sqlite:///{directory}/blog.db", creator=lambda: connection)
        yield await Blog.filled(OrmStore(engine))
