"""The `rooms` example, a shared drawing board, while its servers restart and crash.

One test uses two real browsers, and the others run in virtual time.
"""

import asyncio
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from playwright.async_api import Page, expect

import rooms
from casty import DistributedActorSystem
from casty.testing import Cluster
from rooms import CELLS, Audience, Board, Checkpoint, FencedError, Load, Paint, Room, Save, Update, Viewer
from tests.examples.terminal import started
from tests.support.browser import page_at

RED = 2
BLUE = 6


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Reserve an ephemeral port for the example's servers to share, and yield the address of the page."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        monkeypatch.setenv("PORT", str(port))
        yield f"http://127.0.0.1:{port}/"


async def location_of(page: Page) -> tuple[str, str]:
    """Wait until the page has joined a room, and return the ids of the nodes that serve it and run the room."""
    pattern = re.compile(r"connected to (n\d) · room on (n\d)")
    await expect(page.get_by_role("status")).to_contain_text(pattern)
    found = pattern.search(await page.get_by_role("status").inner_text())
    assert found is not None
    return found[1], found[2]


async def expect_board(page: Page, cells: list[int]) -> None:
    """Wait until the drawing board on `page` has the colors in `cells`, all confirmed by the server."""
    for color in (RED, BLUE):
        confirmed = page.locator(f'#board [data-color="{color}"]:not(.pending)')
        await expect(confirmed).to_have_count(cells.count(color))
    squares = page.locator("#board div")
    assert await squares.evaluate_all("all => all.map(square => Number(square.dataset.color))") == cells


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("chromium")
async def test_two_browsers_paint_while_the_servers_restart(url: str, tmp_path: Path) -> None:
    """[ACTOR-112] [ACTOR-116] A rolling restart loses no edit, and neither browser has to reload the page."""
    cells = [0] * CELLS

    async def paint(page: Page, cell: int, color: int) -> None:
        await page.locator("#board div").nth(cell).click()
        cells[cell] = color

    async with started("rooms", tmp_path) as dev:
        await dev.wait_for_line("n3 is ready")
        async with page_at(url) as ann, page_at(url) as bob:
            # The kernel picks a server for each connection.
            while (await location_of(ann))[0] == (await location_of(bob))[0]:
                await bob.reload()
            await ann.get_by_title("red").check()
            await bob.get_by_title("blue").check()
            await paint(ann, 0, RED)
            await expect_board(bob, cells)

            dev.type("restart")
            restarted = asyncio.create_task(dev.wait_for_line("n3 is ready"))
            for cell in range(1, CELLS // 2):
                await asyncio.gather(paint(ann, cell, RED), paint(bob, CELLS - cell, BLUE))
                if restarted.done():
                    break
            await restarted
            for page in (ann, bob):
                await expect_board(page, cells)
                await expect(page.get_by_role("status")).to_contain_text("2 here")
                await expect(page.locator("#log")).to_contain_text("Disconnected from")
            logs = [await page.locator("#log").inner_text() for page in (ann, bob)]
            assert any("The room moved to" in log for log in logs)

            async with aiohttp.ClientSession() as session, session.ws_connect(f"{url}rooms/lobby") as intruder:
                await intruder.send_json({"id": "invalid", "cell": -1, "color": RED})
                async for _ in intruder:
                    pass
                assert intruder.close_code == aiohttp.WSCloseCode.UNSUPPORTED_DATA
            await expect_board(ann, cells)

            dev.type("quit")  # The open pages must not block the shutdown.
            await dev.wait_for_exit()
    assert "was killed" not in dev.output
    assert "exited with status" not in dev.output


class Screen:
    """A stand-in for a browser, which tracks a drawing board's cells, node and number of viewers."""

    def __init__(self) -> None:
        self.cells: list[int] = []
        self.host = ""
        self.viewers = 0

    async def show(self, update: Update) -> None:
        match update:
            case Board():
                self.cells = update.cells
                self.host = str(update.host)
            case Paint():
                self.cells[update.cell] = update.color
            case Audience():
                self.viewers = update.viewers


async def open_screen(system: DistributedActorSystem) -> Screen:
    screen = Screen()
    await system.spawn(Viewer, system.ref("room/lobby", Room), screen.show)
    await asyncio.sleep(0.1)
    return screen


@pytest.mark.extended
async def test_a_room_survives_a_graceful_move_and_a_crash(cluster: Cluster) -> None:
    """[ACTOR-112] [ACTOR-114] [ACTOR-116] A drawing board keeps every edit when its node restarts gracefully.

    After a crash, it keeps only the edits that it had saved. Its viewer follows it to the new node each time.
    """
    system = await cluster.start(3, rooms.setup)
    await asyncio.sleep(2)  # The hosts divide the shards among themselves.
    room = system.ref("room/lobby", Room)
    screen = await open_screen(system)

    first_host = screen.host
    await room.send(Paint("before the move", 0, RED))
    await asyncio.sleep(0.1)
    assert screen.cells[:3] == [RED, 0, 0]
    await cluster.restart(first_host)
    await room.send(Paint("saved", 1, BLUE))
    await asyncio.sleep(5)
    assert screen.cells[:3] == [RED, BLUE, 0]

    second_host = screen.host
    await room.send(Paint("not saved", 2, RED))
    await asyncio.sleep(0.1)
    assert screen.cells[:3] == [RED, BLUE, RED]
    await cluster.kill(second_host)
    await asyncio.sleep(15)
    assert screen.host != second_host
    assert screen.cells[:3] == [RED, BLUE, 0]
    assert screen.viewers == 1


@pytest.mark.extended
async def test_a_viewer_accumulates_nothing_during_an_outage(cluster: Cluster) -> None:
    """[ACTOR-116] It keeps trying to join, and follows the room again once the cluster is back."""
    system = await cluster.start(3, rooms.setup)
    await asyncio.sleep(2)
    screen = await open_screen(system)
    members = list(cluster.systems)
    for member in members:
        await cluster.kill(member)
    await asyncio.sleep(10)
    task_count = len(asyncio.all_tasks())
    await asyncio.sleep(60)
    assert len(asyncio.all_tasks()) < task_count + 10

    await asyncio.gather(*map(cluster.restart, members))
    await asyncio.sleep(15)
    await system.ref("room/lobby", Room).send(Paint("after the outage", 0, RED))
    await asyncio.sleep(0.1)
    assert screen.cells[0] == RED


async def test_a_fenced_room_stops_without_overwriting_the_checkpoint(cluster: Cluster) -> None:
    """[ACTOR-110] A `Room` actor that has been superseded stops without overwriting its saved drawing board.

    The test plays the newer instance, by loading the board with a higher fencing token.
    """
    system = await cluster.start(1, rooms.setup)
    room = system.ref("room/lobby", Room)
    checkpoint = system.ref("checkpoint/lobby", Checkpoint)
    await room.send(Paint("late", 0, RED))
    stopped = asyncio.create_task(room.terminated())
    await asyncio.sleep(rooms.SAVE_SECONDS / 2)

    successor = 2**62
    await checkpoint.ask(Load(successor))
    async with asyncio.timeout(2 * rooms.SAVE_SECONDS):
        assert (await stopped).reason == "stopped"
    assert await checkpoint.ask(Load(successor)) == [0] * CELLS
    with pytest.raises(FencedError):
        await checkpoint.ask(Save(successor - 1, [RED] * CELLS))


async def test_a_room_stops_once_it_is_idle_and_empty(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-113] An idle room stops only after its last viewer has left. The next viewer restarts it with its
    board.
    """
    monkeypatch.setattr(rooms, "IDLE_SECONDS", 5.0)
    system = await cluster.start(1, rooms.setup)
    room = system.ref("room/lobby", Room)
    viewer = await system.spawn(Viewer, room, Screen().show)
    await room.send(Paint("first", 0, RED))
    stopped = asyncio.create_task(room.terminated())
    await asyncio.sleep(1.5 * rooms.IDLE_SECONDS)
    assert not stopped.done()

    await system.stop(viewer)
    async with asyncio.timeout(1.5 * rooms.IDLE_SECONDS):
        await stopped
    assert (await open_screen(system)).cells[0] == RED
