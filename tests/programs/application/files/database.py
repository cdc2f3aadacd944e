"""A pool of connections to PgBouncer."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from psycopg2.extensions import cursor
from psycopg2.pool import ThreadedConnectionPool

ADDRESS = "host=pgbouncer port=6432 user=postgres connect_timeout=5"
KEEPALIVE = {"keepalives_idle": 30, "keepalives_interval": 5, "tcp_user_timeout": 60_000}


@cache
def pool() -> ThreadedConnectionPool:
    return ThreadedConnectionPool(minconn=3, maxconn=32, dsn=ADDRESS, **KEEPALIVE)


@contextmanager
def transaction() -> Iterator[cursor]:
    connections = pool()
    connection = connections.getconn()
    try:
        with connection, connection.cursor() as statement:
            yield statement
    finally:
        connections.putconn(connection)


def insert(kind: str, name: str) -> None:
    with transaction() as statement:
        statement.execute("insert into records values (%s, %s) on conflict do nothing", (kind, name))


def select(kind: str) -> list[str]:
    with transaction() as statement:
        statement.execute("select name from records where kind = %s", (kind,))
        return [name for (name,) in statement]
