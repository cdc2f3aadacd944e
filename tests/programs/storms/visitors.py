"""The visitors' view: while a majority and a ready replica exist, requests soon succeed again."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from .cluster import PUBLIC

RECOVERY_SECONDS_MAX = 10
# Requests must then keep succeeding for this long.
STEADY_SECONDS = 4
REQUESTS_PER_SECOND = 10


def get(address: str, port: int = 80, path: str = "/", host: str = "site", timeout: float = 3) -> str:
    """Returns the body of a successful response, or `!` and what went wrong."""
    try:
        with closing(HTTPConnection(address, port, timeout=timeout)) as connection:
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            return response.read().decode().strip() if response.status == 200 else f"!{response.status}"
    except (OSError, HTTPException) as error:
        return f"!{type(error).__name__}"


def last_failure() -> float:
    """Visits the public address without retries, and returns after how many seconds the last failed GET was sent."""
    began = time.monotonic()
    requests = []
    with ThreadPoolExecutor(64) as threads:
        while (elapsed := time.monotonic() - began) < RECOVERY_SECONDS_MAX + STEADY_SECONDS:
            requests.append((elapsed, threads.submit(get, PUBLIC)))
            time.sleep(1 / REQUESTS_PER_SECOND)

    return max((sent for sent, answer in requests if answer.result().startswith("!")), default=0)
