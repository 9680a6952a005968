"""A Celery application. Each task enqueues the next. The broker is the working directory."""

from pathlib import Path

from celery import Celery, signals

from stress.hosts import calls

app = Celery(broker="filesystem://localhost")
app.conf.broker_transport_options = {
    "data_folder_in": "queue",
    "data_folder_out": "outbox",
    "polling_interval": 0.05,
}
app.conf.worker_prefetch_multiplier = 0  # with a limit, this broker pauses for seconds
app.conf.worker_enable_remote_control = False


@app.task
def visit() -> None:
    if not calls.is_over():
        visit.delay()
        calls.visit()


@signals.after_task_publish.connect
def deliver(**_: object) -> None:
    """Move the message that was just written into the queue.

    This broker creates a file before it fills it, so a worker that read the outbox could find an empty message.
    """
    (message,) = Path("outbox").iterdir()  # the next task is not enqueued until this one has been delivered
    message.rename(Path("queue", message.name))


@signals.worker_ready.connect
def begin(**_: object) -> None:
    visit.delay()
