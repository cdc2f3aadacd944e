"""The worker's task, and the scheduler's timetable."""

import socket
import time

import celery
import database
import psycopg2
from celery.beat import BeatLazyFunc

# The timeout includes the idle time. Without a margin, one lost probe would end the connection on this side only.
KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 5, socket.TCP_USER_TIMEOUT: 60_000}


def tick() -> str:
    return f"{socket.gethostname()}@{time.time():.0f}"


app = celery.Celery(broker="redis://redis")
app.conf.update(
    beat_schedule={"tick": {"task": "record", "schedule": 1, "args": ["ticks", BeatLazyFunc(tick)]}},
    beat_scheduler="celery.beat:Scheduler",
    broker_pool_limit=32,
    broker_transport_options={"socket_keepalive": True, "socket_keepalive_options": KEEPALIVE},
    task_ignore_result=True,
    worker_enable_remote_control=False,
)


@app.task(name="record", autoretry_for=[psycopg2.Error], max_retries=None, default_retry_delay=2)
def record(kind: str, name: str) -> None:
    database.insert(kind, name)
