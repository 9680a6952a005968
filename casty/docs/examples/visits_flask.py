"""The visit counter's web server. The threads in each worker share one blocking client."""

import os

from flask import Flask

import casty
from visits import Page, Visit

client = casty.connect_blocking()
client.wait_ready(timeout=30)  # Optional: fail at startup if the client is misconfigured.
app = Flask(__name__)


@app.post("/visits/<page>")
def visit(page: str) -> tuple[dict[str, object], int]:
    try:
        number = client.ref(f"page/{page}", Page).ask(Visit(), timeout=20)
    except (casty.NotExecutedError, casty.AskTimeoutError) as error:
        return {"error": str(error)}, 503
    return {"visit": number, "worker": os.getpid()}, 200
