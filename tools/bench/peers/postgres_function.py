"""The benchmark adapter for PostgreSQL with each transfer in a stored function, which takes one round trip."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Final

from bench.peers import postgres
from bench.peers.postgres import ACCOUNTS, AUDIT, CREDIT, DEBIT, POST, connections, fetch, running
from bench.shop import Transfers
from bench.tpcc.workload import OrderEntry
from bench.worker import Options

SIDE: Final = "(int, text, int, int, timestamptz) returns void language plpgsql"
FUNCTIONS: Final = f"""
    create function debit {SIDE} as $$ declare rest bigint; begin {DEBIT} into strict rest; end $$;
    create function credit {SIDE} as $$ begin {CREDIT}; end $$;
    create function transfer {SIDE} as $$ begin
        {POST};
        if $1 < $3 then perform debit($1, $2, $3, $4, $5); end if;
        perform credit($3, $2, $1, -$4, $5);
        if $1 > $3 then perform debit($1, $2, $3, $4, $5); end if;
    end $$
"""


@asynccontextmanager
async def transfers(options: Options) -> AsyncIterator[Transfers]:
    async with running(f"{ACCOUNTS}; {FUNCTIONS}", options) as servers, connections(servers) as free:

        async def transfer(name: str, source: int, target: int, cents: int) -> None:
            await fetch(
                free, "select transfer($1, $2, $3, $4, $5)", source, name, target, -cents, datetime.now(UTC)
            )

        yield Transfers(transfer, partial(fetch, free, AUDIT), servers.roles)


def tpcc(options: Options) -> AbstractAsyncContextManager[OrderEntry]:
    return postgres.tpcc(options, use_functions=True)
