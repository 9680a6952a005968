"""The queue between the event loop and the storage's threads."""

from __future__ import annotations

from queue import Empty
from threading import Thread

import pytest

from casty.base.channel import Channel


def test_items_from_several_threads_all_arrive_in_the_order_of_each() -> None:
    channel = Channel()

    def produce(name):
        for number in range(2000):
            channel.put((name, number))

    producers = [Thread(target=produce, args=(name,)) for name in "abc"]
    for producer in producers:
        producer.start()
    received = [channel.get(timeout=30) for _ in range(6000)]
    for producer in producers:
        producer.join()
    for name in "abc":
        assert [number for sender, number in received if sender == name] == list(range(2000))
    assert not channel


def test_get_times_out_although_an_earlier_wakeup_was_never_used() -> None:
    channel = Channel()
    channel.put(1)
    assert channel.get() == 1
    with pytest.raises(Empty):
        channel.get(timeout=0.001)
