"""Compares the journal of the traffic with the members' final state, and with what the manual promises."""

from itertools import accumulate, product
from typing import Any

from casty import ActorFailedError, Gap, SerializationError
from tests.deploy_series.releases import FEE_CENTS, SEATS_MAX, WITH_FEE
from tests.deploy_series.rollout import Deploy, State
from tests.deploy_series.traffic import SERVER, Call, Kind, Process, Traffic

SEAT_CENTS = 1000

LINK_SECONDS = 2
"""The time after a node's start in which the other nodes connect to it."""

TRAVEL_SECONDS = 0.01
"""The time that a message needs to reach a connected node."""


def without(record: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in record.items() if name not in names}


def calls_of(traffic: Traffic, kind: Kind) -> list[Call]:
    return [call for call in traffic.calls if call.kind == kind]


def check_errors(traffic: Traffic) -> None:
    """Every call has ended, and only the new validation rule has made any fail. Those had no effect."""
    for call in traffic.calls:
        assert call.outcome is not None, call
        if isinstance(error := call.outcome, Exception):
            assert call.kind in ("pay", "hold"), call
            assert call.order["seats"] > SEATS_MAX and "too many seats" in str(error), call
            if type(error) is not ValueError:  # which the caller's own constructor raises
                assert isinstance(error, SerializationError | ActorFailedError) and error.effect == "no", call
        elif call.kind in ("pay", "hold"):
            assert (call.outcome == "declined") == (call.order["customer"] == "mallory"), call
    assert traffic.dead_letters == []


def check_effects(calls: list[Call], records: list[dict[str, Any]], *results: str) -> None:
    """The records are those of the answered calls, once each, and equal the answers.

    `results` names the fields that an answer adds to the order.
    """
    answered = [call for call in calls if isinstance(call.outcome, dict)]
    assert sorted(record["order"] for record in records) == sorted({call.order["order"] for call in answered})
    by_order = {record["order"]: record for record in records}
    for call in answered:
        # The last release has no coupons, and an old value loses its coupon in any release that drops them.
        assert without(call.outcome, "coupon") == by_order[call.order["order"]], call
        ignored = ["coupon"] if call.kind == "find" else []
        assert without(call.outcome, *results, *ignored) == without(call.order, *ignored), call


def check_log(traffic: Traffic, state: State, deploys: list[Deploy]) -> None:
    payments = calls_of(traffic, "pay")
    check_effects(payments, state.receipts, "number", "cents")
    assert [receipt["number"] for receipt in state.receipts] == [*range(len(state.receipts))]

    # The new rule takes effect once: after the last member has it, and before the deploy ends.
    fees = [receipt["cents"] - receipt["seats"] * SEAT_CENTS for receipt in state.receipts]
    assert fees == sorted(fees) and set(fees) == {0, FEE_CENTS}
    upgraded = [each for each in traffic.processes if each.release == WITH_FEE.name and each.node != SERVER]
    [deploy] = [each for each in deploys if each.new == WITH_FEE.name]
    seen = set()
    for call in payments:
        if isinstance(call.outcome, dict) and call.order["order"] not in seen:
            seen.add(call.order["order"])
            if fees[call.outcome["number"]]:
                assert call.ended_at > upgraded[-1].started_at, call
            else:
                assert call.began_at < deploy.ended_at, call


def check_actor(traffic: Traffic, state: State) -> None:
    check_effects(calls_of(traffic, "hold") + calls_of(traffic, "find"), state.bookings, "first_seat")
    *first_seats, total = accumulate((booking["seats"] for booking in state.bookings), initial=0)
    assert [booking["first_seat"] for booking in state.bookings] == first_seats
    notes = sum("note" in booking for booking in state.bookings)
    assert state.totals == {"held": total, "printed": total, "notes": notes}


def is_explained(gap_at: float, subscriber: Process, processes: list[Process]) -> bool:
    """Return whether a gap follows the subscriber's start, or the stop of a peer that had no time to link."""
    causes = [subscriber.started_at]
    for peer in processes:
        linked_at = max(peer.started_at, subscriber.started_at) + LINK_SECONDS
        if subscriber.started_at < peer.stopping_at < linked_at:
            causes.append(peer.stopping_at)
    return any(cause <= gap_at < cause + LINK_SECONDS for cause in causes)


def check_subscriber(subscriber: Process, published: list[Call], processes: list[Process]) -> None:
    """It got each message unchanged and in its publisher's order, or a later gap that a restart explains."""
    linked_at = subscriber.started_at + LINK_SECONDS
    gaps = [(time, event) for time, event in subscriber.events if isinstance(event, Gap)]
    for time, gap in gaps:
        assert gap.reason == "connection" and is_explained(time, subscriber, processes), (subscriber, time)

    received = [event for _, event in subscriber.events if not isinstance(event, Gap)]
    by_order = {call.order["order"]: call for call in published}
    calls = [by_order[message["order"]] for message in received]
    assert received == [call.order for call in calls]
    for publisher in {call.process for call in calls}:
        times = [call.began_at for call in calls if call.process is publisher]
        assert times == sorted(times)
    assert len(set(calls)) == len(calls)

    for call in set(published).difference(calls):
        if subscriber.started_at < call.began_at and call.ended_at + TRAVEL_SECONDS < subscriber.stopping_at:
            # A subscriber that stops before its publisher has connected gets no more events, not even a gap.
            has_gap = any(time >= call.began_at for time, _ in gaps)
            assert has_gap or subscriber.stopping_at < linked_at, (subscriber, call)


def check_topic(traffic: Traffic) -> None:
    published = [call for call in calls_of(traffic, "publish") if call.outcome == "published"]
    for subscriber in traffic.processes:
        check_subscriber(subscriber, published, traffic.processes)


def check_versions_have_met(traffic: Traffic, deploy: Deploy) -> None:
    """Each release has called a leader of each release, and has published to a subscriber of each."""
    pairs = set(product([deploy.old, deploy.new], repeat=2))
    calls = [call for call in traffic.calls if deploy.began_at <= call.began_at <= deploy.ended_at]
    for kind in ("pay", "hold"):
        answered = [call for call in calls if call.kind == kind and call.leader]
        assert {(call.process.release, call.leader.release) for call in answered} >= pairs, (deploy, kind)
        assert {call.leader.release for call in answered if call.caller == "client"} >= {deploy.old, deploy.new}
    publishers = {call.order["order"]: call.process.release for call in calls if call.kind == "publish"}
    delivered = {
        (publishers.get(event["order"]), subscriber.release)
        for subscriber in traffic.processes
        for _, event in subscriber.events
        if not isinstance(event, Gap)
    }
    assert delivered >= pairs, deploy


def check_traffic_was_varied(traffic: Traffic) -> None:
    """The run has had the values and calls that make its deploys difficult."""
    for kind in ("pay", "hold", "publish"):
        calls = [call for call in calls_of(traffic, kind) if not isinstance(call.outcome, Exception)]
        assert {"coupon", "note"} <= {name for call in calls for name in call.order}
        assert any(call.order["seats"] > SEATS_MAX for call in calls)
    for kind in ("pay", "hold"):
        calls = calls_of(traffic, kind)
        assert any(call.began_at < call.process.stopping_at < call.ended_at for call in calls)
        keys = {(call.key, call.process.release) for call in calls if call.key}
        assert len(keys) > len({key for key, _ in keys}), "no release has repeated the call of another"
