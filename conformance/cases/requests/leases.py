"""Cases for leases (LEASE-*)."""

import time
from typing import Final

from conformance.case import case
from conformance.cases.common.leases import (
    HOUR_MS,
    LEASE,
    NEXT_BOOT_ID,
    STORE_ID,
    acquire_message,
    expect_renewal,
    expect_token,
)
from conformance.cases.common.sessions import CAPS, expect_response, ok, open_session, session_message
from conformance.cases.common.steps import start_single_node
from conformance.cases.requests.replicated_store import observe
from conformance.harness.env import CaseEnv
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.value import pack

LOOK: Final = (LEASE, pack(["look"]), None)


@case("Q-80", "LEASE-1", "LEASE-4", capabilities=CAPS)
async def lease_has_one_holder(env: CaseEnv) -> None:
    """Only the holder's next boot can take over a held lease, and each holder gets a higher fencing token.

    given: n1 leads a single-node cluster, and a client has acquired a lease
    when: a node with a different storage id tries to acquire it with its token. The holder's next boot
        tries without the token, then with it. Both tokens are renewed and released. Then the client
        requests the lease for more than an hour, and for exactly an hour
    expect: the first two attempts return 0, and the third a higher token. Only the new token can be renewed and
        released. The request for more than an hour fails, and the one for an hour gets a still higher token
    why: two holders would act at the same time, and an external service could not tell which is newer
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    index = (await client.kv("put", "k", value=1))["index"]
    old = await expect_token(session, 1, acquire_message(), above=index - 1)
    await session.expect(
        ok(0), session_message(2, acquire_message(old, store=bytes(16), boot=NEXT_BOOT_ID), to=LEASE)
    )
    await session.expect(ok(0), session_message(3, acquire_message(boot=NEXT_BOOT_ID), to=LEASE))
    new = await expect_token(session, 4, acquire_message(old, boot=NEXT_BOOT_ID), above=old)
    await expect_renewal(client, old, succeeds=False)
    await expect_renewal(client, new, succeeds=True)
    await session.expect(ok(False), session_message(5, ["release", old], to=LEASE))
    expect_response(await client.request("query", *LOOK), ok([new, "web", STORE_ID, NEXT_BOOT_ID]), "look")
    await session.expect(ok(True), session_message(6, ["release", new], to=LEASE))
    expect_response(await client.request("query", *LOOK), ok(None), "look")
    await session.expect("failed", session_message(7, acquire_message(millis=HOUR_MS + 1), to=LEASE))
    await expect_token(session, 8, acquire_message(), above=new)


@case("Q-81", "LEASE-3", "LEASE-4", capabilities=CAPS)
async def lease_expires_only_after_its_duration(env: CaseEnv) -> None:
    """The leader expires a lease 5/4 of its duration after the last renewal, and no earlier.

    given: n1 leads a single-node cluster, and a client has acquired a lease for 800 ms
    when: the client asks the lease to expire. It renews it after 400 ms, and then observes it
    expect: the client's request to expire the lease fails. The lease becomes free no earlier than 1,000 ms
        after the renewal was sent
    why: a free lease can be acquired immediately, so the previous holder must have stopped by then
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    began = time.monotonic()
    token = await expect_token(session, 1, acquire_message(millis=800), above=0)
    await session.expect("failed", session_message(2, ["expire", token, 0], to=LEASE))
    await client.sleep(0.4)
    sent = time.monotonic()
    if await client.request("renew", LEASE, token) == ok(True):  # on a busy machine it may be too late
        began = sent
    version, holder = await observe(client, None, LOOK)
    while holder is not None:
        version, holder = await observe(client, version, LOOK)
    if (seconds := time.monotonic() - began) < 0.995:  # the node's clock may count in milliseconds
        raise ExpectationFailed("a free lease after 5/4 of 800 ms", f"after {seconds * 1000:.0f} ms")


@case("Q-94", "REPAIR-5", "LEASE-1", level=Level.STRICT, capabilities=CAPS)
async def broken_lease_gets_a_higher_token(env: CaseEnv) -> None:
    """An operator can break a lease immediately, but only with its current token.

    given: n1 leads a single-node cluster, and a client holds a lease for an hour
    when: it breaks the lease using its token and acquires it again. Then it retries the break request
    expect: the first break reports found true, the new acquisition gets a higher token, and the retried break
        reports found false
    why: a retried request must not break the next holder's lease
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    token = await expect_token(session, 1, acquire_message(), 0)
    request = {"op": "break", "name": LEASE.partition("/")[2], "token": token}
    (await client.ask("$replicas", request)).expect(value={"found": True})
    await expect_token(session, 2, acquire_message(), token)
    (await client.ask("$replicas", request)).expect(value={"found": False})
