"""A Celery application. Each task enqueues the next. The broker is the working directory."""

from celery import Celery, signals

from stress.hosts import calls

app = Celery(broker="filesystem://localhost")
app.conf.broker_transport_options = {
    "data_folder_in": "queue",
    "data_folder_out": "queue",
    "polling_interval": 0.05,
}
app.conf.worker_prefetch_multiplier = 0  # with a limit, this broker pauses for seconds
app.conf.worker_enable_remote_control = False


@app.task
def visit() -> None:
    if not calls.is_over():
        visit.delay()
        calls.visit()


@signals.worker_ready.connect
def begin(**_: object) -> None:
    visit.delay()
