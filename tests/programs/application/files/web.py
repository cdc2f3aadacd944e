"""`POST /KIND/NAME` stores a name, and `GET /KIND` lists the names."""

from wsgiref.types import StartResponse, WSGIEnvironment

import database
import redis

CACHE = redis.Redis("redis", socket_timeout=30, decode_responses=True)


def application(request: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    names = []
    match request["REQUEST_METHOD"], *request["PATH_INFO"].split("/")[1:]:
        case "POST", "carts", name:
            CACHE.sadd("carts", name)
        case "POST", "jobs", name:
            # Importing Celery would double the time until a replica is ready.
            import tasks

            tasks.record.delay("jobs", name)
        case "POST", kind, name:
            database.insert(kind, name)
        case "GET", "health":
            pass
        case "GET", "carts":
            names = CACHE.smembers("carts")
        case "GET", kind:
            names = database.select(kind)
        case _:
            start_response("404 Not Found", [])
            return []

    body = "\n".join(names).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
